//! Entry points for `tests/fuzz` into private parsers.

pub use crate::http::normalize::fuzz_admit;
pub use crate::listener::mtls::client_hello::fuzz_client_hello;
pub use crate::outbound::route_actions::fuzz_change;

/// A request that passed normalization.
#[derive(Debug)]
pub struct Admitted {
    /// The path that is matched, authorized, logged and forwarded.
    pub path: String,
    /// The path with its query.
    pub path_and_query: String,
    /// The host used for routing.
    pub host: String,
    /// The value forwarded as Host.
    pub authority: String,
}

/// A parsed ClientHello.
#[derive(Debug, PartialEq, Eq)]
pub struct Hello {
    /// The requested service.
    pub name: Option<String>,
    /// The protocols offered.
    pub protocols: Option<Vec<Vec<u8>>>,
    /// The number of bytes consumed until the ClientHello was complete.
    pub consumed: usize,
}
