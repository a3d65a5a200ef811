//! What the shop's services do: their operations, the calls between them, and their faults.

use std::time::Duration;

use http::StatusCode;

use crate::commands::dev::sample::SampleApp;

/// One kind of request that a service handles.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Operation {
    /// The service that handles it.
    pub(super) service: &'static str,
    /// The HTTP method, or the command of a TCP service.
    pub(super) method: &'static str,
    /// The path, which may end in `{id}`. It is empty for a TCP service.
    path: &'static str,
    /// The median time of its own work, in milliseconds.
    millis: u32,
    /// The calls that it makes, in order.
    pub(super) calls: &'static [Call],
}

/// A call that an operation makes to another service. If it fails, so does the operation.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Call {
    /// The operation that is called.
    pub(super) to: &'static Operation,
    /// The share of requests that make this call.
    pub(super) percent: u32,
}

/// A stream of requests that no other request causes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The calling service.
    pub(super) from: &'static str,
    /// The operation that is called.
    pub(super) to: &'static Operation,
    /// Average requests per second.
    pub(super) rate: f64,
}

/// How an instance differs from a good one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    /// Added to the median time of every operation, in milliseconds.
    extra_millis: u32,
    /// The share of requests that fail.
    pub(super) error_percent: u32,
    /// The status of those requests.
    pub(super) status: StatusCode,
}

/// The rates are low so that an unoptimized build can carry them. With the calls that they cause,
/// they add up to about 50 calls per second.
pub(super) const LOADS: [Load; 8] = [
    Load { from: "gateway", to: &HOME_PAGE, rate: 2.0 },
    Load { from: "gateway", to: &PRODUCT_PAGE, rate: 3.0 },
    Load { from: "gateway", to: &SEARCH_PAGE, rate: 1.5 },
    Load { from: "gateway", to: &ADD_TO_CART, rate: 1.0 },
    Load { from: "gateway", to: &ACCOUNT_PAGE, rate: 3.5 },
    Load { from: "gateway", to: &CHECKOUT, rate: 1.5 },
    Load { from: "batch", to: &EXPORT_ORDERS, rate: 1.0 },
    Load { from: "batch", to: &SQL_SELECT, rate: 0.3 },
];

/// The page that customers see first.
const HOME_PAGE: Operation = operation("web", "GET", "/", 6, &[always(&LIST_PRODUCTS)]);
const PRODUCT_PAGE: Operation =
    operation("web", "GET", "/products/{id}", 8, &[always(&GET_PRODUCT), sometimes(30, &GET_CART)]);
const SEARCH_PAGE: Operation = operation("web", "GET", "/search", 5, &[always(&QUERY)]);
const ADD_TO_CART: Operation = operation("web", "POST", "/cart", 4, &[always(&PUT_CART)]);
const ACCOUNT_PAGE: Operation =
    operation("web", "GET", "/account/orders", 7, &[always(&LIST_ORDERS)]);
const CHECKOUT: Operation =
    operation("web", "POST", "/checkout", 10, &[always(&GET_CART), always(&CREATE_ORDER)]);

const LIST_PRODUCTS: Operation =
    operation("catalog", "GET", "/v1/products", 9, &[sometimes(30, &CACHE_GET)]);
const GET_PRODUCT: Operation = operation(
    "catalog",
    "GET",
    "/v1/products/{id}",
    4,
    &[sometimes(60, &CACHE_GET), sometimes(25, &SQL_SELECT)],
);
const QUERY: Operation = operation("search", "GET", "/v1/query", 30, &[always(&LIST_PRODUCTS)]);
const GET_CART: Operation = operation("cart", "GET", "/v1/carts/{id}", 2, &[always(&CACHE_GET)]);
const PUT_CART: Operation = operation("cart", "PUT", "/v1/carts/{id}", 3, &[always(&CACHE_SET)]);

const LIST_ORDERS: Operation =
    operation("orders", "GET", "/v2/orders", 12, &[sometimes(40, &SQL_SELECT)]);
const EXPORT_ORDERS: Operation =
    operation("orders", "GET", "/v2/orders/export", 200, &[always(&SQL_SELECT)]);
const CREATE_ORDER: Operation = operation(
    "orders",
    "POST",
    "/v2/orders",
    15,
    &[always(&QUOTE), always(&CHARGE), always(&SQL_INSERT)],
);
const CHARGE: Operation = operation("payments", "POST", "/v1/charges", 45, &[always(&SQL_INSERT)]);
const QUOTE: Operation = operation("shipping", "POST", "/v1/quotes", 20, &[]);

