//! Keeps the services that share the agent from starving each other.
//!
//! Each connection of a caller or a site, and each request or connection to a callee, takes a seat
//! of the host. The first two also take one of their listener or gateway.
//! `mesh_traffic::fair_share` decides who gets none when the seats run out.

mod monitor;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::fair_share::Decision;
pub(crate) use monitor::ShareMonitor;
use tokio::time::Instant;

use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;
use crate::connection::peer::Peer;
use crate::connection::tracker::Registration;
use crate::error::RequestError;
use crate::state::model::ServiceConfig;
use crate::state::shares::{Account, Role, Shares};
use crate::worker::Worker;

/// The owner of the connections of local processes that are no service.
const NO_SERVICE: &str = "(no service)";

/// How long a count of a service's seats by their other end is used.
const ENDS_COUNTED_FOR: Duration = Duration::from_secs(1);

// What was exceeded, as status names it.
const LISTENER_SHARE: &str = "its share of limits.connections";
const FILE_SHARE: &str = "its share of the agent's open files";
const MEMORY_SHARE: &str = "its share of the agent's memory";
const POLICY_LIMIT: &str = "its host_connection_limit";

/// A connection that a listener for local callers has accepted.
pub(crate) struct LocalCaller {
    pub(crate) registration: Registration,
    pub(crate) listener: Option<Arc<Shares>>,
}

impl Worker {
    /// Counts the connection of a caller that belongs to `service`, or closes it.
    pub(crate) fn seat_caller(
        &self, caller: &LocalCaller, service: Option<&ServiceName>,
    ) -> Result<(), RequestError> {
        let (name, close) =
            (service.map_or(NO_SERVICE, ServiceName::as_str), &caller.registration.close);
        let config = &self.shared.config;
        let limit = service
            .and_then(|own| config.read_service(own, |settings| settings.host_connection_limit));
        let on_listener = |shares: &Arc<Shares>| {
            self.seat((shares, LISTENER_SHARE), shares.account(Role::Caller, name), close)
        };
        self.seat_on_host(self.shared.shares.host.account(Role::Caller, name), limit, close)
            .and_then(|()| caller.listener.iter().try_for_each(on_listener))
            .inspect_err(|_| close.close(Cut::Evicted))
    }

    /// Counts a request or a connection of `caller` to the service of `account`.
    pub(crate) fn seat_callee(
        &self, account: Arc<Account>, caller: &str, settings: &ServiceConfig,
        registration: &Registration,
    ) -> Result<(), RequestError> {
        let (host, held) = (&self.shared.shares.host, account.held());
        let lacks_memory = held >= account.ceiling.load(Relaxed);
        // The callee's share is divided among its callers in turn.
        if (lacks_memory || host.is_full() && matches!(host.decide(&account).0, Decision::Refuse))
            && settings.host_connection_limit.is_none_or(|limit| held < limit as usize)
            && self.read_other_ends(&account, |seats| !is_large(seats, caller))
        {
            self.evict(
                &account,
                (held / 64).max(1),
                if lacks_memory { MEMORY_SHARE } else { FILE_SHARE },
            );
            registration.close.keep_seat(account.seat());
            return Ok(());
        }
        self.seat_on_host(account, settings.host_connection_limit, &registration.close)
    }

    /// Counts a gateway's connection for the first site that it asks for.
    pub(crate) fn seat_site(&self, site: &str, gateway: Option<&Shares>, close: &CloseSignal) {
        let on_host =
            self.seat_on_host(self.shared.shares.host.account(Role::Site, site), None, close);
        let on_gateway =
            |shares| self.seat((shares, LISTENER_SHARE), shares.account(Role::Site, site), close);
        if on_host.and_then(|()| gateway.into_iter().try_for_each(on_gateway)).is_err() {
            close.close(Cut::Evicted);
        }
    }

    /// Makes room for `count` connections that have named no site yet, if one site holds most of
    /// the gateway. Returns whether one does.
    #[cold]
    pub(crate) fn evict_from_dominant_site(&self, gateway: &Shares, count: usize) -> bool {
        let half = gateway.capacity.load(Relaxed) / 2;
        let dominant = gateway.accounts().into_iter().find(|site| site.held() > half);
        dominant.map(|site| self.evict(&site, count, LISTENER_SHARE)).is_some()
    }

    fn seat_on_host(
        &self, account: Arc<Account>, limit: Option<u32>, close: &CloseSignal,
    ) -> Result<(), RequestError> {
        match account.held() {
            held if limit.is_some_and(|limit| held >= limit as usize) => {
                self.refuse(&account, POLICY_LIMIT)
            }
            held if held >= account.ceiling.load(Relaxed) => self.refuse(&account, MEMORY_SHARE),
            _ => self.seat((&self.shared.shares.host, FILE_SHARE), account, close),
        }
    }

