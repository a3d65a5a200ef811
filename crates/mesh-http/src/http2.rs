//! HTTP/2 (RFC 9113) with local callers and applications: a strict server and a strict client.
//!
//! [`frame`], [`hpack`], [`head`] and [`budget`] are pure; [`conn`] holds all that is known of a
//! connection, [`pump`] moves its bytes; [`serve`] runs one connection of a caller in one task,
//! however many requests are on it.

mod body;
mod client;
mod conn;
mod driver;
mod error;
mod flood_guard;
mod frame;
mod handlers;
mod head;
mod hpack;
mod output;
mod server;
mod stream;
mod timeouts;

pub use client::{Client, Connecting};
pub use server::serve;

pub use crate::http1::{Config, Served};

#[cfg(test)]
mod tests;
