//! `mesh/1`: the framed, multiplexed link between two agents. docs/internals/link-protocol.md
//! specifies it.
//!
//! A link runs over one TLS connection, which represents one source identity and one destination
//! service, so frames carry no identity. `Connection` implements the protocol without I/O. `client`
//! and `server` put it on a transport, with a `Driver` that the caller spawns and awaits.

mod body;
mod certificate;
mod connection;
mod control;
mod driver;
mod error;
mod frame;
mod half;
mod handle;
mod head;
mod limits;
mod output;
mod read_buffer;
mod round_trip;
mod settings;
mod stall;
mod stream;
mod tcp;
pub mod tls;

pub use body::{BodySink, LinkBody, SendBodyError};
pub use certificate::CertificateProof;
pub use connection::{Chunk, Connection, Load, Role};
pub use control::LinkControl;
pub use driver::{Config, Driver};
pub use error::{Code, LinkError};
pub use frame::{Decoder, Frame, HEADER};
pub use handle::{Incoming, LinkClient, LinkServer, Responder, ResponseFuture, client, server};
pub use head::{Open, RequestHead, ResponseHead, Target, TcpOpen};
pub use output::{Output, Slices};
pub use read_buffer::ReadAhead;
pub use settings::{Limits, Settings};
pub use stall::SendProgress;
pub use tcp::LinkStream;

/// The link's ALPN protocol name. A new major version gets a new name.
pub const ALPN: &[u8] = b"mesh/1";

#[cfg(test)]
mod tests;
