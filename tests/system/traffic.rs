//! Proxied traffic: real clients and servers, rate limits, resilience and zone-aware routing.

pub(crate) mod clients;
pub(crate) mod rate_limits;
pub(crate) mod resilience;
pub(crate) mod websocket;
pub(crate) mod zones;
