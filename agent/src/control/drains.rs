//! Lets a host find out when all of its callers know which instances are out of service.

use std::sync::Arc;

use mesh_core::name::InstanceId;
use mesh_core::stream::{Drain1, Drained1};
use tokio::sync::watch;

use crate::registry::HostState;

/// Tracks drain confirmation requests and the servers' responses. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct DrainTracker {
    /// The sequence number of the latest request.
    asked: watch::Sender<u64>,
    /// The latest response, which also covers all earlier requests.
    answered: watch::Sender<Drained1>,
}

impl Default for DrainTracker {
    fn default() -> Self {
        let none = Drained1 { number: 0, known: false };
        Self { asked: watch::Sender::new(0), answered: watch::Sender::new(none) }
    }
}

impl DrainTracker {
    /// Returns whether all callers know that the instances currently out of service accept no new
    /// requests. Waits for a server's response, so the caller must apply a timeout. Cancel safe.
    pub(crate) async fn wait_for_confirmation(&self) -> bool {
        let mut answered = self.answered.subscribe();
        let mut number = 0;
        self.asked.send_modify(|asked| {
            *asked += 1;
            number = *asked;
        });
        let answer = answered.wait_for(|answer| answer.number >= number).await;
        // The channel lives as long as `self`.
        answer.is_ok_and(|answer| answer.known)
    }

    /// Returns a receiver that is notified of new requests.
    pub(super) fn watch_requests(&self) -> watch::Receiver<u64> {
        self.asked.subscribe()
    }

    /// Returns the request to send to a server, or `None` if all requests have a response.
    pub(super) fn pending_request(&self, host: &HostState) -> Option<Drain1> {
        let number = *self.asked.borrow();
        if number <= self.answered.borrow().number {
            return None;
        }
        let out = host.instances.iter().filter(|(_, declared)| !declared.out.is_none());
        let instances: Vec<InstanceId> = out.map(|(id, _): (_, &Arc<_>)| id.clone()).collect();
        Some(Drain1 { number, instances })
    }

    /// Records a server's response. A stale response is ignored.
    pub(super) fn record_response(&self, answer: Drained1) {
        self.answered.send_if_modified(|held| {
            let newer = answer.number > held.number;
            if newer {
                *held = answer;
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
            drains.watch_requests().wait_for(|asked| *asked == 2).await.unwrap();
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
