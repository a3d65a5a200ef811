//! The agent of a host: registers its services, holds their identities, and is their proxy.
//!
//! Reading order: [`config`] and [`args`] say what it goes by; [`run()`] puts it together, and
//! [`handover`] has another process go on; [`host`] is what the host declares and [`health`] how
//! that fares; [`identity`] who it is; [`control`]
//! what servers say; [`live`] what is in force; `dns` the names that applications call by; `limiter` what was counted for limits, `flows` what of all calls, `trace` which belong together, [`access_log`] where a line of each goes; [`proxy`] is the data path, with [`traffic`] to
//! choose by, [`callers`] to tell local processes apart, [`edge`] to speak HTTP with them and
//! [`link`] to carry calls to other agents; [`message`] is what all three pass on.
#![forbid(unsafe_code)]

mod accounts;
mod reconcile;
pub mod backoff;
mod api_clients;
pub mod config;

pub mod args;

mod run;

pub mod error;

mod generation;

pub mod hot_restart;

pub mod registry;

pub mod health;

pub mod identity;

pub mod control;

mod dns;



mod flows;










pub mod status;

pub mod metrics;

pub mod admin;
mod app_metrics;

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;

pub use error::RunError;
pub use run::{Deps, run};

/// The wall clock, as a value: tests and simulations bring their own.
pub type Clock = std::sync::Arc<dyn Fn() -> mesh_core::time::UnixMillis + Send + Sync>;

mod compat;
#[doc(hidden)]
pub use compat::*;
