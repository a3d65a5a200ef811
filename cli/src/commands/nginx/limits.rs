//! Translates `limit_req` into a rate limit of the service behind a location.
//!
//! The route marks its requests with a header, and the limit counts only marked requests. A limit
//! thus covers exactly its locations, whatever their paths are rewritten to. A client that sends
//! the header itself only spends its own quota.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::config::Directive;
use super::forwarding::unique_name;
use super::notes::{Gap, Notes};
use super::route::{Route, table};
use super::scope::Scope;

/// By service and name, the keys of each limit.
#[derive(Default)]
pub(super) struct Limits(BTreeMap<(String, String), Value>);

impl Limits {
    /// Makes the limits of `scope` count the requests that `route` forwards to `service`.
    pub(super) fn add(
        &mut self, route: &mut Route, service: &str, scope: &Scope<'_>, notes: &mut Notes,
    ) -> Result<(), Gap> {
        let is_enforced = !scope.has("limit_req_dry_run", "on");
        for limit in scope.all(&["limit_req"]).into_iter().filter(|_| is_enforced) {
            if scope.get("auth_basic").is_some_and(|realm| realm.arg(0) != "off") {
                let why =
                    "no limit of the service sees wrong passwords: set the site's client_rate";
                return Err(Gap::new(limit, why));
            }
            let (zone, mut keys) = keys_of(limit, scope)?;
            let is_taken = |name: &str| {
                let known = self.0.get(&(service.to_owned(), name.to_owned()));
                known.is_some_and(|known| {
                    ["rate", "burst"].iter().any(|key| known[key] != keys[key])
                })
            };
            let name = unique_name(zone, is_taken);
            let header = format!("x-limit-{name}");
            keys["name"] = name.as_str().into();
            keys["http"] = json!([{ "header": { &header: { "present": true } } }]);
            route.keys["headers"]["request"]["set"][header] = "1".into();
            self.0.insert((service.to_owned(), name), keys);
            notes
                .differs(limit, "each service, host and burst counts alone, with 429 and no queue");
        }
        Ok(())
    }

    pub(super) fn print(&self) -> String {
        let print = |((service, _), keys): (&(String, String), &Value)| {
            table(&format!("[limit.{service}]"), keys) + "\n"
        };
        self.0.iter().map(print).collect()
    }
}

/// Returns the zone of `limit`, and its `rate`, `burst` and `key`.
fn keys_of<'a>(limit: &'a Directive, scope: &Scope<'a>) -> Result<(&'a str, Value), Gap> {
    let name = option(limit, "zone=").unwrap_or_default();
    let is_own = |zone: &&Directive| {
        option(zone, "zone=").is_some_and(|own| own.split(':').next() == Some(name))
    };
    let zone = scope.all(&["limit_req_zone"]).into_iter().find(is_own);
    let zone = zone.ok_or_else(|| Gap::new(limit, "import nginx.conf, which has its zone"))?;
    if !["$binary_remote_addr", "$remote_addr"].contains(&zone.arg(0)) {
        return Err(Gap::new(limit, "its zone does not count by client: write a [[limit]]"));
    }
    let number = |text: &str| text.parse::<u32>().ok().filter(|number| *number < 1_000_000);
    let rate = option(zone, "rate=").and_then(|rate| rate.split_once("r/"));
    let rate = rate.filter(|(count, unit)| number(count) > Some(0) && ["s", "m"].contains(unit));
    let burst = option(limit, "burst=").map_or(Some(0), number);
    let ((count, unit), burst) =
        rate.zip(burst).ok_or_else(|| Gap::new(limit, "policy cannot hold its rate or burst"))?;
    // nginx's burst counts the requests beyond the first.
    Ok((name, json!({ "rate": format!("{count}/{unit}"), "burst": burst + 1, "key": ["client"] })))
}

fn option<'a>(directive: &'a Directive, prefix: &str) -> Option<&'a str> {
    directive.args.iter().find_map(|arg| arg.strip_prefix(prefix))
}
