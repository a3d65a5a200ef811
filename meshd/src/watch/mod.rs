//! The agents' streams: each agent gets the resources it subscribes to and may know.
//!
//! [`gate`] lets agents in one after another. [`announce`] wakes those of the [`subscribers`] that a
//! change concerns. [`plan`] says what a stream must be sent, purely;
//! [`cache`] holds each resource as bytes, made once for all streams, and [`history`] what deltas
//! begin at; [`stream`] is the task of one agent, [`health`] what it says of its instances,
//! [`wire`] the bytes.

pub(crate) mod announce;
mod cache;
mod drains;
mod gate;
mod health;
mod history;
mod newest;
pub(crate) mod options;
pub(crate) mod plan;
mod queue;
mod stream;
mod subscribers;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use cache::Cache;
pub(crate) use gate::Gate;
pub(crate) use history::History;
pub(crate) use stream::{Caller, open};
pub(crate) use subscribers::{KNOW_LOOK, Subscribers};
