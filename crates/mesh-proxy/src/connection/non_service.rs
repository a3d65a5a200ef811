//! Limits the connections of local processes that belong to no service.
//!
//! Any user can connect to the loopback listeners. All such connections of a host share one pool
//! that is smaller than a listener's limit, so they can neither fill a listener nor use up the
//! agent's file descriptors.

use mesh_net::fair_pool::FairPool;

use super::tracker::Registration;
use crate::attest::Caller;
use crate::config::LocalCallers;

/// The connections of callers that are no service, by user ID if that is known.
#[derive(Debug)]
pub(crate) struct NonServiceLimit(FairPool<Option<u32>>);

impl NonServiceLimit {
    /// Creates the limit for listeners that each take `connections_max` connections.
    pub(crate) fn new(local_callers: LocalCallers, connections_max: usize) -> Self {
        let max = match local_callers {
            // These connections only ever receive an error.
            LocalCallers::Deny => connections_max / 8,
            LocalCallers::Node => connections_max / 4 * 3,
        };
        Self(FairPool::new("connections from local users that are no service", max))
    }

    /// Counts the connection of `registration`, unless `caller` is a service. At the limit, the
    /// user with the most connections loses its oldest one.
    pub(crate) fn count(&self, caller: &Caller, registration: &Registration) {
        let user = match caller {
            Caller::Service(_) => return,
            Caller::Other { uid } => Some(*uid),
            Caller::Unknown { .. } => None,
        };
        let close = registration.close.clone();
        registration.hold(self.0.admit_with(user, move || close.close()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::tracker::{AuthzCheck, ConnectionTracker};

    #[test]
    fn flooding_user_only_closes_its_own_connections() {
        let (limit, tracker) =
            (NonServiceLimit::new(LocalCallers::Deny, 32), ConnectionTracker::new());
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
        assert_eq!(limit.0.held_by(&Some(2)), 0);
    }
}
