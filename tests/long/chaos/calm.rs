//! A busy mesh without faults, in which `mesh status` must never find a problem.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::Chaos;

/// How many operators ask at once.
const CALLERS: usize = 3;

impl Chaos {
    /// Calls `mesh status` this many times, through each server in turn.
    pub(super) fn raises_no_alarm(&mut self, calls: usize) {
        if calls == 0 {
            return;
        }
        let (next, alarms) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
        let first = self.world.mesh.operator();
        let ask = || {
            while let call = next.fetch_add(1, Ordering::Relaxed)
                && call < calls
            {
                let mut operator = first.clone();
                operator.servers.rotate_left(call % first.servers.len());
                let ran = operator.cli(&["status"]);
                if ran.code != Some(0) {
                    let found = ran.stdout.rsplit("\n\n").next().unwrap_or_default();
                    let alarm = format!("call {call} of mesh status: {found}{}", ran.stderr);
                    alarms.lock().expect("the alarms").push(alarm);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..CALLERS {
                scope.spawn(ask);
            }
        });
        let alarms = alarms.into_inner().expect("the alarms");
        self.world
            .say(&format!("{} of {calls} calls of mesh status found a problem", alarms.len()));
        self.failures.extend(alarms.into_iter().take(20));
    }
}
