//! The web server of the dashboard, which `mesh ui` and the `[ui]` listener of `meshd` share.
//!
//! A request passes through these modules in order: `listen` accepts the connection, `guard` checks
//! `Host` and `Origin`, and `handler` responds with one of the `assets`, starts or ends a
//! `session`, or passes an API request that is on the `allowlist` to an [`ApiBackend`].
//!
//! Invariants:
//!
//! - The API authenticates and authorizes every request itself. A session only carries a credential
//!   to it, so a session ends with its token and never exceeds its role.
//! - No response contains an API token, and no session reaches a route that issues credentials.
//! - The session secret travels in a header. Cookies are not used, because browsers send them to
//!   every port of a host.

mod allowlist;
mod assets;
mod backend;
mod guard;
mod handler;
mod links;
mod listen;
mod local;
mod rejection;
mod session;
mod shared;

pub use axum::body::Body;
pub use backend::{ApiBackend, ApiCall, DashboardCall};
pub use local::LocalDashboard;
pub use rejection::error_response;
pub(crate) use shared::SharedDashboard;

/// The request header that carries the session secret.
pub const SESSION_HEADER: &str = "x-mesh-session";
