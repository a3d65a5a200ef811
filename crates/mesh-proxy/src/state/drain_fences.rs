//! Closes a drained instance once its callers know of the drain, so that it is safe to stop.
//!
//! A request is registered before it looks at the fence, and a drain counts the registered requests
//! after the fence has closed. Every request is therefore either counted or turned away. One that is
//! turned away has not reached the application, so its caller's agent tries another endpoint.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_core::name::InstanceId;
use mesh_sys::sync::Unpoisoned;

/// How long requests that were on their way are still served. It allows for a TLS handshake and a
/// retransmission.
pub const DRAIN_GRACE: Duration = Duration::from_millis(500);

/// When each drained instance closes. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub struct DrainFences(Mutex<BTreeMap<InstanceId, Instant>>);

impl DrainFences {
    /// Closes `instance` [`DRAIN_GRACE`] after the first call, until it is no longer drained.
    pub fn close_soon(&self, instance: &InstanceId) {
        self.lock().entry(instance.clone()).or_insert_with(|| Instant::now() + DRAIN_GRACE);
    }

    pub(crate) fn is_closed(&self, instance: &InstanceId) -> bool {
        self.lock().get(instance).is_some_and(|at| Instant::now() >= *at)
    }

    pub(super) fn retain(&self, is_drained: impl Fn(&InstanceId) -> bool) {
        self.lock().retain(|instance, _| is_drained(instance));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Instant>> {
        self.0.lock().unpoisoned()
    }
}
