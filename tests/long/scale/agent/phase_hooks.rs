//! What an agent does for some phases only: it times changes, hosts a crowd, or stops reading.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mesh_core::catalog::InstanceSpec;
use mesh_core::resource::{EndpointState, ResourceKey};
use mesh_core::stream::{Heartbeat1, Subscribe1, ToServer};
use mesh_net::client::{StreamReceiver, StreamSender};
use mesh_net::stream::encode;
use tokio::time::sleep;

use super::{Agent, Plan, Why, send, spec};

/// A change of health that an agent is yet to hear of.
#[derive(Clone, Debug)]
pub(in crate::long::scale) struct Awaited {
    pub(in crate::long::scale) host: Plan,
    pub(in crate::long::scale) state: EndpointState,
    pub(in crate::long::scale) due: Instant,
}

impl Agent {
    /// Why a stream ended that was not read.
    pub(in crate::long::scale) const STALLED: &str = "not read by the test";

    /// How many instances of the first service of `host` it takes to be there, and in `state`.
    pub(in crate::long::scale) fn holds(&self, host: &Plan, state: EndpointState) -> usize {
        let now = self.live.load();
        let Some(of) = now.endpoints.get(&host.service) else { return 0 };
        of.endpoints.iter().filter(|one| one.node == host.node && one.state == state).count()
    }

    /// Whether every endpoint that it knows is healthy.
    pub(in crate::long::scale) fn finds_all_healthy(&self) -> bool {
        let now = self.live.load();
        let mut all = now.endpoints.values().flat_map(|of| &of.endpoints);
        all.all(|one| one.state == EndpointState::Healthy)
    }

    /// Hosts `count` instances of its first service from now on, which share their health.
    ///
    /// # Errors
    /// Why they are not registered.
    pub(in crate::long::scale) async fn host(&self, count: usize) -> Result<(), Why> {
        self.instances.store(count, Ordering::Relaxed);
        self.try_register().await
    }

    /// Stops reading its stream and asks for a resource over and over; with `None`, reads on.
    pub(in crate::long::scale) fn set_stalled(&self, asks_for: Option<ResourceKey>) {
        self.stalled.send_replace(asks_for);
    }

    /// The instances of its first service.
    pub(super) fn first_specs(&self) -> impl Iterator<Item = InstanceSpec> {
        let count = self.instances.load(Ordering::Relaxed);
        (1..=count).map(move |number| spec(&self.plan, &self.plan.service, number))
    }

    /// Notes how long those awaited changes took that are in force now.
    pub(super) fn time_awaited(&self) {
        let mut seen = self.seen();
        for change in std::mem::take(&mut seen.awaited) {
            if self.holds(&change.host, change.state) > 0 {
                seen.delays.push(change.due.elapsed());
            } else {
                seen.awaited.push(change);
            }
        }
    }

    /// Reads nothing while it is stalled; then counts, and drops, all up to the stream's end.
    pub(super) async fn stall(&self, sender: &StreamSender, receiver: &mut StreamReceiver) {
        let mut stalled = self.stalled.subscribe();
        let Some(key) = stalled.borrow_and_update().clone() else { return };
        // Cancel safe, both.
        tokio::select! {
            _ = stalled.changed() => {}
            _ = self.keep_asking(sender, &key) => {}
        }
        let mut bytes = 0;
        while let Ok(Some(message)) = receiver.recv().await {
            bytes += encode(&message).map_or(0, |frame| frame.len());
        }
        self.seen().unread = Some(bytes);
    }

    /// A server notices nothing until the window of HTTP/2 is full, which changes alone take
    /// minutes for. Each subscription has the resource sent whole again.
    async fn keep_asking(&self, sender: &StreamSender, key: &ResourceKey) -> Infallible {
        loop {
            let again = Subscribe1 { add: vec![key.clone()], remove: Vec::new() };
            let beat = Heartbeat1 { applied: self.live.load().revision, ..Heartbeat1::default() };
            for message in [ToServer::Subscribe(again), ToServer::Heartbeat(beat)] {
                // A server that has given up takes no more.
                drop(send(sender, message).await);
            }
            sleep(ASK_EVERY).await;
        }
    }
}

const ASK_EVERY: Duration = Duration::from_millis(10);
