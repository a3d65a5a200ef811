//! The stored result of `mesh scale set` and `mesh scale pause`.

use serde::{Deserialize, Serialize};

use crate::time::UnixMillis;

/// An operator's suspension of a service's autoscaling.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScaleOverride {
    /// The number of instances to run, or `None` to keep the current ones.
    pub instances: Option<u32>,
    /// When autoscaling resumes by itself.
    pub until: Option<UnixMillis>,
}

impl ScaleOverride {
    /// Describes the override. The text is part of audit entries, so it must not change.
    pub fn describe(&self) -> String {
        let what = self.instances.map_or("paused".to_owned(), |count| format!("set to {count}"));
        let until = self.until.map_or("resumed".to_owned(), |until| until.to_string());
        format!("{what} until {until}")
    }
}
