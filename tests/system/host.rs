//! The agent on its host: health checks, DNS, transparent proxying, draining and hot restart.

pub(crate) mod callers;
pub(crate) mod config_errors;
pub(crate) mod dns;
pub(crate) mod drain;
pub(crate) mod health;
pub(crate) mod hot_restart;
pub(crate) mod intercept;
pub(crate) mod resolver;
pub(crate) mod systemd_units;
