//! Wire types of the HTTPS API, version 1, and the table of its routes. JSON at the edge.

mod auth;
mod ca;
mod certificates;
mod diagnostics;
mod events;
mod flows;
mod nodes;
mod policy;
mod proxy;
mod routes;
mod server;
mod services;

pub use auth::*;
pub use ca::*;
pub use certificates::*;
pub use diagnostics::*;
pub use events::*;
pub use flows::*;
pub use nodes::*;
pub use policy::*;
pub use proxy::*;
pub use routes::*;
use serde::{Deserialize, Serialize};
pub use server::*;
pub use services::*;

use crate::revision::Revision;

/// Header of every answer: the revision of the state it was read from or written to.
pub const REVISION_HEADER: &str = "x-mesh-revision";
/// Header of every answer: whether the server knows a leader.
pub const LEADER_HEADER: &str = "x-mesh-known-leader";
/// Header of every answer: an id that stands in the server's log.
pub const REQUEST_ID_HEADER: &str = "x-mesh-request-id";

/// The body of every answer that is not 2xx.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApiError"))]
pub struct ApiError {
    /// Stable, such as `not_found`; docs/api.md lists them.
    pub code: String,
    /// For people: what was found, what was expected, what to do.
    pub message: String,
    /// What in the request is wrong, if one thing is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The same id stands in the server's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

/// The answer to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Written"))]
pub struct Written {
    /// The state from which the write can be read.
    pub revision: Revision,
}
