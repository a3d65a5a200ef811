//! Public paths of earlier releases.
pub mod host { pub use crate::registry::*; pub use crate::admin::socket::{Answer, Request, SocketError, bind}; pub use crate::flows::plaintext::{PlainCall, PlainReport}; }
pub use mesh_proxy::attest as callers;
pub use mesh_proxy as proxy;
pub use crate::hot_restart as handover;
