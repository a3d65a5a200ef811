//! Asks systemd and `ip` for what a proposal must know about a host, and no connection shows.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use mesh_core::adoption::{AdoptionReport, IpFilter, Owner};
use mesh_core::unit::UnitPath;
use tokio::process::Command;
use tokio::time::timeout;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Fills in the sandboxes, early units and secondary addresses of `report`. If systemd cannot be
/// asked, the switch finds a sandbox by its failing calls.
pub(super) async fn add_to(report: &mut AdoptionReport) {
    let owners = report.observations.calls.keys().chain(report.listeners.values());
    let units = BTreeSet::from_iter(owners.filter_map(|owner| match owner {
        Owner::Unit(unit) | Owner::Cron(unit, _) => Some(unit.clone()),
        _ => None,
    }));
    let names = BTreeSet::from_iter(units.iter().flat_map(|unit| unit.as_str().split('/').skip(1)));
    let show = ["show", "--property=Id,IPAddressAllow,IPAddressDeny,DefaultDependencies", "--"];
    let (properties, before_agent, addresses) = tokio::join!(
        output_of("systemctl", show.into_iter().chain(names)),
        output_of("systemctl", ["list-dependencies", "--after", "--plain", "--full", "mesh-agent"]),
        output_of("ip", ["-oneline", "address", "show", "scope", "global"]),
    );
    for unit in units {
        report.sandboxes.extend(filter_of(&properties, &unit).map(|filter| (unit.clone(), filter)));
        report.early_units.extend(is_early(&properties, &before_agent, &unit).then_some(unit));
    }
    report.secondary_addresses = secondary_addresses(&addresses);
}

async fn output_of(program: &str, arguments: impl IntoIterator<Item = &str>) -> String {
    let output = Command::new(program).args(arguments).kill_on_drop(true).output();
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

/// Returns the addresses in a `listing` that follow another IPv4 address of their interface, or
/// that have no subnet and no lease. Pure.
fn secondary_addresses(listing: &str) -> BTreeSet<IpAddr> {
    let mut interfaces = BTreeSet::new();
    let secondary = listing.lines().filter_map(|line| {
        let words = Vec::from_iter(line.split_whitespace());
        let (address, prefix) = words.get(3)?.split_once('/')?;
        let address = address.parse::<IpAddr>().ok()?;
        let is_further = address.is_ipv4() && !interfaces.insert(words[1]);
        let is_alone = prefix == if address.is_ipv4() { "32" } else { "128" };
        (is_further || is_alone && !words.contains(&"dynamic")).then_some(address)
    });
    secondary.collect()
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

    #[test]
    fn addresses_of_failover_managers_are_secondary() {
        let listing = "2: eth0    inet 10.0.0.2/24 brd 10.0.0.255 scope global eth0\n\
                       2: eth0    inet 10.0.0.50/24 scope global secondary eth0\n\
                       2: eth0    inet6 fd00::2/64 scope global\n\
                       2: eth0    inet6 fd00::50/128 scope global nodad\n\
                       3: eth1    inet 10.1.0.2/32 scope global dynamic eth1\n\
                       4: vrrp.1    inet 10.0.0.51/32 scope global vrrp.1\n";
        let found = Vec::from_iter(secondary_addresses(listing).iter().map(IpAddr::to_string));
        assert_eq!(found, ["10.0.0.50", "10.0.0.51", "fd00::50"]);
    }
}
