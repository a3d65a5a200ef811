//! The shop of `mesh dev --demo`: eleven services on six hosts, some of them faulty on purpose.
//!
//! Only the applications are simulated. Their calls pass through the agents, so everything that the
//! dashboard shows was measured by the mesh.

mod behavior;
mod policy;
mod server;
mod traffic;

use std::time::Duration;

use mesh_net::client::{Client, ReadOptions};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(super) use self::policy::history;
use self::server::Instance;
use super::check::poll_until_ok;
use super::place::AddressBlock;
use super::sample::{SampleApp, SampleHost};
use super::{apps, gateway, hosts};
use crate::error::CliError;

/// Timeout for the instances to register.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The description of the shop that `mesh dev --demo` prints.
pub(super) const SUMMARY: &str = "\
A shop of 11 services is running, with these faults to find:
  shipping   fails most requests, and with it checkouts; `mesh status` names it
  search     is slow
  orders     has a canary, v2, that is slower than v1 and returns errors
  cart       has a rollout to a broken v2, which the mesh is about to roll back
  catalog    has an instance that fails its health check
  batch      is denied access to orders";

/// The upstream port through which `web` calls `orders`.
pub(super) const WEB_TO_ORDERS: u16 = 19005;

/// Every host of the shop.
pub(super) const HOSTS: [SampleHost; 6] = [
    SampleHost {
        node: "front-1",
        number: 11,
        apps: &[named("web-1", WEB), named("search-1", SEARCH)],
    },
    SampleHost {
        node: "front-2",
        number: 12,
        apps: &[named("web-2", WEB), named("search-2", SEARCH), named("batch-1", BATCH)],
    },
    SampleHost {
        node: "app-1",
        number: 13,
        apps: &[
            named("orders-1", ORDERS),
            named("catalog-1", CATALOG),
            named("cart-1", CART),
            named("payments-1", PAYMENTS),
        ],
    },
    SampleHost {
        node: "app-2",
        number: 14,
        apps: &[
            named("orders-2", ORDERS),
            named("catalog-2", CATALOG),
            SampleApp { instance: "cart-2", version: "2", ..CART },
            named("shipping-1", SHIPPING),
        ],
    },
    SampleHost {
        node: "app-3",
        number: 15,
        apps: &[
            SampleApp { instance: "orders-3", version: "2", ..ORDERS },
            named("catalog-3", CATALOG),
            named("payments-2", PAYMENTS),
        ],
    },
    SampleHost {
        node: "db-1",
        number: 16,
        apps: &[named("postgres-1", POSTGRES), named("redis-1", REDIS)],
    },
];

// The ports are unusual ones, because a program that listens on 0.0.0.0:8080 or 0.0.0.0:5432 takes
// that port on every loopback address too.
const WEB: SampleApp = http_service(
    "web",
    18002,
    &[("catalog", 19002), ("search", 19003), ("cart", 19004), ("orders", WEB_TO_ORDERS)],
);
const CATALOG: SampleApp = http_service("catalog", 18003, &[("redis", 19006), ("postgres", 19007)]);
const SEARCH: SampleApp = http_service("search", 18004, &[("catalog", 19008)]);
const CART: SampleApp = http_service("cart", 18005, &[("redis", 19009)]);
const ORDERS: SampleApp =
    http_service("orders", 18006, &[("postgres", 19010), ("payments", 19011), ("shipping", 19012)]);
const PAYMENTS: SampleApp = http_service("payments", 18007, &[("postgres", 19013)]);
const SHIPPING: SampleApp = http_service("shipping", 18008, &[]);
const BATCH: SampleApp = http_service("batch", 18009, &[("orders", 19014), ("postgres", 19015)]);
const POSTGRES: SampleApp = tcp_service("postgres", 18010);
const REDIS: SampleApp = tcp_service("redis", 18011);

const fn http_service(
    service: &'static str, port: u16, upstreams: &'static [(&'static str, u16)],
) -> SampleApp {
    let check = "http = \"/health\"\ninterval = \"5s\"";
    SampleApp { instance: service, service, version: "1", port, upstreams, check }
}

const fn tcp_service(service: &'static str, port: u16) -> SampleApp {
    SampleApp { check: "tcp = true\ninterval = \"5s\"", ..http_service(service, port, &[]) }
}

const fn named(instance: &'static str, service: SampleApp) -> SampleApp {
    SampleApp { instance, ..service }
}

/// Starts every application as a task of `tasks`.
pub(super) async fn start_apps(
    block: &AddressBlock, stop: &CancellationToken, tasks: &mut JoinSet<Result<(), CliError>>,
) -> Result<(), CliError> {
    for instance in instances(block) {
        let listener = apps::listen(instance.app.instance, instance.address()).await?;
        let stop = stop.clone();
        tasks.spawn(async move {
            apps::serve(listener, stop, move |stream| instance.serve_connection(stream)).await;
            Ok(())
        });
    }
    Ok(())
}

/// Waits until the instances are registered.
pub(super) async fn wait_until_ready(client: &Client, block: &AddressBlock) -> Result<(), String> {
    let all = instances(block);
    let expected = all.iter().filter(|instance| behavior::is_healthy(&instance.app)).count() as u64;
    poll_until_ok(READY_TIMEOUT, async || {
        let response = client.services(ReadOptions::default()).await;
        let services = response.map_err(|error| error.to_string())?.value;
        let healthy: u64 = services.iter().map(|service| service.healthy).sum();
        if healthy < expected {
            return Err(format!("only {healthy} of {expected} instances became healthy"));
        }
        Ok(())
    })
    .await
}

/// Starts the customers' and the batch job's traffic as tasks of `tasks`.
pub(super) fn start_traffic(
    block: &AddressBlock, stop: &CancellationToken, tasks: &mut JoinSet<Result<(), CliError>>,
) {
    let address = block.gateway();
    let customers =
        Instance { app: http_service(gateway::SERVICE, address.port(), &[]), ip: address.ip() };
    for instance in instances(block).into_iter().chain([customers]) {
        for load in behavior::LOADS.iter().filter(|load| load.from == instance.app.service) {
            let sending = traffic::run(instance, *load, stop.clone());
            tasks.spawn(async move {
                sending.await;
                Ok(())
            });
        }
    }
}

fn instances(block: &AddressBlock) -> Vec<Instance> {
    let mut all = Vec::new();
    for host in &HOSTS {
        let ip = block.ip(hosts::app_octet(host));
        all.extend(host.apps.iter().map(|app| Instance { app: *app, ip }));
    }
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesh_core::hostfile;

    use super::*;
    use crate::commands::dev::sample::host_file;

    #[test]
    fn service_files_parse() {
        for host in &HOSTS {
            let file = host_file(host, "127.33.0.111".parse().unwrap(), 1000);
            assert_eq!(hostfile::parse("host.toml", &file).unwrap().len(), host.apps.len());
        }
    }

    #[test]
    fn upstreams_match_the_calls() {
        let mut declared = BTreeSet::from([(gateway::SERVICE, "web")]);
        for app in HOSTS.iter().flat_map(|host| host.apps) {
            declared.extend(app.upstreams.iter().map(|(to, _)| (app.service, *to)));
        }
        let mut called = BTreeSet::new();
        let mut pending: Vec<_> = behavior::LOADS.iter().map(|load| (load.from, load.to)).collect();
        while let Some((from, to)) = pending.pop() {
            called.insert((from, to.service));
            assert_eq!(behavior::find(to.service, to.method, &to.path_for(7)), Some(to));
            pending.extend(to.calls.iter().map(|call| (to.service, call.to)));
        }
        assert_eq!(called, declared);
    }
}
