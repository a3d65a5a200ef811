//! Agent behavior used only in some phases: timing changes, hosting many instances and not reading
//! the stream.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mesh_core::catalog::InstanceSpec;
use mesh_core::resource::{EndpointState, ResourceKey};
use mesh_core::stream::{Heartbeat1, Subscribe1, ToServer};
use mesh_net::client::{StreamReceiver, StreamSender};
use mesh_net::stream::encode;
use tokio::time::sleep;

use super::{Agent, FailureReason, Plan, send, spec};

/// A health change that an agent has not received yet.
#[derive(Clone, Debug)]
pub(in crate::long::scale) struct PendingChange {
    pub(in crate::long::scale) host: Plan,
    pub(in crate::long::scale) state: EndpointState,
    pub(in crate::long::scale) due: Instant,
}

impl Agent {
    /// The close reason of a stream that the test stopped reading.
    pub(in crate::long::scale) const STALLED: &str = "not read by the test";

    /// Returns how many endpoints of the first service of `host` this agent sees on that host in
    /// `state`.
    pub(in crate::long::scale) fn count_endpoints(
        &self, host: &Plan, state: EndpointState,
    ) -> usize {
        let now = self.live.load();
        let Some(of) = now.endpoints.get(&host.service) else { return 0 };
        of.endpoints.iter().filter(|one| one.node == host.node && one.state == state).count()
    }

    /// Returns whether every endpoint that the agent knows is healthy.
    pub(in crate::long::scale) fn finds_all_healthy(&self) -> bool {
        let now = self.live.load();
        let mut all = now.endpoints.values().flat_map(|of| &of.endpoints);
        all.all(|one| one.state == EndpointState::Healthy)
    }

    /// Registers `count` instances of the first service, all with the same health.
    ///
    /// # Errors
    /// Fails if the registration fails.
    pub(in crate::long::scale) async fn set_instance_count(
        &self, count: usize,
    ) -> Result<(), FailureReason> {
        self.instances.store(count, Ordering::Relaxed);
        self.try_register().await
    }

    /// Stops reading the stream and subscribes to `asks_for` repeatedly. `None` resumes reading.
    pub(in crate::long::scale) fn set_stalled(&self, asks_for: Option<ResourceKey>) {
        self.stalled.send_replace(asks_for);
    }

    /// Returns the instances of the first service.
    pub(super) fn first_specs(&self) -> impl Iterator<Item = InstanceSpec> {
        let count = self.instances.load(Ordering::Relaxed);
        (1..=count).map(move |number| spec(&self.plan, &self.plan.service, number))
    }

    /// Records the delays of the pending changes that have been applied.
    pub(super) fn time_awaited(&self) {
        let mut seen = self.seen();
        for change in std::mem::take(&mut seen.awaited) {
            if self.count_endpoints(&change.host, change.state) > 0 {
                seen.delays.push(change.due.elapsed());
            } else {
                seen.awaited.push(change);
            }
        }
    }

    /// Reads nothing while stalled, and then counts and discards the rest of the stream.
    pub(super) async fn stall(&self, sender: &StreamSender, receiver: &mut StreamReceiver) {
        let mut stalled = self.stalled.subscribe();
        let Some(key) = stalled.borrow_and_update().clone() else { return };
        // Both branches are cancel safe.
        tokio::select! {
            _ = stalled.changed() => {}
            _ = self.resubscribe_forever(sender, &key) => {}
        }
        let mut bytes = 0;
        while let Ok(Some(message)) = receiver.recv().await {
            bytes += encode(&message).map_or(0, |frame| frame.len());
        }
        self.seen().unread = Some(bytes);
    }

    /// Subscribes repeatedly, so that the full resource is resent each time. The server notices
    /// nothing until the HTTP/2 window is full, which would take minutes with changes alone.
    async fn resubscribe_forever(&self, sender: &StreamSender, key: &ResourceKey) -> Infallible {
        loop {
            let again = Subscribe1 { add: vec![key.clone()], remove: Vec::new() };
            let beat = Heartbeat1 { applied: self.live.load().revision, ..Heartbeat1::default() };
            for message in [ToServer::Subscribe(again), ToServer::Heartbeat(beat)] {
                // Sending fails once the server has closed the stream.
                drop(send(sender, message).await);
            }
            sleep(ASK_EVERY).await;
        }
    }
}

const ASK_EVERY: Duration = Duration::from_millis(10);
