//! The per-host agent. It registers the host's services, holds their certificates and runs the
//! proxy.
//!
//! [`run()`] assembles the daemon from [`config`] and [`args`]. [`registry`] loads the local service
//! files, [`health`] checks the instances, and [`identity`] obtains their certificates. [`control`]
//! keeps the stream to the servers and publishes their config to the proxy, which is the
//! `mesh-proxy` crate. [`hot_restart`] passes the listening sockets to a new process.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests cover the released twins"))]

mod accounts;
mod adoption;
mod api_clients;
pub mod backoff;
mod cgroup_names;
pub mod config;
mod consul;
pub mod containers;
mod host_addresses;
mod leave_signal;
mod pools;
mod readings;
mod reconcile;
mod sandboxes;
mod usage;
mod workload;

pub mod args;

mod run;

pub mod error;

mod gateway;
mod generation;
mod sources;

pub mod hot_restart;

pub mod registry;

pub mod health;

pub mod identity;

pub mod control;

mod destinations;
mod dns;
mod drains;

pub mod firewall;
mod flows;

pub mod starter;
pub mod status;

pub mod metrics;

pub mod admin;
mod app_metrics;

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;

pub use error::RunError;
pub use run::{Deps, run, run_extended};
pub use sandboxes::units_without_loopback;

/// An injectable wall clock, so that tests and simulations can supply their own.
pub type Clock = std::sync::Arc<dyn Fn() -> mesh_core::time::UnixMillis + Send + Sync>;

mod compat;
#[doc(hidden)]
pub use compat::*;
