//! Released paths of public items that have moved.

pub use mesh_raft as raft;

pub use crate::auth::tokens;
pub use crate::bootstrap::{init, join, recover, rescue, restore};
