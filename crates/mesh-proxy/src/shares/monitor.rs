//! Adjusts the shares to what the agent has left, and paces the services that flood it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mesh_traffic::overload::ResourceUsage;
use tokio::time::Instant;

use super::MEMORY_SHARE;
use crate::state::shares::{Account, Role};
use crate::worker::Worker;

/// The part of the file descriptors at which the seats run out. With their margin, they stay below
/// the point at which the agent stops accepting.
const FILES_PERCENT: u64 = 78;

/// The memory of a connection or a request, apart from the data that waits in links.
const SEAT_BYTES: usize = 16 << 10;

/// How long a ceiling lasts after memory was last short.
const CEILING_LASTS: Duration = Duration::from_secs(10);

/// How long after its last request a service is expected to send another. Pacing makes batches
/// smaller, which costs HTTP/2 a tenth of its throughput, so a rare probe must not keep it on.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// A service floods with this many requests in one step, if it has more than `FLOOD_SEATS` at once.
const FLOOD_REQUESTS: u32 = 40;
const FLOOD_SEATS: usize = 16;

/// The state of the overload monitor's work on shares, whose steps are 100 ms apart.
#[derive(Debug, Default)]
pub(crate) struct ShareMonitor {
    squeezed_at: Option<Instant>,
    /// When each service last made requests without flooding.
    quiet: hashbrown::HashMap<Box<str>, Instant>,
}

impl ShareMonitor {
    /// Leaves as many seats as there are descriptors. A service that is alone is never refused for
    /// them: its connections wait.
    pub(crate) fn set_files(worker: &Worker, ResourceUsage { now, max }: ResourceUsage) {
        let (shares, snapshot) = (&worker.shared.shares.host, worker.load());
        let mut services = snapshot.hosted.values().map(|one| &one.service);
        let first = services.next();
        let is_shared = services.any(|other| Some(other) != first);
        let budget = max / 100 * FILES_PERCENT;
        let seats = budget.saturating_add(shares.total() as u64).saturating_sub(now).max(max / 4);
        let seats = usize::try_from(seats).ok().filter(|_| is_shared);
        shares.capacity.store(seats.unwrap_or(usize::MAX), Relaxed);
    }

    /// Takes one step. `is_overloaded` says that the agent has stopped accepting.
    pub(crate) fn step(&mut self, worker: &Worker, is_overloaded: bool) {
        let (accounts, now) = (worker.shared.shares.host.accounts(), Instant::now());
        if is_overloaded {
            squeeze_largest(worker, &accounts);
            self.squeezed_at = Some(now);
        } else if self.squeezed_at.take_if(|at| now - *at > CEILING_LASTS).is_some() {
            accounts.iter().for_each(|account| account.ceiling.store(usize::MAX, Relaxed));
        }
        self.pace(&accounts, now);
    }

    fn pace(&mut self, accounts: &[Arc<Account>], now: Instant) {
        let mut flooding = Vec::new();
        for account in accounts {
            match account.requests.swap(0, Relaxed) {
                FLOOD_REQUESTS..
                    if account.held() > FLOOD_SEATS || account.is_paced.load(Relaxed) =>
                {
                    flooding.push(account);
                    continue;
                }
                0 => {}
                _ => drop(self.quiet.insert(account.name.clone(), now)),
            }
            account.is_paced.store(false, Relaxed);
        }
        self.quiet.retain(|_, at| now - *at < ACTIVE_FOR);
        let is_quiet = |name: &str| flooding.iter().all(|account| *account.name != *name);
        let has_quiet = self.quiet.keys().any(|name| is_quiet(name));
        for account in &flooding {
            let is_rival =
                |other: &&Arc<Account>| other.role == account.role && other.name != account.name;
            account.is_paced.store(has_quiet || flooding.iter().any(is_rival), Relaxed);
        }
    }
}

/// Takes an eighth from the account that uses the most memory, if that is far more than any other
/// uses and the host has another service.
fn squeeze_largest(worker: &Worker, accounts: &[Arc<Account>]) {
    if worker.shared.shares.host.capacity.load(Relaxed) == usize::MAX {
        return;
    }
    let links = Vec::from_iter(worker.shared.trackers.iter().flat_map(|one| one.unread_in_links()));
    let bytes = |account: &Account| {
        let is_own = |(role, name, _): &&(Role, Box<str>, usize)| {
            (*role, name) == (account.role, &account.name)
        };
        account.held() * SEAT_BYTES + links.iter().filter(is_own).map(|link| link.2).sum::<usize>()
    };
    let mut by_size =
        Vec::from_iter(accounts.iter().filter(|one| one.held() > 0).map(|one| (bytes(one), one)));
    by_size.sort_by_key(|(bytes, _)| *bytes);
    let Some((most, largest)) = by_size.pop() else { return };
    // A caller and its callee on this host hold the same connections.
    if by_size.iter().all(|(bytes, other)| other.role != largest.role || 2 * bytes < most) {
        let count = largest.held().div_ceil(8);
        largest.ceiling.store(largest.held().saturating_sub(count).max(1), Relaxed);
        worker.evict(largest, count, MEMORY_SHARE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::shares::Shares;

    #[test]
    fn flood_is_paced_only_while_another_service_is_active() {
        let shares = Shares::new(usize::MAX, 1);
        let [flood, probe] = ["flood", "probe"].map(|name| shares.account(Role::Caller, name));
        let _seats = Vec::from_iter((0..=FLOOD_SEATS).map(|_| Arc::clone(&flood).seat()));
        let (mut monitor, start) = (ShareMonitor::default(), Instant::now());
        let paced = (0..10).filter(|second| {
            flood.requests.store(FLOOD_REQUESTS, Relaxed);
            probe.requests.store(u32::from(*second == 3), Relaxed);
            monitor.pace(&shares.accounts(), start + Duration::from_secs(*second));
            flood.is_paced.load(Relaxed)
        });
        assert_eq!(Vec::from_iter(paced), [3, 4]);
    }
}
