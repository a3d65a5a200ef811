//! What servers say, and what they are told.
//!
//! [`stream`] is the one long exchange: config comes, acknowledgements, heartbeats and health go.
//! [`register`] tells the servers what the host declares. [`cache`] keeps the last good config.
//! [`address`] finds where this agent is dialled. [`answers`] has what people ask from afar.

pub(crate) mod advertise;
pub mod cache;
mod drains;
mod queries;
pub mod register;
pub mod session;
pub(crate) mod stream;
pub mod subscriptions;

pub(crate) use drains::Drains;
pub(crate) use queries::Answers;

pub(crate) use crate::api_clients::Clients;
#[doc(hidden)]
pub use crate::compat::control::*;
