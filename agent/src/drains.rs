//! Lets a host find out when all of its callers know which instances are out of service.

use std::sync::Arc;

use mesh_core::name::InstanceId;
use mesh_core::stream::{Drain1, Drained1};
use tokio::sync::watch;

use crate::registry::Host;

/// Tracks drain confirmation requests and the servers' responses. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct DrainTracker {
    /// The sequence number of the latest request.
    requested: watch::Sender<u64>,
    /// The latest response, which also covers all earlier requests.
    latest_response: watch::Sender<Drained1>,
}

impl Default for DrainTracker {
    fn default() -> Self {
        let none = Drained1 { number: 0, known: false };
        Self { requested: watch::Sender::new(0), latest_response: watch::Sender::new(none) }
    }
}

impl DrainTracker {
    /// Returns whether all callers know that the instances currently out of service accept no new
    /// requests. Waits for a server's response, so the caller must apply a timeout. Cancel safe.
    pub(crate) async fn wait_for_confirmation(&self) -> bool {
        let mut latest_response = self.latest_response.subscribe();
        let mut number = 0;
        self.requested.send_modify(|requested| {
            *requested += 1;
            number = *requested;
        });
        let response = latest_response.wait_for(|response| response.number >= number).await;
        // The channel lives as long as `self`.
        response.is_ok_and(|response| response.known)
    }

    /// Returns a receiver that is notified of new requests.
    pub(super) fn watch_requests(&self) -> watch::Receiver<u64> {
        self.requested.subscribe()
    }

    /// Returns the request to send to a server, or `None` if all requests have a response.
    pub(super) fn pending_request(&self, host: &Host) -> Option<Drain1> {
        let number = *self.requested.borrow();
        if number <= self.latest_response.borrow().number {
            return None;
        }
        let out = host.instances.iter().filter(|(_, declared)| !declared.out.is_none());
        let instances: Vec<InstanceId> = out.map(|(id, _): (_, &Arc<_>)| id.clone()).collect();
        Some(Drain1 { number, instances })
    }

    /// Records a server's response. A stale response is ignored.
    pub(super) fn record_response(&self, response: Drained1) {
        self.latest_response.send_if_modified(|current| {
            let newer = response.number > current.number;
            if newer {
                *current = response;
            }
            newer
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::registry::tests::host;

    #[tokio::test]
    async fn response_covers_earlier_requests() {
        let drains = DrainTracker::default();
        let mut state = host(
            "[instance.a]\nservice = \"a\"\nport = 1\n[instance.b]\nservice = \"b\"\nport = 2\n",
        );
        assert_eq!(drains.pending_request(&state), None, "no request is pending");
        let out = Arc::make_mut(state.instances.get_mut("a").unwrap());
        out.out.drained = Some(String::new());
        let answering = async {
            drains.watch_requests().wait_for(|requested| *requested == 2).await.unwrap();
            let question = drains.pending_request(&state).unwrap();
            assert_eq!(question, Drain1 { number: 2, instances: vec!["a".parse().unwrap()] });
            drains.record_response(Drained1 { number: 2, known: true });
            drains.record_response(Drained1 { number: 1, known: false });
            assert_eq!(drains.pending_request(&state), None, "all requests have a response");
        };
        let (first, second, ()) =
            tokio::join!(drains.wait_for_confirmation(), drains.wait_for_confirmation(), answering);
        assert!(first && second);
    }
}
