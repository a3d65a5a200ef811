//! A strict HTTP/1.1 (RFC 9112) server and client, for local callers and applications.
//!
//! The head, response, chunk and body codecs are pure. `conn` wraps a transport with its read
//! buffer. `serve` runs one caller's connection, and `Client` pools connections to applications.
//! `upgrade` decides which connections may switch protocols, and `Raw` is one that has.

mod chunked;
mod client;
mod conn;
mod encode_response;
mod head;
mod linger;
mod parse_response;
mod raw;
mod server;
mod writer;

pub use client::{Client, SendError, Sent, connect};
pub use raw::Raw;
pub(crate) use server::FutureCacheSlot;
pub use server::{Config, FutureCache, Outcome, Served, serve};

pub use crate::message::upgrade::{Upgrade, offered_protocols, protocols};

/// The server adds this header to a request whose target is a URL with another scheme than `http`.
pub const OTHER_SCHEME: &str = "x-mesh-other-scheme";

#[cfg(test)]
mod tests;
