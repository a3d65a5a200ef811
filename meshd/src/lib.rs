//! The control server of a mesh: catalog, policy and certificates, kept by Raft.
//!
//! Reading order: [`run`](mod@run) assembles a server; [`init`] and [`join`] set one up. `api` answers
//! requests, `watch` feeds the agents' streams, `lease` tells the living from the dead,
//! `shares` divides limits over the mesh, `flows` keeps what agents counted of calls, `ask` passes questions of people on to agents, `events` says what happened,
//! `autopilot` keeps the servers in order; all read the state of [`raft`] and write through it. [`ca`]
//! signs, [`tokens`] lets in.
#![forbid(unsafe_code)]

pub mod args;

pub mod config;

pub mod run;

pub mod init;

pub mod join;

pub mod recover;

pub mod restore;

pub mod rescue;

pub mod error;

mod disk;

mod bind;
mod clock_skew;
mod credentials;
mod raft_parts;
mod rpc;
mod rpc_codec;
mod state_changes;

mod api;

mod watch;

mod shares;

mod ask;

mod events;
mod flows;

mod gather;

mod lease;

mod autopilot;

mod backups;

mod trial;

mod levels;

mod metrics;

pub mod ca;

pub mod tokens;

pub mod raft;

pub use config::Config;
pub use error::RunError;
pub use run::{Deps, Running, run, start};
