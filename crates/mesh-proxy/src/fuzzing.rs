//! Entry points for `tests/fuzz` into private parsers.

pub use crate::gateway::compression::accepts_gzip;
pub use crate::gateway::proxy_protocol::{ProxyHeader, parse_proxy_header};
pub use crate::http::normalize::{Admitted, fuzz_admit};
pub use crate::listener::mtls::client_hello::{Hello, fuzz_client_hello};
pub use crate::outbound::route_actions::fuzz_change;
