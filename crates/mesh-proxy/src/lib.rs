//! The data plane of the agent. It works from compiled config snapshots and never reads policy
//! files or the catalog.
//!
//! A connection arrives at a `listener` and stays on one `worker`. On the caller's host, `outbound`
//! identifies the caller, routes the request and picks an endpoint. On the callee's host, `inbound`
//! authorizes it and forwards it to the application. Both record it through `telemetry`.
//! `gateway` admits clients from outside the mesh and passes their traffic to `outbound`.

pub mod attest;
mod body;
pub mod config;
mod connection;
pub mod container_sockets;
mod egress_target;
pub mod error;
mod exchanges;
mod failover;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod header_secrets;
mod http;
mod inbound;
mod inspect;
pub mod listener;
mod members;
mod non_service_limit;
mod outbound;
pub mod published_port;
mod redirects;
pub mod runtime;
mod shares;
pub mod state;
mod tcp;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod upstream;
mod worker;

pub use config::{LocalCallers, ProxyLimits, TransparentSettings};
pub use connection::cut_log::CutCount;
pub use error::ProxyError;
pub use inspect::{Viewer, service_at};
pub use listener::explicit::ListenerState;
pub use listener::virtual_ip::{VirtualIpSettings, VirtualIpState, VirtualIpStates};
pub use redirects::is_redirected;
pub use redirects::withdrawal::Withdrawal;
pub use runtime::{ProxyDeps, ProxyHandle, start, start_with_auth};
pub use state::destinations::LocalDestinations;
pub use state::firewall::{FirewallRequest, HelperConnector};
pub use telemetry::exemplars::Exemplars;
pub use telemetry::exposition::MetricsRenderer;
pub use telemetry::metrics::ProxyMetrics;
pub use upstream::pool::{LinkLimits, UnreachableAgent};
