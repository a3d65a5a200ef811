//! The agent's side of the control plane.
//!
//! - `stream` is the long-lived stream that receives config and sends acknowledgements, heartbeats
//!   and health.
//! - `register` registers the host's instances with the servers.
//! - `cache` stores the last known good config.
//! - `advertise` determines the address that other agents dial.
//! - `queries` handles remote queries.

mod addresses;
pub(crate) mod advertise;
pub mod cache;
pub(crate) mod conditions;
pub(crate) mod exchanges;
pub(crate) mod leader_report;
pub(crate) mod monitor;
pub(crate) mod outcomes;
mod queries;
mod quota_report;
pub(crate) mod recording;
pub mod register;
pub mod session;
pub(crate) mod stream;
pub mod subscriptions;

pub(crate) use queries::QueryContext;

pub(crate) use crate::api_clients::ApiClients;
#[doc(hidden)]
pub use crate::compat::control_aliases::*;
