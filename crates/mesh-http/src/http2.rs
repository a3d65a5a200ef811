//! A strict HTTP/2 (RFC 9113) server and client, for local callers and applications.
//!
//! `frame`, `hpack`, `head` and `flood_guard` are pure. `conn` holds a connection's state and
//! `driver` performs its I/O. `serve` runs one caller's connection in a single task, regardless of
//! the number of requests.

mod body;
mod client;
mod conn;
mod driver;
mod error;
mod flood_guard;
mod frame;
mod head;
mod hpack;
mod opening;
mod output;
mod server;
mod stream;
mod timeouts;

pub use client::{Client, Connecting};
pub use opening::first_authority;
pub use server::serve;

pub use crate::http1::{Config, Served};

#[cfg(test)]
mod tests;
