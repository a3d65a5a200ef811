//! How pools appear in the catalog.
//!
//! A pool is registered as an instance without a port. Each of its slots is an ordinary instance,
//! which is registered only while it runs. Reserved meta keys mark both, and only this module reads
//! them. Users may give an instance of their own the same key, so the key alone marks nothing.

use super::{DRAINED, InstanceSpec};
use crate::name::InstanceId;
use crate::tomltext::Meta;

/// The meta key that holds the pool's name, on the pool and on its slots.
pub const POOL_KEY: &str = "mesh-pool";
/// The meta key that a pool has while a request may start its first instance.
pub const WAKE_KEY: &str = "mesh-wake";
/// The drain reason of a slot that the autoscaler is stopping.
pub const SCALING_DOWN: &str = "scaling down";
/// The same for a container that is being stopped.
pub const CONTAINER_STOPPING: &str = "its container is stopping";

/// Returns the name of the pool that the instance `id` stands for, or is the slot at `port` of.
pub(crate) fn pool_name<'a>(id: &InstanceId, port: u16, meta: &'a Meta) -> Option<&'a str> {
    let pool = meta.get(POOL_KEY)?;
    (port == 0 || id.as_str() == format!("{pool}-{port}")).then_some(pool)
}

impl InstanceSpec {
    /// Returns the name of the pool that this registration stands for, or is a slot of.
    pub fn pool_name(&self) -> Option<&str> {
        pool_name(&self.id, self.port, &self.meta)
    }

    /// Returns whether this registration stands for a pool.
    pub fn is_pool(&self) -> bool {
        self.is_client_only() && self.pool_name().is_some()
    }

    /// Returns whether this is a pool that starts an instance when a request arrives.
    pub fn wakes_on_request(&self) -> bool {
        self.is_pool() && self.meta.contains_key(WAKE_KEY)
    }

    /// Returns whether it is drained as a matter of course, and about to be removed.
    pub fn is_leaving(&self) -> bool {
        self.is_scaling_down()
            || self.checks.get(DRAINED).is_some_and(|check| check.output == CONTAINER_STOPPING)
    }

    /// Returns whether this is a slot that the autoscaler is stopping.
    pub fn is_scaling_down(&self) -> bool {
        self.pool_name().is_some()
            && self.checks.get(DRAINED).is_some_and(|check| check.output == SCALING_DOWN)
    }
}
