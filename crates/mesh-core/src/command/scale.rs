//! The commands of the autoscaler and of `mesh scale`.

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::time::UnixMillis;
use crate::trust::{self, Permission, Principal};

/// A change to the scaling of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ScaleChange1 {
    /// Suspends autoscaling.
    Override {
        /// The number of instances to run, or `None` to keep the current ones.
        instances: Option<u32>,
        /// When autoscaling resumes by itself.
        until: Option<UnixMillis>,
    },
    /// Ends an override.
    Resume,
    /// Adds what the autoscaler did to the audit log. Agents hold the counts themselves.
    Record(String),
}

impl ScaleChange1 {
    /// The audit log action of `Record`.
    pub const RECORD_ACTION: &str = "scale";

    pub(super) fn is_permitted(&self, principal: &Principal, service: &ServiceName) -> bool {
        match self {
            Self::Override { .. } | Self::Resume => {
                trust::permits(principal, Permission::WritePolicy)
                    && trust::may_write(principal, service)
            }
            Self::Record(_) => matches!(principal, Principal::Server(_)),
        }
    }
}
