//! Limits per client. A client is an IPv4 address or an IPv6 /64.
//!
//! A client is tracked only while it has a connection, and rate limits track a bounded number of
//! clients, so memory does not grow with the number of addresses seen.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::peer::network;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::token_bucket::{BucketConfig, BucketEmpty, Buckets};

use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;

/// The default of `max_connections_per_client`.
const CONNECTIONS_DEFAULT: u32 = 1_024;

/// A client with more connections floods the gateway. A browser has far fewer.
const FLOOD: usize = 64;

/// A client's requests in flight, as a multiple of its connection limit or of the default, whichever
/// is higher. Without it, HTTP/2 would multiply the connection limit by the stream limit.
const REQUESTS_PER_CONNECTION: u32 = 4;

/// The default of `max_handshakes_per_client`, per second.
const HANDSHAKES_DEFAULT: u32 = 256;

/// A client may use the handshakes of this many seconds at once.
const HANDSHAKE_BURST_SECONDS: f64 = 4.0;

type UsageTable = Mutex<HashMap<IpAddr, ClientUsage>>;

/// What the clients of one gateway use.
pub(super) struct ClientLimits {
    usage: Arc<UsageTable>,
    pool: FairPool<IpAddr>,
    handshakes: ClientBuckets,
}

#[derive(Default)]
struct ClientUsage {
    connections: u32,
    requests: Arc<AtomicU32>,
}

/// Counts a connection until dropped.
pub(super) struct ConnectionPermit {
    usage: Arc<UsageTable>,
    client: IpAddr,
    requests: Arc<AtomicU32>,
    requests_max: u32,
    _slot: Slot<IpAddr>,
}

/// Counts a request until dropped.
pub(super) struct RequestPermit(Arc<AtomicU32>);

/// A token bucket for each client.
pub(super) struct ClientBuckets {
    buckets: Mutex<Buckets>,
    hasher: RandomState,
    created_at: Instant,
}

impl ClientLimits {
    /// Creates the limits for listeners that each accept `connections_max` connections.
    pub(super) fn new(connections_max: usize) -> Self {
        // The pool is smaller than a listener, so that a new client is always accepted.
        let pool = FairPool::new("gateway connections", connections_max - connections_max / 8);
        Self { usage: Arc::default(), pool, handshakes: ClientBuckets::default() }
    }

    /// Counts a connection, unless its client already has `max`. If the gateway is full, the client
    /// with the most connections loses its oldest, whose `close` fires. If no client floods, that is
    /// left to `make_room`, which returns whether it closes as many connections as it is given.
    pub(super) fn admit(
        &self, address: IpAddr, max: Option<u32>, close: CloseSignal,
        make_room: impl FnOnce(usize) -> bool,
    ) -> Option<ConnectionPermit> {
        let (client, max) = (network(address), max.unwrap_or(CONNECTIONS_DEFAULT).max(1));
        let mut table = self.usage.lock().unpoisoned();
        let usage = table.entry(client).or_default();
        if usage.connections >= max {
            return None;
        }
        usage.connections += 1;
        let requests = Arc::clone(&usage.requests);
        drop(table);
        let shortage = self.pool.shortage();
        let is_spared = shortage > 0 && self.pool.most_held() <= FLOOD && make_room(shortage);
        let spared = if is_spared { FLOOD } else { 0 };
        Some(ConnectionPermit {
            usage: Arc::clone(&self.usage),
            client,
            requests,
            requests_max: max.max(CONNECTIONS_DEFAULT).saturating_mul(REQUESTS_PER_CONNECTION),
            _slot: self.pool.admit_sparing(client, spared, move || close.close(Cut::Evicted)),
        })
    }

    /// Closes a connection of a client that floods. Returns whether it did.
    pub(super) fn evict_flood(&self) -> bool {
        self.pool.evict_above(FLOOD)
    }

    /// Counts a TLS handshake, and returns whether it is within `per_second`.
    pub(super) fn admit_handshake(
        &self, address: IpAddr, per_second: Option<u32>, now: Instant,
    ) -> bool {
        let per_second = f64::from(per_second.unwrap_or(HANDSHAKES_DEFAULT));
        let config = BucketConfig { per_second, burst: per_second * HANDSHAKE_BURST_SECONDS };
        self.handshakes.take(address, config, now).is_ok()
    }
}

impl ConnectionPermit {
    /// Counts a request, unless the client has too many in flight.
    pub(super) fn admit_request(&self) -> Option<RequestPermit> {
        let permit = RequestPermit(Arc::clone(&self.requests));
        (self.requests.fetch_add(1, Ordering::Relaxed) < self.requests_max).then_some(permit)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut table = self.usage.lock().unpoisoned();
        match table.get_mut(&self.client) {
            Some(usage) if usage.connections > 1 => usage.connections -= 1,
            Some(_) | None => drop(table.remove(&self.client)),
        }
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for ClientBuckets {
    fn default() -> Self {
        Self { buckets: Mutex::default(), hasher: RandomState::new(), created_at: Instant::now() }
    }
}

impl ClientBuckets {
    /// Takes a token from the bucket of the client that has `address`.
    pub(super) fn take(
        &self, address: IpAddr, config: BucketConfig, now: Instant,
    ) -> Result<(), BucketEmpty> {
        let key = self.hasher.hash_one(network(address));
        let now_ns = now.duration_since(self.created_at).as_nanos().try_into().unwrap_or(u64::MAX);
        self.buckets.lock().unpoisoned().take(key, config, now_ns).map(drop)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use super::*;

    fn admit(limits: &ClientLimits, address: &str) -> Option<ConnectionPermit> {
        limits.admit(address.parse().unwrap(), Some(2), CloseSignal::default(), |_| false)
    }

    #[test]
    fn connections_count_per_ipv6_prefix_and_leave_no_state() {
        let limits = ClientLimits::new(100);
        let held = ["2001:db8::1", "2001:db8::2"].map(|address| admit(&limits, address).unwrap());
        assert!(admit(&limits, "2001:db8::3").is_none());
        assert!(admit(&limits, "2001:db8:0:1::3").is_some());
        drop(held);
        assert!(limits.usage.lock().unpoisoned().is_empty());
    }

    #[test]
    fn full_gateway_closes_a_connection_of_the_largest_client_unless_a_site_makes_room() {
        for makes_room in [false, true] {
            let limits = ClientLimits::new(3);
            let held = [1, 2, 2, 3].map(|host| {
                let (address, close) = ([192, 0, 2, host].into(), CloseSignal::default());
                (limits.admit(address, None, close.clone(), |_| makes_room).unwrap(), close)
            });
            assert_eq!(
                held.map(|(_, close)| close.is_closed()),
                [false, !makes_room, false, false]
            );
        }
    }

    #[test]
    fn requests_count_across_connections() {
        let limits = ClientLimits::new(100);
        let [first, second] = [(); 2].map(|()| admit(&limits, "192.0.2.1").unwrap());
        let mut held: Vec<_> = (0..4_096).map(|_| first.admit_request().unwrap()).collect();
        assert!(second.admit_request().is_none());
        held.pop();
        assert!(second.admit_request().is_some());
    }

    #[test]
    fn handshakes_have_a_burst_and_a_rate() {
        let (limits, start) = (ClientLimits::new(100), Instant::now());
        let admitted = |host, seconds| {
            let (address, now) = ([192, 0, 2, host].into(), start + Duration::from_secs(seconds));
            (0..100).filter(|_| limits.admit_handshake(address, Some(5), now)).count()
        };
        assert_eq!([admitted(1, 0), admitted(1, 1), admitted(2, 1)], [20, 5, 20]);
    }
}
