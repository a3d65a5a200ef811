//! The shop's policy, as a series of versions so that it has a history.

use crate::commands::dev::gateway;
use crate::commands::dev::sample::PolicyChange;

/// Returns the changes that lead to the shop's policy, oldest first.
pub(in crate::commands::dev) fn history() -> Vec<PolicyChange> {
    let change = |message, name, text| PolicyChange { message, files: vec![(name, text)] };
    let first = [
        ("frontend.toml", FRONTEND),
        ("gateway.toml", gateway::POLICY),
        ("catalog.toml", CATALOG),
        ("orders.toml", ORDERS),
        ("fulfillment.toml", FULFILLMENT),
        ("storage.toml", STORAGE),
    ];
    vec![
        PolicyChange {
            message: "Declare the shop's services and who may call them",
            files: first.map(|(name, text)| (name, text.to_owned())).to_vec(),
        },
        change(
            "catalog: retry failed reads, and rate limit search",
            "catalog.toml",
            [CATALOG, CATALOG_RESILIENCE].concat(),
        ),
        change(
            "orders: deny batch, whose exports overload the database",
            "orders.toml",
            [ORDERS, ORDERS_DENY].concat(),
        ),
        change("orders: send 5% to v2", "orders.toml", orders_with_canary(5)),
        change("orders: send 20% to v2", "orders.toml", orders_with_canary(20)),
    ]
}

fn orders_with_canary(percent: u32) -> String {
    let rest = 100 - percent;
    format!(
        r#"{ORDERS}{ORDERS_DENY}{ORDERS_SUBSETS}
[[service.orders.route]]
to = [{{ subset = "v1", weight = {rest} }}, {{ subset = "v2", weight = {percent} }}]
"#
    )
}

const FRONTEND: &str = r#"# The storefront and the shopping cart.
[service.gateway]
protocol = "http"

[service.web]
protocol = "http"
timeout  = "5s"
balance  = "round_robin"
trusted_proxies = ["gateway"]

[[allow.web]]
name = "gateway"
from = ["gateway"]

[service.cart]
protocol = "http"
timeout  = "2s"

[service.cart.subset.v1]
meta = { version = "1" }

[service.cart.subset.v2]
meta = { version = "2" }

[rollout.cart]
from  = "v1"
to    = "v2"
steps = ["10%", "25%", "50%", "100%"]
every = "15s"
gates = ["errors < 1%", "p99 < 1s"]

[[allow.cart]]
name = "storefront"
from = ["web"]
http = [{ methods = ["GET", "PUT"], path_prefix = "/v1/carts" }]
"#;

const CATALOG: &str = r#"# Product data and search.
[service.catalog]
protocol = "http"
timeout  = "2s"

[[allow.catalog]]
name = "readers"
from = ["web", "search"]
http = [{ methods = ["GET"], path_prefix = "/v1/products" }]

[[meter.catalog]]
name  = "api"
key   = ["identity"]
price = { currency = "EUR", million_requests = "0.40", gib = "0.02" }

[[quota.catalog]]
name     = "daily"
key      = ["identity"]
requests = "100000/day"
mode     = "audit"

[service.search]
protocol = "http"
timeout  = "3s"

[[allow.search]]
name = "storefront"
from = ["web"]
"#;

const CATALOG_RESILIENCE: &str = r#"
[service.catalog.retry]
attempts = 2
on       = ["reset", "503"]

[[limit.search]]
name  = "queries"
rate  = "20/s"
burst = 40
"#;

const ORDERS: &str = r#"# Who calls orders, and where the calls go.
[service.batch]
protocol = "http"

[service.orders]
protocol = "http"
timeout  = "3s"

[[allow.orders]]
name = "storefront"
from = ["web"]
http = [{ methods = ["GET", "POST"], path_prefix = "/v2" }]

[[allow.orders]]
name = "exports"
from = ["batch", "payments"]
http = [{ methods = ["GET"], path = "/v2/orders/export" }]
"#;

const ORDERS_DENY: &str = r#"
# A deny takes precedence over the allow above.
[[deny.orders]]
name = "no-batch"
from = ["batch"]
"#;

const ORDERS_SUBSETS: &str = r#"
[service.orders.subset.v1]
meta = { version = "1" }

[service.orders.subset.v2]
meta = { version = "2" }

# Testers select the canary with a header. Other requests are split by weight.
[[service.orders.route]]
match = { header = { "x-canary" = "1" } }
to    = [{ subset = "v2" }]
"#;

const FULFILLMENT: &str = r#"# The services that complete an order.
[service.payments]
protocol = "http"
timeout  = "2s"

[[allow.payments]]
name = "charges"
from = ["orders"]
http = [{ methods = ["POST"], path = "/v1/charges" }]

[service.shipping]
protocol = "http"
timeout  = "1s"

[[allow.shipping]]
name = "quotes"
from = ["orders"]
"#;

const STORAGE: &str = r#"# The database and the cache.
[service.postgres]
protocol = "tcp"

[[allow.postgres]]
name = "clients"
from = ["catalog", "orders", "payments", "batch"]

[service.redis]
protocol = "tcp"

[[allow.redis]]
name = "clients"
from = ["catalog", "cart"]
"#;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mesh_core::policy::text;

    use super::*;

    #[test]
    fn every_version_is_valid() {
        let mut active: BTreeMap<&str, String> = BTreeMap::new();
        for change in history() {
            active.extend(change.files);
            let files: Vec<_> =
                active.iter().map(|(name, policy)| text::parse(name, policy).unwrap()).collect();
            assert_eq!(text::check(&files), vec![], "{}", change.message);
        }
    }
}
