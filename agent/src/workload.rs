//! A service's identity for use outside the mesh: its JWTs, and the SPIFFE Workload API.
//!
//! Nothing here is on the path of a proxied request. A caller that is not identified as a service gets
//! nothing, and no request waits for a server while a valid token exists.

mod api;
mod client;
mod messages;
mod server;
mod tokens;

pub(crate) use api::WorkloadApi;
pub(crate) use server::serve;
pub(crate) use tokens::TokenStore;
