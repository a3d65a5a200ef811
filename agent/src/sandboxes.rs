//! Finds the units whose `IPAddressDeny=` covers loopback, over which both ends of a call reach
//! their agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirEntry;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_core::adoption::IpFilter;
use mesh_core::api::Condition;
use mesh_core::unit::UnitPath;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::registry::{Host, Instance};
use crate::status::StatusRegistry;

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A unit is looked up when it starts, and all are after this many checks, for `set-property`.
const CHECKS_PER_ROUND: u64 = 30;
const QUERIED_MAX: usize = 1_024;
const REPORTED_MAX: usize = 8;
const KIND: &str = "firewall_conflict";

/// Returns the `units`, or those that match a pattern, that may not use loopback, each with its
/// properties, or `None` if systemd cannot be asked.
pub async fn units_without_loopback(units: &BTreeSet<&str>) -> Option<BTreeMap<String, String>> {
    let show =
        ["show", "--property=Id,Slice,User,Listen,IPAddressAllow,IPAddressDeny", "--", "*.slice"];
    let arguments = show.into_iter().chain(units.iter().copied().take(QUERIED_MAX));
    let shown = systemctl(arguments, QUERY_TIMEOUT).await;
    let unit = |block: &str| {
        let (name, slice) = (values(block, "Id=").next()?, values(block, "Slice=").next()?);
        let filter = filter_of(&shown, &format!("/{slice}/{name}").parse().ok()?)?;
        let is_denied = !name.ends_with(".slice") && filter.denies(Ipv4Addr::LOCALHOST.into());
        is_denied.then(|| (name.to_owned(), block.to_owned()))
    };
    (!shown.is_empty()).then(|| shown.split("\n\n").filter_map(unit).collect())
}

fn values<'a>(properties: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    properties.lines().filter_map(move |line| line.strip_prefix(key))
}

/// Reports such units while the host has or calls a transparent service. Never returns.
pub(crate) async fn report(
    mut host: watch::Receiver<Arc<Host>>, store: Arc<ConfigStore>, status: Arc<StatusRegistry>,
) {
    let (mut seen, mut found) = (BTreeSet::new(), BTreeMap::<String, String>::new());
    for check in 1..=u64::MAX {
        sleep(CHECK_INTERVAL).await;
        let is_needed = store.current().services().any(|(_, it)| it.transparent == Some(true));
        let running = if is_needed { running_units() } else { BTreeSet::new() };
        if check.is_multiple_of(CHECKS_PER_ROUND) || host.has_changed().unwrap_or_default() {
            seen.clear();
        }
        let new = running.difference(&seen).map(|(name, _)| name);
        let mut units = BTreeSet::from_iter(new.chain(found.keys()).map(String::as_str));
        // systemd does not record when a socket starts.
        units.extend((!units.is_empty()).then_some("*.socket"));
        let answer = match is_needed && !units.is_empty() {
            true => units_without_loopback(&units).await,
            false => Some(BTreeMap::new()),
        };
        let Some(answer) = answer else { continue };
        found = answer;
        // The others use no network at all, as many of systemd's own.
        found.retain(|_, shown| values(shown, "IPAddressAllow=").any(|nets| !nets.is_empty()));
        seen = running;
        let host = host.borrow_and_update().clone();
        let mut all = Vec::from_iter(found.iter().map(|(unit, it)| condition(&host, unit, it)));
        all.sort_by_key(|condition| condition.service.is_none());
        all.truncate(REPORTED_MAX);
        status.report_all("sandboxes", all);
    }
}

/// Returns the running services, each with the time of its start.
fn running_units() -> BTreeSet<(String, Option<SystemTime>)> {
    let unit = |link: DirEntry| {
        let name = link.file_name().to_str()?.strip_prefix("invocation:")?.to_owned();
        let started_at = link.metadata().and_then(|link| link.modified()).ok();
        name.ends_with(".service").then_some((name, started_at))
    };
    std::fs::read_dir("/run/systemd/units")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(unit)
        .collect()
}

/// Only a unit that is known to be part of an instance gets a warning. Pure.
fn condition(host: &Host, unit: &str, properties: &str) -> Condition {
    let address = |line: &str| line.strip_suffix(" (Stream)")?.parse::<SocketAddr>().ok();
    let ports =
        Vec::from_iter(values(properties, "Listen=").filter_map(address).map(|it| it.port()));
    let user = values(properties, "User=").find(|user| !user.is_empty());
    let is_part = |instance: &&Arc<Instance>| match instance.unit.as_deref() {
        _ if ports.contains(&instance.port) => true,
        Some(own) => own.rsplit('/').next() == Some(unit),
        None => user.is_some() && instance.user.as_deref() == user,
    };
    let cause = format!("IPAddressDeny= of {unit} blocks loopback");
    let fix = format!("add IPAddressAllow=localhost to {unit}");
    match host.instances.values().find(is_part).map(|instance| instance.service.clone()) {
        Some(service) => {
            let message = format!("{cause}, so calls of {service} through the mesh time out");
            Condition::warning(KIND, Some(service), message, fix)
        }
        None => {
            let message = format!("{cause}; if it calls a transparent service, {fix}");
            Condition::notice(KIND, None, message)
        }
    }
}

pub(crate) async fn systemctl(
    arguments: impl IntoIterator<Item = &str>, limit: Duration,
) -> String {
    let output = Command::new("systemctl").args(arguments).kill_on_drop(true).output();
    let output = timeout(limit, output).await.ok().and_then(Result::ok);
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// The lists of a unit and of its slices add up. Pure.
pub(crate) fn filter_of(properties: &str, unit: &UnitPath) -> Option<IpFilter> {
    let is_own =
        |line: &str| unit.as_str().split('/').any(|name| line.strip_prefix("Id=") == Some(name));
    let blocks = properties.split("\n\n").filter(|block| block.lines().any(is_own));
    let nets = |key: &str| {
        let lists = blocks.clone().flat_map(str::lines).filter_map(|line| line.strip_prefix(key));
        lists.flat_map(str::split_whitespace).filter_map(|net| net.parse().ok()).collect()
    };
    IpFilter::new(nets("IPAddressAllow="), nets("IPAddressDeny="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_denies_unless_the_unit_allows() {
        let properties = "IPAddressDeny=::/0 0.0.0.0/0\nId=a.slice\n\n\
                          IPAddressAllow=10.0.0.0/8\nId=b.service\n\n\
                          IPAddressAllow=127.0.0.0/8 ::1/128\nId=c.service\n";
        let units = ["/a.slice/b.service", "/a.slice/c.service", "b.service"];
        let filters = units.map(|unit| filter_of(properties, &unit.parse().unwrap()));
        let denied = filters.map(|filter| Some(filter?.denies([127, 0, 0, 1].into())));
        assert_eq!(denied, [Some(true), Some(false), None]);
    }
}
