//! Specifies where a client sends a request, and which connections it may use.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::{HEAD_BYTES_MAX, Interim, NoInterim};

/// Requests share a connection only if their keys are equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PoolKey {
    pub address: SocketAddr,
    /// The identity of the caller.
    pub caller: Option<Arc<str>>,
    /// The client connection that owns the connection, after NTLM or Negotiate authentication.
    pub owner: Option<u128>,
}

/// Options for sending one request to an application.
pub struct Upstream<'a> {
    pub key: PoolKey,
    /// Whether the connection is closed after the response.
    pub single_use: bool,
    /// The maximum size of the response's header section.
    pub max_header_bytes: usize,
    /// Whether to record how an HTTP/1.1 application spells its field names.
    pub preserve_case: bool,
    pub interim: &'a dyn Interim,
}

impl Upstream<'_> {
    /// Returns default options for the application on `address`, with no particular caller.
    pub fn at(address: SocketAddr) -> Self {
        Self {
            key: PoolKey { address, caller: None, owner: None },
            single_use: false,
            max_header_bytes: HEAD_BYTES_MAX,
            preserve_case: false,
            interim: &NoInterim,
        }
    }
}
