//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]

pub mod pack {
    pub use crate::msgpack::{
        DEPTH_MAX, MessagePack, PackError, from_slice, len, to_buffer, to_vec,
    };
}

pub mod recent {
    pub use crate::log_buffer::{access_log, log};
}

/// Re-exported by `crate::body`.
pub(crate) mod body_aliases {
    pub use crate::body::{TruncatedBody as BrokeOff, read_whole as whole};
}

/// Re-exported by `crate::client`.
pub(crate) mod client_aliases {
    pub use crate::client::{Response as Answer, TapStream as Tapped};
}

/// Re-exported by `crate::metrics`.
pub(crate) mod metrics_aliases {
    pub use crate::metrics::{MetricsEncodeError as PageError, MetricsResponse as Page};
}

/// Re-exported by `crate::notify`.
pub(crate) mod notify_aliases {
    pub use crate::notify::{is_enabled as is_heard, remove_fd as forget, store_fd as keep};
}

/// Re-exported by `crate::settings`.
pub(crate) mod settings_aliases {
    pub use crate::settings::{NamedTable as Named, SettingProblem as Wrong};
}
