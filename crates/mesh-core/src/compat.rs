//! Public paths of earlier releases. New code imports these items from where they are defined.

pub use crate::{query as ask, quota as share};

/// Re-exported by `crate::rotation`.
pub(crate) mod rotation {
    pub use crate::rotation_plan::{Lives, Next, Rules, Waiting, Why, due, next, waiting};
}
