//! `balance`: the load balancing settings of a service.

use serde::{Deserialize, Serialize};

/// How callers choose among a service's endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Balance {
    /// The load balancing algorithm.
    pub by: Balancer,
    /// The time over which a new endpoint ramps up to its full weight, in milliseconds (1,000 to
    /// 3,600,000). `None` disables slow start.
    pub slow_start_ms: Option<u64>,
    /// The panic threshold (0 to 100). If a lower percentage of endpoints is usable, callers also
    /// use the others.
    pub panic_percent: u32,
    /// Zone-aware routing, if enabled.
    pub locality: Option<Locality>,
}

/// A load balancing algorithm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Balancer {
    /// Power of two choices, by lower expected latency.
    #[default]
    Ewma,
    /// Weighted round robin.
    RoundRobin,
    /// Power of two choices, by fewer requests in flight.
    LeastRequest,
    /// Weighted random.
    Random,
    /// Consistent hashing on a ring.
    RingHash(HashKey),
    /// Consistent hashing with a Maglev lookup table.
    Maglev(HashKey),
}

/// The key for consistent hashing. Requests with the same key reach the same endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum HashKey {
    /// The calling service and its host.
    #[default]
    Caller,
    /// The value of this header, whose name is lowercase.
    Header(String),
    /// The value of a cookie, which the proxy sets if the client has none.
    Cookie {
        /// The cookie's name.
        name: String,
        /// The cookie's lifetime in milliseconds. `None` makes it a session cookie.
        ttl_ms: Option<u64>,
    },
}

/// Prefers endpoints in the caller's zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Locality {
    /// If a lower percentage of the zone's endpoints is usable, requests spill to other zones in
    /// proportion (1 to 100).
    pub spill_percent: u32,
}

impl Balance {
    /// The settings that apply without policy.
    pub const USUAL: Self =
        Self { by: Balancer::Ewma, slow_start_ms: None, panic_percent: 50, locality: None };
}

impl Default for Balance {
    fn default() -> Self {
        Self::USUAL
    }
}

impl Balancer {
    /// Returns the hash key, if the algorithm uses one.
    pub fn key(&self) -> Option<&HashKey> {
        match self {
            Self::RingHash(key) | Self::Maglev(key) => Some(key),
            Self::Ewma | Self::RoundRobin | Self::LeastRequest | Self::Random => None,
        }
    }
}

impl HashKey {
    /// Returns whether the key is part of an HTTP request, and so unavailable on an opaque
    /// connection.
    pub fn needs_http(&self) -> bool {
        match self {
            Self::Caller => false,
            Self::Header(_) | Self::Cookie { .. } => true,
        }
    }
}
