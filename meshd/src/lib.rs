//! The control plane server: service catalog, policy and certificates, replicated by Raft.
//!
//! [`run`](mod@run) assembles a server from these subsystems, which read and write the replicated
//! state through [`mesh_raft`]:
//!
//! - [`bootstrap`]: commands that create or recover a server's data directory.
//! - `api`: the HTTPS API. `rpc`: requests from other servers.
//! - [`auth`]: tokens. [`ca`]: the certificate authority. `secrets`: encrypts stored secrets.
//! - [`dashboard`]: the web server of the dashboard, which `mesh ui` also uses.
//! - `distribution`: pushes configuration to agents.
//! - `liveness`: agent heartbeats and leases.
//! - `query`: forwards diagnostic queries to agents.
//! - `flows`: traffic statistics. `events`: the event log.
//! - `controllers`: background loops such as autopilot, CA rotation and backups.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests cover the released twins"))]

pub mod args;
pub mod auth;
pub mod bootstrap;
pub mod ca;
pub mod config;
pub mod dashboard;
pub mod error;
pub mod run;

mod api;
mod bind;
mod clock_skew;
mod compat;
mod controllers;
mod credentials;
mod disk;
mod distribution;
mod events;
mod exchanges;
mod flows;
mod http_limits;
mod kv;
mod leader;
mod liveness;
mod load;
mod metrics;
mod peering;
mod query;
mod raft_parts;
mod raft_runtime;
mod recording;
mod reseal;
mod rpc;
mod rpc_codec;
mod secrets;
mod state_changes;
mod usage;

#[doc(hidden)]
pub use compat::*;
pub use config::Config;
pub use error::RunError;
#[cfg(test)]
use mesh_core::testing;
pub use run::{Deps, Running, run, start};
