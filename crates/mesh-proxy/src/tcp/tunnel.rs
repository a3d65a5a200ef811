//! The upstream end of a TCP stream or of an upgraded HTTP connection.

use std::sync::Arc;

use mesh_core::flow::{self, Verdict};
use mesh_core::name::ServiceName;
use mesh_core::resource::Bandwidth;
use mesh_http::http1::Raw;
use mesh_link::LinkStream;
use mesh_telemetry::flow_table::FlowCounters;
use tokio::time::Instant;

use super::StreamTimeouts;
use crate::connection::peer::Peer;
use crate::connection::tracker::Registration;
use crate::exchanges::TurnTimer;
use crate::state::meters::MeteredRequest;
use crate::telemetry::metrics::OpenGuard;
use crate::upstream::external::AppConnection;
use crate::upstream::resilience::Permit;

/// An authorized byte stream that is connected to the application.
#[derive(Debug)]
pub(crate) struct AppStream {
    pub(crate) app: Raw<AppConnection>,
    pub(crate) registration: Registration,
    pub(crate) started_at: Instant,
    pub(crate) rule: String,
    pub(crate) peer: Peer,
    pub(crate) dst: ServiceName,
    /// Counts the stream's bytes.
    pub(crate) flow_counters: Option<Arc<FlowCounters>>,
    /// The flow's verdict and transport, unless the upgrade request already reported them.
    pub(crate) verdict_and_wire: Option<(Verdict, flow::Wire)>,
    pub(crate) usage: Option<Arc<MeteredRequest>>,
    pub(crate) _open: OpenGuard,
}

/// The upstream end of a byte stream.
#[derive(Debug)]
pub(crate) enum UpstreamStream {
    /// An instance on this host.
    Local(Box<AppStream>),
    /// An instance on another host, reached through its agent.
    Remote(LinkStream),
}

/// The upstream side of a connection that has been upgraded from HTTP.
#[derive(Debug)]
pub(crate) struct UpgradedStream {
    /// The upstream end.
    pub(crate) stream: UpstreamStream,
    /// The destination service.
    pub(crate) service: ServiceName,
    /// The idle timeout and maximum duration.
    pub(crate) timeouts: StreamTimeouts,
    /// The injected bandwidth limit.
    pub(crate) bandwidth: Option<Bandwidth>,
    /// The concurrency permit.
    pub(crate) permit: Option<Permit>,
    /// Times the turns of a tunnel.
    pub(crate) turns: Option<Box<TurnTimer>>,
}
