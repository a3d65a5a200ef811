//! JSON wire types of the HTTPS API, version 1.

mod auth;
mod ca;
mod certificates;
mod conditions;
mod diagnostics;
mod events;
mod extended;
mod flows;
mod groups;
mod incidents;
mod jwts;
mod kek;
mod keys;
mod kv;
mod live;
mod node_catalog;
mod nodes;
mod peers;
mod plan;
mod policy;
mod proxy;
mod rollouts;
mod rules;
mod scale;
mod secrets;
mod series;
mod server;
mod services;
mod sites;
mod sources;
mod sso;
mod upstream_ca;
mod usage;
mod wording;

pub use auth::*;
pub use ca::*;
pub use certificates::*;
pub use conditions::*;
pub use diagnostics::*;
pub use events::*;
pub use extended::*;
pub use flows::*;
pub use groups::*;
pub use incidents::*;
pub use jwts::*;
pub use kek::*;
pub use keys::*;
pub use kv::*;
pub use live::*;
pub use node_catalog::*;
pub use nodes::*;
pub use peers::{
    AcceptPeerRequest, AddPeerRequest, AddPeerResponse, ImportInfo, MovePeerRequest,
    PeerFetchRequest, PeerFetchResponse, PeerInfo, PeerReport,
};
pub use plan::*;
pub use policy::*;
pub use proxy::*;
pub use rollouts::*;
pub use rules::*;
pub use scale::*;
pub use secrets::*;
use serde::{Deserialize, Serialize};
pub use series::*;
pub use server::*;
pub use services::*;
pub use sites::*;
pub use sources::*;
pub use sso::*;
pub use upstream_ca::*;
pub use usage::*;

#[doc(hidden)]
pub use crate::compat::api_aliases::*;
use crate::revision::Revision;

/// Response header with the revision of the state that the request read or wrote.
pub const REVISION_HEADER: &str = "x-mesh-revision";
/// Response header that reports whether the server knows a leader.
pub const LEADER_HEADER: &str = "x-mesh-known-leader";
/// Response header with the request ID, which also appears in the server's log.
pub const REQUEST_ID_HEADER: &str = "x-mesh-request-id";
/// Part of every apply warning about a route whose target cannot receive requests.
pub const EMPTY_TARGET_WARNING: &str = "has no usable instance";

/// The body of every non-2xx response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApiError"))]
pub struct ApiError {
    /// A stable error code, such as `not_found`. docs/reference/error-codes.md lists them.
    pub code: String,
    /// A human-readable message with the problem and how to fix it.
    pub message: String,
    /// The request field at fault, if there is exactly one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The request ID, which also appears in the server's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

/// The response to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Written"))]
pub struct WriteResponse {
    /// The revision at which the write is visible.
    pub revision: Revision,
}
