//! The addresses of single host names, for egress gateways and for connections by name.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use mesh_core::policy::egress::HostPattern;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Mutex as Gate;
use tokio::time::timeout;

use super::resolver::{RESOLVE_INTERVAL, RESOLVE_RETRY_DELAY, RESOLVE_TIMEOUT, resolve_host};

/// The most cached names. Further ones are resolved for each connection.
const NAMES_MAX: usize = 8_192;
/// How long an unused name stays cached, for the time when the resolver fails.
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// Clients cache addresses, so a name's last ones are remembered this long.
const FORMER_FOR: Duration = Duration::from_secs(3_600);
const FORMER_MAX: usize = 64;

/// State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct NameCache(Mutex<HashMap<HostPattern, Arc<Entry>>>);

#[derive(Debug, Default)]
struct Entry {
    /// Held during a lookup.
    gate: Gate<()>,
    state: Mutex<Resolved>,
}

#[derive(Clone, Debug, Default)]
struct Resolved {
    addresses: Vec<SocketAddr>,
    /// The addresses that it no longer has, and since when, oldest first.
    former: Vec<(SocketAddr, Instant)>,
    /// Whether an address has come back, as when each answer lists only some of them.
    rotates: bool,
    /// Why the latest lookup failed.
    error: String,
    is_timed_out: bool,
    expires_at: Option<Instant>,
    /// Whether the latest attempt to connect to the addresses failed.
    is_failing: bool,
}

impl NameCache {
    /// Returns the addresses of `host`. While the resolver fails, those are the last known ones.
    pub(crate) async fn addresses(&self, host: &HostPattern) -> io::Result<Vec<SocketAddr>> {
        let entry = {
            let mut all = self.0.lock().unpoisoned();
            let has_room = all.len() < NAMES_MAX || all.contains_key(host);
            if has_room { Arc::clone(all.entry(host.clone()).or_default()) } else { Arc::default() }
        };
        let is_fresh =
            || entry.state.lock().unpoisoned().expires_at.is_some_and(|end| Instant::now() < end);
        if !is_fresh() {
            // One connection refreshes the addresses while the others keep using them.
            let is_known = !entry.state.lock().unpoisoned().addresses.is_empty();
            let guard =
                if is_known { entry.gate.try_lock().ok() } else { Some(entry.gate.lock().await) };
            if guard.is_some() && !is_fresh() {
                let lookup = resolve_host(host.name().to_owned(), host.port(), None);
                let found = timeout(RESOLVE_TIMEOUT, lookup).await;
                entry
                    .state
                    .lock()
                    .unpoisoned()
                    .update(found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())));
            }
        }
        let state = entry.state.lock().unpoisoned();
        if state.addresses.is_empty() {
            return Err(io::Error::other(format!(
                "cannot resolve {}: {}",
                host.name(),
                state.error
            )));
        }
        Ok(state.addresses.clone())
    }

    /// Returns whether `host` has `address`, or `None` if the resolver has not answered in time. A client
    /// may know a newer address than the cache, so a miss is checked again, at most once a second.
    pub(crate) async fn resolves_to(
        &self, host: &HostPattern, address: SocketAddr,
    ) -> Option<bool> {
        let entry = || self.0.lock().unpoisoned().get(host).cloned();
        if let Some(entry) = entry() {
            let mut state = entry.state.lock().unpoisoned();
            let (now, recent) = (Instant::now(), RESOLVE_INTERVAL - RESOLVE_RETRY_DELAY);
            // A failed lookup expires that soon by itself.
            let is_old = |end: Instant| now + RESOLVE_RETRY_DELAY < end && end < now + recent;
            if !state.addresses.contains(&address) && state.expires_at.is_some_and(is_old) {
                state.expires_at = Some(now);
            }
        }
        match self.addresses(host).await {
            Ok(addresses) => {
                let rotates =
                    || entry().is_some_and(|entry| entry.state.lock().unpoisoned().rotates);
                Some(addresses.contains(&address) || rotates() && self.had_address(host, address))
            }
            Err(_) => entry()
                .is_none_or(|entry| !entry.state.lock().unpoisoned().is_timed_out)
                .then_some(false),
        }
    }

    /// Returns whether `host` has lost `address` recently.
    pub(crate) fn had_address(&self, host: &HostPattern, address: SocketAddr) -> bool {
        let is_it = |(former, since): &(SocketAddr, Instant)| {
            *former == address && since.elapsed() < FORMER_FOR
        };
        self.0
            .lock()
            .unpoisoned()
            .get(host)
            .is_some_and(|entry| entry.state.lock().unpoisoned().former.iter().any(is_it))
    }

    /// Returns whether the latest attempt to connect to `host` failed.
    pub(crate) fn is_failing(&self, host: &HostPattern) -> bool {
        self.0.lock().unpoisoned().get(host).is_some_and(|entry| {
            let state = entry.state.lock().unpoisoned();
            state.is_failing && state.expires_at.is_some_and(|end| Instant::now() < end)
        })
    }

    /// Records whether an attempt to connect to `host` failed.
    pub(crate) fn set_failing(&self, host: &HostPattern, is_failing: bool) {
        if let Some(entry) = self.0.lock().unpoisoned().get(host) {
            entry.state.lock().unpoisoned().is_failing = is_failing;
        }
    }

    pub(super) fn prune(&self) {
        self.0.lock().unpoisoned().retain(|_, entry| {
            let state = entry.state.lock().unpoisoned();
            let kept = if state.addresses.is_empty() { Duration::ZERO } else { UNUSED_MAX };
            Arc::strong_count(entry) > 1
                || state.expires_at.is_some_and(|end| end + kept > Instant::now())
        });
    }
}

impl Resolved {
    fn update(&mut self, found: io::Result<Vec<SocketAddr>>) {
        let ttl = if found.is_ok() { RESOLVE_INTERVAL } else { RESOLVE_RETRY_DELAY };
        self.expires_at = Some(Instant::now() + ttl);
        self.is_timed_out =
            found.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        match found {
            Ok(addresses) => {
                self.former.retain(|(_, since)| since.elapsed() < FORMER_FOR);
                let has_returned = |(former, _): &(SocketAddr, Instant)| addresses.contains(former);
                self.rotates =
                    self.rotates && !self.former.is_empty() || self.former.iter().any(has_returned);
                self.former.extend(self.addresses.iter().map(|address| (*address, Instant::now())));
                self.former.retain(|former| !has_returned(former));
                self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
                (self.addresses, self.is_failing) = (addresses, false);
            }
            Err(error) => self.error = error.to_string(),
        }
    }
}