const SQL_SELECT: Operation = operation("postgres", "SELECT", "", 4, &[]);
const SQL_INSERT: Operation = operation("postgres", "INSERT", "", 7, &[]);
const CACHE_GET: Operation = operation("redis", "GET", "", 1, &[]);
const CACHE_SET: Operation = operation("redis", "SET", "", 1, &[]);

const OPERATIONS: &[&Operation] = &[
    &HOME_PAGE,
    &PRODUCT_PAGE,
    &SEARCH_PAGE,
    &ADD_TO_CART,
    &ACCOUNT_PAGE,
    &CHECKOUT,
    &LIST_PRODUCTS,
    &GET_PRODUCT,
    &QUERY,
    &GET_CART,
    &PUT_CART,
    &LIST_ORDERS,
    &EXPORT_ORDERS,
    &CREATE_ORDER,
    &CHARGE,
    &QUOTE,
    &SQL_SELECT,
    &SQL_INSERT,
    &CACHE_GET,
    &CACHE_SET,
];

const fn operation(
    service: &'static str, method: &'static str, path: &'static str, millis: u32,
    calls: &'static [Call],
) -> Operation {
    Operation { service, method, path, millis, calls }
}

const fn always(to: &'static Operation) -> Call {
    sometimes(100, to)
}

const fn sometimes(percent: u32, to: &'static Operation) -> Call {
    Call { to, percent }
}

/// Returns the operation of `service` that handles a request.
pub(super) fn find(service: &str, method: &str, path: &str) -> Option<&'static Operation> {
    OPERATIONS.iter().copied().find(|operation| {
        let path_matches = match operation.path.strip_suffix("{id}") {
            Some(prefix) => path.starts_with(prefix),
            None => path == operation.path,
        };
        operation.service == service && operation.method == method && path_matches
    })
}

/// Returns whether `service` speaks TCP instead of HTTP.
pub(super) fn is_tcp(service: &str) -> bool {
    OPERATIONS.iter().any(|operation| operation.service == service && operation.path.is_empty())
}

/// Returns whether `app` passes its health check.
pub(super) fn is_healthy(app: &SampleApp) -> bool {
    app.instance != "catalog-3"
}

/// Returns the fault of `app`, which for most instances has no effect.
pub(super) fn fault(app: &SampleApp) -> Fault {
    let none =
        Fault { extra_millis: 0, error_percent: 0, status: StatusCode::INTERNAL_SERVER_ERROR };
    match (app.service, app.version) {
        ("search", _) => Fault { extra_millis: 400, ..none },
        ("shipping", _) => {
            Fault { error_percent: 75, status: StatusCode::SERVICE_UNAVAILABLE, ..none }
        }
        ("cart", "2") => Fault { error_percent: 50, ..none },
        ("orders", "2") => Fault { extra_millis: 150, error_percent: 15, ..none },
        _ => none,
    }
}

impl Operation {
    /// Returns the path of a request for the item `id`.
    pub(super) fn path_for(&self, id: u32) -> String {
        self.path.replace("{id}", &id.to_string())
    }

    /// Returns the time of its own work at `quantile`, from 0 to 1. Most requests are close to the
    /// median, and the slowest take almost four times as long.
    pub(super) fn latency(&self, fault: Fault, quantile: f64) -> Duration {
        let factor = 0.7 + 0.6 * quantile + 2.5 * quantile.powi(30);
        Duration::from_millis(u64::from(self.millis + fault.extra_millis)).mul_f64(factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls_caused_by(operation: &Operation) -> f64 {
        let share = |call: &Call| f64::from(call.percent) / 100.0 * calls_caused_by(call.to);
        1.0 + operation.calls.iter().map(share).sum::<f64>()
    }

    #[test]
    fn total_load_is_light() {
        let rate: f64 = LOADS.iter().map(|load| load.rate * calls_caused_by(load.to)).sum();
        assert!((30.0..60.0).contains(&rate), "{rate} calls per second");
    }

    #[test]
    fn unknown_requests_match_no_operation() {
        assert_eq!(find("web", "GET", "/missing"), None);
        assert_eq!(find("web", "DELETE", "/cart"), None);
        assert_eq!(find("cart", "GET", "/v1/products"), None);
    }
}
