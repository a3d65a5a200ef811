//! Entry points for `tests/fuzz` into private parsers.

pub use crate::http::normalize::{Admitted, fuzz_admit};
pub use crate::listener::mtls::client_hello::{Hello, fuzz_client_hello};
pub use crate::outbound::route_actions::fuzz_change;
