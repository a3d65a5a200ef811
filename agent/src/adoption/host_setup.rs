//! Asks systemd and the kernel for what a proposal must know about a host, and no connection shows.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::adoption::{AdoptionReport, Owner};
use mesh_core::unit::UnitPath;
use tokio::task::spawn_blocking;

use super::jobs::unobserved_units;
use crate::host_addresses::is_secondary;
use crate::sandboxes::{filter_of, systemctl};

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
        systemctl(show.into_iter().chain(names), QUERY_TIMEOUT),
        systemctl(
            ["list-dependencies", "--after", "--plain", "--full", "mesh-agent"],
            QUERY_TIMEOUT
        ),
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

/// Returns whether `unit` can run while the agent cannot. Its call would wait for the agent, whose
/// start may wait for the unit. Pure.
fn is_early(properties: &str, before_agent: &str, unit: &UnitPath) -> bool {
    let name = unit.as_str().rsplit('/').next().unwrap_or_default();
    let is_own = |block: &&str| block.lines().any(|line| line.strip_prefix("Id=") == Some(name));
    properties.split("\n\n").filter(is_own).any(|block| block.contains("DefaultDependencies=no"))
        || before_agent.split_whitespace().any(|other| other == name)
}

#[cfg(test)]
mod tests {
    use super::*;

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
