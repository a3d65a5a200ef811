//! Compares calls through the mesh with the host's own firewall.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;

use mesh_core::intercept::{CarriedCall, HostFirewall, LegacyRules, RuleConflict};

use super::programs::{ProgramError, run};

const LIST: &str = "--terse --stateless list ruleset";

/// Returns the rules of nftables and of `iptables-legacy`, for [`HostFirewall::parse`].
///
/// # Errors
/// If a program fails. The kind is `Unsupported` if this user cannot run `nft` at all.
pub fn host_rules() -> io::Result<String> {
    let listing = run("nft", LIST, "").map_err(|it| io::Error::new(ErrorKind::Unsupported, it))?;
    with_legacy(listing).map_err(io::Error::other)
}

fn with_legacy(mut listing: String) -> Result<String, ProgramError> {
    for legacy in LegacyRules::ALL {
        if std::fs::read(legacy.tables).is_ok_and(|names| !names.is_empty()) {
            let [program, other] = legacy.programs;
            listing += &legacy.listing(&run(program, "", "").or_else(|_| run(other, "", ""))?);
        }
    }
    Ok(listing)
}

/// Returns each of `calls` that conflicts with a rule, with that rule.
pub(super) fn conflicts(
    calls: &BTreeSet<CarriedCall>,
) -> Result<Vec<(CarriedCall, RuleConflict)>, ProgramError> {
    let listing = with_legacy(run("nft", LIST, "")?)?;
    let (firewall, calls) =
        (HostFirewall::parse(&listing), calls.iter().take(CarriedCall::CHECKED_MAX));
    let requests = BTreeSet::from_iter(calls.clone().map(|call| call.peer()));
    let requests = requests.iter().map(|peer| format!("route get {peer}\n"));
    let routes = run("ip", "-oneline -batch -", &String::from_iter(requests)).unwrap_or_default();
    let interfaces = BTreeMap::from_iter(routes.lines().filter_map(interface_of));
    let check = |call: &CarriedCall| {
        let interface = interfaces.get(&call.peer()).copied().unwrap_or_default();
        Some((
            *call,
            firewall.conflict(call, interface).or_else(|| firewall.closure(call, interface))?,
        ))
    };
    Ok(calls.filter_map(check).collect())
}

/// Reads a line of `ip route get`.
fn interface_of(route: &str) -> Option<(IpAddr, &str)> {
    let mut words = route.split(' ');
    Some((words.next()?.parse().ok()?, words.skip_while(|word| *word != "dev").nth(1)?))
}
