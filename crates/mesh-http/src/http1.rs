//! HTTP/1.1 (RFC 9112) with local callers and applications: a strict server and a strict client.
//!
//! [`head`], [`answer`], [`chunked`] and [`writer`] are pure; [`conn`] holds a transport with what
//! was read and not yet taken; [`serve`] runs one connection of a caller, [`Client`] keeps the
//! connections to applications. [`upgrade`] says which of them may leave HTTP, [`Raw`] is one that did.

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
pub(crate) use server::Kept;
pub use server::{Config, Outcome, Places, Served, serve};

pub use crate::message::upgrade::{Upgrade, offered_protocols, protocols};

#[cfg(test)]
mod tests;
