//! Public paths of earlier releases. New code imports these items from where they are defined.

pub use mesh_http as edge;
pub use mesh_http::message;
pub use mesh_link as link;
pub use mesh_proxy as proxy;
pub use mesh_proxy::attest as callers;
pub use mesh_proxy::state::config_store as live;
pub use mesh_telemetry::access_log;

pub use crate::hot_restart as handover;

pub mod host {
    pub use crate::admin::socket::{Answer, Request, SocketError, bind};
    pub use crate::flows::plaintext::{PlainCall, PlainReport};
    pub use crate::registry::*;
}

pub mod traffic {
    pub use mesh_traffic::{
        balance, breaker, concurrency, idle_trim as rest, low_discrepancy as even, outlier,
        overload as shed, retry, retry_budget as budget, token_bucket as limit,
    };
}

/// Re-exported by `crate::control`.
pub(crate) mod control {
    pub use crate::backoff;
    pub use crate::control::subscriptions as wants;
}

/// Re-exported by `crate::health`.
pub(crate) mod health {
    pub use crate::registry::{EXEC_REFUSED, Exec};
}
