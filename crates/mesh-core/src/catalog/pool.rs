//! How pools appear in the catalog.
//!
//! A pool is registered as an instance without a port. Each of its slots is an ordinary instance,
//! which is registered only while it runs. Reserved meta keys mark both.

use super::{DRAINED, InstanceSpec};

/// The meta key that holds the pool's name, on the pool and on its slots.
pub const POOL_KEY: &str = "mesh-pool";
/// The meta key that a pool has while a request may start its first instance.
pub const WAKE_KEY: &str = "mesh-wake";
/// The drain reason of a slot that the autoscaler is stopping.
pub const SCALING_DOWN: &str = "scaling down";

impl InstanceSpec {
    /// Returns whether this registration stands for a pool.
    pub fn is_pool(&self) -> bool {
        self.is_client_only() && self.meta.contains_key(POOL_KEY)
    }

    /// Returns whether this is a pool that starts an instance when a request arrives.
    pub fn wakes_on_request(&self) -> bool {
        self.is_pool() && self.meta.contains_key(WAKE_KEY)
    }

    /// Returns whether this is a slot that the autoscaler is stopping.
    pub fn is_scaling_down(&self) -> bool {
        self.meta.contains_key(POOL_KEY)
            && self.checks.get(DRAINED).is_some_and(|check| check.output == SCALING_DOWN)
    }
}
