//! Host-wide state that the agent updates and all workers read.

pub(crate) mod caller_listeners;
pub mod canaries;
pub mod config_store;
pub(crate) mod destinations;
pub mod drain_fences;
pub(crate) mod failover;
pub(crate) mod firewall;
pub mod identities;
pub(crate) mod members;
pub mod meters;
pub mod model;
pub(crate) mod name_ports;
pub(crate) mod overload;
pub mod pools;
pub mod rate_limiter;
pub(crate) mod shares;
mod source_nat;
pub(crate) mod source_port;
