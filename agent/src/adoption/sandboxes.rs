//! Asks systemd for the IP filters of units. They drop packets that nftables has recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::adoption::{AdoptionReport, IpFilter, Owner};
use mesh_core::unit::UnitPath;
use tokio::process::Command;
use tokio::time::timeout;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the filters of the callers and listeners of `report`. If systemd cannot be asked,
/// the switch finds them by their failing calls.
pub(super) async fn ip_filters(report: &AdoptionReport) -> BTreeMap<UnitPath, IpFilter> {
    let owners = report.observations.calls.keys().chain(report.listeners.values());
    let units = BTreeSet::from_iter(owners.filter_map(|owner| match owner {
        Owner::Unit(unit) | Owner::Cron(unit, _) => Some(unit.clone()),
        _ => None,
    }));
    let names = BTreeSet::from_iter(units.iter().flat_map(|unit| unit.as_str().split('/').skip(1)));
    let mut command = Command::new("systemctl");
    command.args(["show", "--property=Id,IPAddressAllow,IPAddressDeny", "--"]).args(names);
    let output = timeout(QUERY_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.ok().and_then(Result::ok).map(|output| output.stdout).unwrap_or_default();
    let properties = String::from_utf8_lossy(&output);
    units.iter().filter_map(|unit| Some((unit.clone(), filter_of(&properties, unit)?))).collect()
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
}
