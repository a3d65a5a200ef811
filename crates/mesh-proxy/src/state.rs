//! TODO

pub mod config_store;
pub(crate) mod rate_limiter;

