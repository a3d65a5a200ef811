//! Asks systemd and the kernel for what a proposal must know about a host, and no connection shows.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::adoption::{AdoptionReport, IpFilter, Owner};
use mesh_core::unit::UnitPath;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::jobs::unobserved_units;
use crate::host_addresses::is_secondary;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Fills in the sandboxes, early units and secondary addresses of `report`, and adds to its unseen
/// jobs. If systemd cannot be asked, the switch finds a sandbox by its failing calls.
pub(super) async fn add_to(report: &mut AdoptionReport) {
    let owners = report.observations.calls.keys().chain(report.listeners.values());
    let units = BTreeSet::from_iter(owners.filter_map(|owner| match owner {
        Owner::Unit(unit) | Owner::Cron(unit, _) => Some(unit.clone()),
        _ => None,
    }));
    let names = BTreeSet::from_iter(units.iter().flat_map(|unit| unit.as_str().split('/').skip(1)));
    let show = ["show", "--property=Id,IPAddressAllow,IPAddressDeny,DefaultDependencies", "--"];
    let (properties, before_agent) = tokio::join!(
        systemctl(show.into_iter().chain(names)),
        systemctl(["list-dependencies", "--after", "--plain", "--full", "mesh-agent"]),
    );
    for unit in units {
        report.sandboxes.extend(filter_of(&properties, &unit).map(|filter| (unit.clone(), filter)));
        report.early_units.extend(is_early(&properties, &before_agent, &unit).then_some(unit));
    }
    let seen = report.early_units.clone();
    let unobserved = spawn_blocking(move || unobserved_units(&before_agent, &seen)).await;
    report.unseen_jobs.extend(unobserved.into_iter().flatten());
    report.secondary_addresses.extend(report.addresses.iter().filter(|ip| is_secondary(**ip)));
}

async fn systemctl(arguments: impl IntoIterator<Item = &str>) -> String {
    let output = Command::new("systemctl").args(arguments).kill_on_drop(true).output();
    let output = timeout(QUERY_TIMEOUT, output).await.ok().and_then(Result::ok);
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Returns whether `unit` can run while the agent cannot. Its call would wait for the agent, whose
/// start may wait for the unit. Pure.
fn is_early(properties: &str, before_agent: &str, unit: &UnitPath) -> bool {
    let name = unit.as_str().rsplit('/').next().unwrap_or_default();
    let is_own = |block: &&str| block.lines().any(|line| line.strip_prefix("Id=") == Some(name));
    properties.split("\n\n").filter(is_own).any(|block| block.contains("DefaultDependencies=no"))
        || before_agent.split_whitespace().any(|other| other == name)
}

/// The lists of a unit and of its slices add up. Pure.
fn filter_of(properties: &str, unit: &UnitPath) -> Option<IpFilter> {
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

    #[test]
    fn unit_is_early_without_default_dependencies_or_before_the_agent() {
        let properties = "Id=system.slice\nDefaultDependencies=no\n\n\
                          Id=a.service\nDefaultDependencies=no\n\n\
                          Id=b.service\nDefaultDependencies=yes\n";
        let before_agent = "mesh-agent.service\n  network-online.target\n  c.service\n";
        let early = ["a.service", "b.service", "c.service"]
            .map(|unit| is_early(properties, before_agent, &unit.parse().unwrap()));
        assert_eq!(early, [true, false, true]);
    }
}
