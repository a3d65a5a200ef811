//! The agents' streams: each agent gets the resources it subscribes to and may know.
//!
//! [`gate`] lets agents in one after another. [`announce`] wakes those of the [`subscribers`] that a
//! change concerns. [`plan`] says what a stream must be sent, purely;
//! [`cache`] holds each resource as bytes, made once for all streams, and [`history`] what deltas
//! begin at; [`stream`] is the task of one agent, [`health`] what it says of its instances,
//! [`wire`] the bytes.

pub(crate) mod acks;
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

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::ask::Desk;
use crate::autopilot::Autopilot;
use crate::flows::Flows;
use crate::lease::LivenessTracker;
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::shares::Shares;

pub(crate) use cache::Cache;
pub(crate) use gate::Gate;
pub(crate) use history::History;
pub(crate) use stream::{Caller, open};
pub(crate) use subscribers::Subscribers;

/// The state that all agent streams share, and the subsystems that they pass agents' messages to.
pub(crate) struct Distributor {
    pub(crate) node: Node,
    /// Resources as bytes, shared by all streams. Derived.
    pub(crate) cache: Cache,
    /// The states that streams were served from lately. Ephemeral.
    pub(crate) history: History,
    /// Which streams a change concerns. Ephemeral.
    pub(crate) subscribers: Subscribers,
    /// How fast agents are let in.
    pub(crate) admission: Gate,
    pub(crate) autopilot: Arc<Autopilot>,
    pub(crate) flows: Arc<Flows>,
    pub(crate) liveness: Arc<LivenessTracker>,
    pub(crate) queries: Arc<Desk>,
    /// Who may let through how much of limits over the mesh, while this server leads. Ephemeral.
    pub(crate) quota: Arc<Shares>,
    pub(crate) metrics: Metrics,
    /// The agents' streams, awaited at the end.
    pub(crate) streams: TaskTracker,
    /// Cancelled on shutdown.
    pub(crate) stop: CancellationToken,
}
