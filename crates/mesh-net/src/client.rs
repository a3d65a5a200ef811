//! The client for the servers' API, which agents, the CLI and third-party tools use.
//! [`Client::route`] calls any JSON route, and most routes also have a method of their own.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mesh_net::client::{ClientBuilder, ReadOptions, Trust};
//! use mesh_net::token::Secret;
//!
//! let client = ClientBuilder::new(["ctl-1:7300", "ctl-2:7300"])
//!     .trust(Trust::Pem(std::fs::read_to_string("ca.pem")?))
//!     .token(Secret::from_file("/root/.mesh/token".as_ref())?)
//!     .build()?;
//! for node in client.nodes(ReadOptions::default()).await?.value {
//!     println!("{}", node.name);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Any server can handle a request. The client sticks to one that responds, and fails over to the
//! next when it cannot connect. It retries only when that is safe: reads, writes that were never
//! sent, and writes that a server without a leader rejected. A write that timed out may or may not
//! have been applied, and is reported as `ClientError::Unknown`.

mod builder;
mod call;
mod duplex;
mod error;
mod failover;
mod forward;
mod request;
mod routes;
mod shared;
mod tap;
mod watch;

pub use builder::{ClientBuilder, Trust};
pub use call::RouteCall;
pub use duplex::{StreamReceiver, StreamSender};
pub use error::{ClientError, ErrorKind};
pub use forward::ForwardedResponse;
pub use request::{Client, Consistency, ReadOptions, Response, Wait};
pub use tap::{LiveStream, TapStream};
pub use watch::Watch;

#[doc(hidden)]
pub use crate::compat::client_aliases::*;
pub use crate::limits::client::{
    ADDRESSES_MAX, ANSWER_BYTES_MAX, CALL_TIMEOUT, CONNECT_TIMEOUT, SNAPSHOT_BYTES_MAX,
};

#[cfg(test)]
mod tests;
