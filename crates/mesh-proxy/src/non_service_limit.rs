//! Limits the connections of local processes that belong to no service.
//!
//! Any user can connect to the loopback listeners. All such connections of a host share one pool
//! that is smaller than a listener's limit, so they can neither fill a listener nor use up the
//! agent's file descriptors.

use mesh_net::fair_pool::FairPool;

use crate::attest::Caller;
use crate::config::LocalCallers;
use crate::connection::cut::Cut;
use crate::connection::tracker::Registration;

/// The connections of callers that are no service, by user ID if that is known.
#[derive(Debug)]
pub(crate) struct NonServiceLimit {
    /// Those that only ever receive an error.
    refused: FairPool<Option<u32>>,
    /// Those that carry traffic as the node.
    carried: FairPool<Option<u32>>,
    local_callers: LocalCallers,
}

impl NonServiceLimit {
    /// Creates the limit for listeners that each take `connections_max` connections.
    pub(crate) fn new(local_callers: LocalCallers, connections_max: usize) -> Self {
        let pool = |max| FairPool::new("connections from local users that are no service", max);
        let (refused, carried) = (pool(connections_max / 8), pool(connections_max / 4 * 3));
        Self { refused, carried, local_callers }
    }

    /// Counts the connection of `registration`, unless `caller` is a service. At the limit, the
    /// user with the most connections loses its oldest one. Where connections carry traffic, that
    /// user's own burst is refused instead, because the oldest ones are its long-lived streams.
    pub(crate) fn count(&self, caller: &Caller, registration: &Registration) {
        self.count_as(self.local_callers, caller, registration);
    }

    /// Like `count`, for a connection to which `local_callers` applies in place of the host's
    /// setting.
    pub(crate) fn count_as(
        &self, local_callers: LocalCallers, caller: &Caller, registration: &Registration,
    ) {
        let user = match caller {
            Caller::Service(_) => return,
            Caller::Other { uid } => Some(*uid),
            Caller::Unknown { .. } => None,
        };
        let close = registration.close.clone();
        let on_evict = move || close.close(Cut::Evicted);
        let slot = match local_callers {
            LocalCallers::Deny => Some(self.refused.admit_with(user, on_evict)),
            LocalCallers::Node => self.carried.try_admit_with(user, on_evict),
        };
        match slot {
            Some(slot) => registration.hold(slot),
            None => registration.close.close(Cut::Evicted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::tracker::{AuthzCheck, ConnectionTracker};

    #[test]
    fn flooding_user_only_closes_its_own_connections() {
        let (limit, tracker) = (
            NonServiceLimit::new(LocalCallers::Deny, 32),
            ConnectionTracker::new(Default::default()),
        );
        let open = |caller: Caller| {
            let registration = tracker.register(AuthzCheck::Opening);
            limit.count(&caller, &registration);
            registration
        };
        let mut others: Vec<_> =
            (0..9).map(|_| open(Caller::Service("web".parse().unwrap()))).collect();
        others.push(open(Caller::Other { uid: 1 }));
        let flood: Vec<_> = (0..50).map(|_| open(Caller::Other { uid: 2 })).collect();
        assert!(others.iter().all(|one| !one.close.is_closed()));
        assert_eq!(flood.iter().filter(|one| !one.close.is_closed()).count(), 3);
        drop(flood);
        assert_eq!(limit.refused.held_by(&Some(2)), 0);
    }

    #[test]
    fn burst_does_not_close_the_open_streams_of_its_user() {
        let (limit, tracker) = (
            NonServiceLimit::new(LocalCallers::Node, 16),
            ConnectionTracker::new(Default::default()),
        );
        let open = |uid: u32| {
            let registration = tracker.register(AuthzCheck::Opening);
            limit.count(&Caller::Other { uid }, &registration);
            registration
        };
        let burst: Vec<_> = (0..50).map(|_| open(1)).collect();
        assert_eq!(burst.iter().position(|one| one.close.is_closed()), Some(12));
        assert!(burst.iter().skip(12).all(|one| one.close.is_closed()));
        assert!(!open(2).close.is_closed(), "another user still finds room");
    }
}
