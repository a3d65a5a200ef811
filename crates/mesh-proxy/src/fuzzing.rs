//! Entry points for `tests/fuzz` into private parsers.

pub use crate::http::normalize::fuzz_admit;
pub use crate::listener::mtls::client_hello::fuzz_client_hello;
pub use crate::outbound::route_actions::fuzz_change;

/// A request that was admitted.
#[derive(Debug)]
pub struct Admitted {
    /// What is matched, decided on, logged and forwarded.
    pub path: String,
    /// The same with its query.
    pub path_and_query: String,
    /// What is routed by.
    pub host: String,
    /// What is forwarded as Host.
    pub authority: String,
}

/// A ClientHello that was read.
#[derive(Debug, PartialEq, Eq)]
pub struct Hello {
    /// The service asked for.
    pub name: Option<String>,
    /// The protocols offered.
    pub protocols: Option<Vec<Vec<u8>>>,
    /// How many bytes were given until it was whole.
    pub taken: usize,
}
