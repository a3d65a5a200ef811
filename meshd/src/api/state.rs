//! [`Server`]: the state that API handlers share.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_raft::Node;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{Budgets, Rates};
use crate::clock_skew::Off;
use crate::controllers::autopilot::Autopilot;
use crate::controllers::backups::Backups;
use crate::credentials::Credentials;
use crate::distribution::Distributor;
use crate::events::Events;
use crate::flows::Flows;
use crate::liveness::LivenessTracker;
use crate::metrics::Metrics;
use crate::query::QueryRouter;

/// The subsystems of a running server, as API handlers use them, and the API's own limits.
pub(crate) struct Server {
    /// Its part in the cluster: state, writes, members.
    pub(crate) node: Node,
    pub(crate) autopilot: Arc<Autopilot>,
    /// How scheduled backups fare, if it makes any.
    pub(crate) backups: Option<Arc<Backups>>,
    /// How far its clock is off. Ephemeral.
    pub(crate) clock_skew: Arc<Off>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) distributor: Arc<Distributor>,
    /// What happened. Ephemeral.
    pub(crate) events: Arc<Events>,
    /// What agents counted of their calls. Ephemeral.
    pub(crate) flows: Arc<Flows>,
    pub(crate) liveness: Arc<LivenessTracker>,
    pub(crate) queries: Arc<QueryRouter>,
    /// Attempts that may still be made.
    pub(crate) attempt_limits: Budgets,
    /// What each caller asked lately.
    pub(crate) rate_limits: Rates,
    /// Blocking queries that may still wait.
    pub(crate) blocking_queries: Semaphore,
    /// How long certificates of agents and their services are good for.
    pub(crate) leaf_ttl: Duration,
    /// What it goes by, for people.
    pub(crate) config_dump: String,
    /// What is counted.
    pub(crate) metrics: Metrics,
    /// Where it is read.
    pub(crate) registry: Arc<Mutex<Registry>>,
    /// Tells streams and waiting queries to end.
    pub(crate) stop: CancellationToken,
}
