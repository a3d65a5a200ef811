//! Host-wide state that the agent updates and all workers read.

pub mod canaries;
pub mod config_store;
pub mod identities;
pub mod meters;
pub(crate) mod overload;
pub mod pools;
pub mod rate_limiter;
