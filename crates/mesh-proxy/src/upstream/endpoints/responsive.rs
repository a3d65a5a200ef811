//! Remembers which hosts still respond although their lease has expired.
//!
//! All workers share this. Attempts from during an outage still fail after its end, and one worker
//! must not avoid a host that another is using.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_core::name::NodeName;
use mesh_sys::sync::Unpoisoned;

/// How long a response outweighs failed attempts.
const RESPONSIVE_FOR: Duration = Duration::from_secs(6);

/// The time of each such host's latest response.
#[derive(Debug, Default)]
pub(crate) struct ResponsiveHosts(Mutex<BTreeMap<NodeName, Instant>>);

impl ResponsiveHosts {
    pub(crate) fn record(&self, node: &NodeName, now: Instant) {
        let mut hosts = self.0.lock().unpoisoned();
        if let Some(latest) = hosts.get_mut(node) {
            *latest = now;
            return;
        }
        hosts.retain(|_, latest| now.duration_since(*latest) < RESPONSIVE_FOR);
        hosts.insert(node.clone(), now);
    }

    pub(super) fn contains(&self, node: &NodeName, now: Instant) -> bool {
        let hosts = self.0.lock().unpoisoned();
        hosts.get(node).is_some_and(|latest| now.duration_since(*latest) < RESPONSIVE_FOR)
    }
}
