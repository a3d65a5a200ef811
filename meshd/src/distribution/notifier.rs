//! A single task that watches the state on behalf of all streams and wakes those that a change
//! affects.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::compile::{self, Touched};
use mesh_core::state::MeshState;
use mesh_net::tasks::Stop;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Distributor;

/// How many agents get such a notification per interval: 500 per second.
const REMINDED_MAX: usize = 25;
const REMIND_EVERY: Duration = Duration::from_millis(50);

/// Runs until `stop`.
pub(crate) async fn run(distributor: Arc<Distributor>, mut stop: Stop) -> Result<(), Infallible> {
    let mut changed = distributor.node.changed();
    let mut previous = Arc::new(MeshState::default());
    let mut ticks = interval(REMIND_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    changed.mark_changed();
    loop {
        // All branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = ticks.tick() => distributor.subscribers.remind(REMINDED_MAX, Instant::now()),
            changed = changed.changed() => match changed {
                Ok(()) => previous = notify_subscribers(&distributor, &previous),
                Err(_) => return Ok(()),
            },
        }
    }
}

/// Notifies subscribers of the changes since `previous`, and returns the state that they were notified
/// of.
fn notify_subscribers(distributor: &Distributor, previous: &MeshState) -> Arc<MeshState> {
    let state = distributor.node.state();
    // Record the state even if there are no streams, because that evicts the old ones.
    distributor.history.record(&state);
    // Skip the comparison if there are no streams. `Touched::All` wakes any stream that has just
    // connected.
    let touched = if distributor.subscribers.is_empty() {
        Touched::All
    } else {
        affected_resources(previous, &state)
    };
    distributor.subscribers.announce(state.revision, &touched);
    state
}

/// Returns the resources that changed. A change to the server list affects every agent.
fn affected_resources(before: &MeshState, after: &MeshState) -> Touched {
    if before.servers == after.servers { compile::touched(before, after) } else { Touched::All }
}