    fn seat(
        &self, (shares, limit): (&Shares, &'static str), account: Arc<Account>, close: &CloseSignal,
    ) -> Result<(), RequestError> {
        if shares.is_full() {
            match shares.decide(&account) {
                (Decision::Admit, _) => {}
                (Decision::Evict(count), largest) => self.evict(&largest, count, limit),
                // A site's clients are strangers, who could keep it full of idle connections.
                (Decision::Refuse, _) if account.role == Role::Site => {
                    self.evict(&account, (account.held() / 64).max(1), limit);
                }
                // One destination that hangs must not cut a caller off from its others.
                (Decision::Refuse, _) if self.is_for_small_destination(&account, close) => {
                    self.evict(&account, (account.held() / 256).max(1), limit);
                }
                _ => return self.refuse(&account, limit),
            }
        }
        close.keep_seat(account.seat());
        Ok(())
    }

    #[cold]
    fn is_for_small_destination(&self, account: &Arc<Account>, close: &CloseSignal) -> bool {
        let destination = close.destination().map_or(NO_SERVICE, ServiceName::as_str);
        account.role == Role::Caller
            && self.read_other_ends(account, |seats| !is_large(seats, destination))
    }

    #[cold]
    fn refuse(&self, account: &Arc<Account>, limit: &'static str) -> Result<(), RequestError> {
        self.record_excess(account, 1, limit);
        Err(RequestError::Shed)
    }

    /// Closes `count` connections of `account`: the oldest of a site, and otherwise the newest,
    /// because the others are its long-lived sessions.
    #[cold]
    fn evict(&self, account: &Arc<Account>, count: usize, limit: &'static str) {
        let mut by_worker =
            Vec::from_iter(self.shared.trackers.iter().map(|one| one.seated(account)));
        self.read_other_ends(account, |seats| {
            for seated in &mut by_worker {
                seated.retain(|(close, caller)| {
                    other_end(account, close, caller.as_ref())
                        .is_none_or(|other| is_large(seats, other))
                });
            }
        });
        let (total, mut closed) = (by_worker.iter().map(Vec::len).sum::<usize>(), 0);
        for mut seated in by_worker {
            let own_part = (count * seated.len()).div_ceil(total.max(1));
            if account.role != Role::Site {
                seated.reverse();
            }
            // Those that are closing already count too.
            for (close, _) in seated.iter().take(own_part).filter(|(close, _)| !close.is_closed()) {
                close.close(Cut::Evicted);
                closed += 1;
            }
        }
        self.record_excess(account, closed, limit);
    }

    #[cold]
    fn read_other_ends<T>(
        &self, account: &Arc<Account>, read: impl FnOnce(&BTreeMap<String, usize>) -> T,
    ) -> T {
        let mut counted = account.other_ends.lock().unpoisoned();
        counted.take_if(|(at, _)| at.elapsed() > ENDS_COUNTED_FOR);
        let (_, seats) = counted.get_or_insert_with(|| {
            let mut seats = BTreeMap::new();
            let seated = self.shared.trackers.iter().flat_map(|tracker| tracker.seated(account));
            for (close, caller) in seated {
                if let Some(name) = other_end(account, &close, caller.as_ref()) {
                    *seats.entry(name.to_owned()).or_default() += 1;
                }
            }
            (Instant::now(), seats)
        });
        read(seats)
    }

    fn record_excess(&self, account: &Arc<Account>, count: usize, limit: &'static str) {
        let largest = |seats: &BTreeMap<String, usize>| {
            let (name, held) = seats.iter().max_by_key(|(_, held)| **held)?;
            (name != NO_SERVICE).then(|| (name.clone(), *held))
        };
        let is_caller = account.role == Role::Caller;
        let destination = is_caller.then(|| self.read_other_ends(account, largest)).flatten();
        self.shared.shares.record_excess(account, count, limit, destination);
        self.recorder.metrics.over_share(&account.name, account.role.as_str(), count);
    }
}

/// Returns the name at the other end of a connection of `account`: a callee's caller, or a caller's
/// destination.
fn other_end<'a>(
    account: &Account, close: &'a CloseSignal, caller: Option<&'a Peer>,
) -> Option<&'a str> {
    match account.role {
        Role::Caller => Some(close.destination().map_or(NO_SERVICE, ServiceName::as_str)),
        Role::Callee | Role::Site => caller.map(|caller| caller.name.as_str()),
    }
}

/// Returns whether `name` has at least half as many `seats` as the largest.
fn is_large(seats: &BTreeMap<String, usize>, name: &str) -> bool {
    2 * seats.get(name).unwrap_or(&0) >= *seats.values().max().unwrap_or(&0)
}
