//! Recognizes the ports that a program opens for one transfer, as for passive FTP.
//!
//! Such a port may be listening while a host reports. As a service, it would stay closed to the
//! next client that the program sends there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::adoption::{AdoptionReport, Seen};

/// Fewer closed ports may be those of programs that are down.
const CLOSED_MIN: usize = 3;
/// A caller that tries closed ports below this one is scanning.
const UNPRIVILEGED_FIRST: u16 = 1_024;

/// The passing ports that one program has called at one address.
pub(super) struct PassingPorts {
    /// The lasting port, at which the caller learns the others.
    pub(super) control: SocketAddr,
    pub(super) ports: BTreeSet<u16>,
}

/// Returns the passing ports among the `calls` of one program. `host` finds who has an address.
pub(super) fn find<'a>(
    calls: &BTreeMap<SocketAddr, Seen>, host: impl Fn(IpAddr) -> Option<&'a AdoptionReport>,
) -> Vec<PassingPorts> {
    let at_address = |dialed: &[(&SocketAddr, &Seen)]| {
        let report = host(dialed.first()?.0.ip())?;
        let listening = BTreeSet::from_iter(report.listeners.keys().map(SocketAddr::port));
        let (open, closed): (Vec<_>, Vec<_>) =
            dialed.iter().copied().partition(|(server, _)| listening.contains(&server.port()));
        let (first, last) = (closed.first()?.0.port(), closed.last()?.0.port());
        let ((control, _), further) = open.split_first()?;
        // The host notes arrivals only at the ports that it has found open.
        let unnoticed =
            closed.iter().filter(|(at, _)| !report.observations.admitted.contains_key(at));
        if unnoticed.count() < CLOSED_MIN || first < UNPRIVILEGED_FIRST {
            return None;
        }
        // The closed ports are a sample of a range, each of whose ports is used about as often.
        let lowest = first.saturating_sub(last - first).max(UNPRIVILEGED_FIRST);
        let range = lowest..=last.saturating_add(last - first);
        let most = closed.iter().map(|(_, seen)| seen.count).max()?.saturating_mul(2);
        let alike =
            further.iter().filter(|(at, seen)| range.contains(&at.port()) && seen.count <= most);
        let ports = closed.iter().chain(alike).map(|(server, _)| server.port()).collect();
        Some(PassingPorts { control: **control, ports })
    };
    let calls = Vec::from_iter(calls);
    calls.chunk_by(|first, second| first.0.ip() == second.0.ip()).filter_map(at_address).collect()
}
