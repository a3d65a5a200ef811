//! [`Server`]: the state that API handlers share.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_raft::Node;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::caller_slots::CallerSlots;
use super::policy::lint::LintQueue;
use super::problems::ProblemTracker;
use super::{Budgets, CallerRateLimits};
use crate::clock_skew::ClockSkew;
use crate::controllers::autopilot::Autopilot;
use crate::controllers::backups::Backups;
use crate::controllers::scale::Autoscaler;
use crate::credentials::Credentials;
use crate::distribution::Distributor;
use crate::events::Events;
use crate::flows::Flows;
use crate::liveness::LivenessTracker;
use crate::metrics::Metrics;
use crate::query::QueryRouter;

/// The subsystems of a running server, as API handlers use them, and the API's own limits.
pub(crate) struct Server {
    /// The Raft node, which provides state, writes and membership.
    pub(crate) node: Node,
    pub(crate) autopilot: Arc<Autopilot>,
    pub(crate) autoscaler: Arc<Autoscaler>,
    /// The status of scheduled backups, if they are configured.
    pub(crate) backups: Option<Arc<Backups>>,
    /// This server's clock skew. Ephemeral.
    pub(crate) clock_skew: Arc<ClockSkew>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) distributor: Arc<Distributor>,
    /// Recent events. Ephemeral.
    pub(crate) events: Arc<Events>,
    /// What callers observe of whole exchanges. Ephemeral.
    pub(crate) exchanges: Arc<crate::exchanges::Exchanges>,
    /// Traffic counts reported by agents. Ephemeral.
    pub(crate) flows: Arc<Flows>,
    /// The request kinds reported by agents. Ephemeral.
    pub(crate) recording: Arc<crate::recording::Recording>,
    pub(crate) kv: Arc<crate::kv::KvServer>,
    pub(crate) liveness: Arc<LivenessTracker>,
    pub(crate) queries: Arc<QueryRouter>,
    pub(crate) rollouts: Arc<crate::controllers::rollouts::RolloutController>,
    /// The remaining budgets for attempts.
    pub(crate) attempt_limits: Budgets,
    /// The recent request rate of each client.
    pub(crate) rate_limits: CallerRateLimits,
    /// Permits for blocking queries.
    pub(crate) blocking_queries: Semaphore,
    /// The open live streams.
    pub(crate) live_streams: CallerSlots,
    /// The policy checks in progress.
    pub(crate) lints: LintQueue,
    /// The identity providers of host groups and auth methods.
    pub(crate) providers: Arc<crate::auth::providers::Providers>,
    pub(crate) upstream_ca: Arc<crate::controllers::upstream_ca::UpstreamCa>,
    pub(crate) older_agents: crate::peering::offer::OlderAgents,
    pub(crate) peer_reports: Arc<crate::peering::report::PeerReports>,
    /// When each current problem began. Ephemeral.
    pub(crate) problems: ProblemTracker,
    /// The lifetime of agent and service certificates.
    pub(crate) leaf_ttl: Duration,
    /// The configuration in human-readable form.
    pub(crate) config_dump: String,
    /// The server's metrics.
    pub(crate) metrics: Metrics,
    /// The registry from which metrics are scraped.
    pub(crate) registry: Arc<Mutex<Registry>>,
    /// Cancelled to end streams and blocking queries.
    pub(crate) stop: CancellationToken,
}
