//! The upstream end of a TCP stream or of an upgraded HTTP connection.

use std::sync::Arc;

use mesh_core::flow::{self, Verdict};
use mesh_core::name::ServiceName;
use mesh_core::resource::Bandwidth;
use mesh_http::http1::Raw;
use mesh_link::LinkStream;
use mesh_telemetry::flow_table::Weight;
use tokio::time::Instant;

use super::Lasting;
use crate::connection::peer::Peer;
use crate::connection::tracker::Registered;
use crate::telemetry::metrics::OpenGuard;
use crate::upstream::external::Wire;
use crate::upstream::resilience::Place;

/// A connection of bytes that was allowed, with the application at its other end.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) app: Raw<Wire>,
    pub(crate) registered: Registered,
    pub(crate) began: Instant,
    pub(crate) rule: String,
    pub(crate) peer: Peer,
    pub(crate) dst: ServiceName,
    /// Counts its bytes.
    pub(crate) weight: Option<Arc<Weight>>,
    /// What its flow says, unless the request that it began with told that.
    pub(crate) passage: Option<(Verdict, flow::Wire)>,
    pub(crate) _open: OpenGuard,
}

/// The other end of a connection.
#[derive(Debug)]
pub(crate) enum Carried {
    /// An instance of this host.
    Here(Box<Taken>),
    /// An instance of another, through its agent.
    There(LinkStream),
}

/// What a caller's connection is for once it left HTTP.
#[derive(Debug)]
pub(crate) struct Switched {
    /// Its other end.
    pub(crate) carried: Carried,
    /// The service there.
    pub(crate) service: ServiceName,
    /// How long it may last.
    pub(crate) lasting: Lasting,
    /// What policy holds it to.
    pub(crate) bandwidth: Option<Bandwidth>,
    /// Its place among the connections that policy counts.
    pub(crate) place: Option<Place>,
}
