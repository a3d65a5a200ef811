//! Limits how many requests of one kind are in progress, per caller and in total.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use mesh_sys::sync::Unpoisoned;

use super::caller_key::CallerKey;

/// The requests in progress, by caller. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct CallerSlots(Arc<Mutex<BTreeMap<CallerKey, usize>>>);

/// One request in progress. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct CallerSlot {
    counts: Arc<Mutex<BTreeMap<CallerKey, usize>>>,
    caller: CallerKey,
}

impl CallerSlots {
    /// Takes a slot, unless `caller` already has `each_max` or all callers have `total_max`.
    pub(super) fn acquire(
        &self, caller: CallerKey, each_max: usize, total_max: usize,
    ) -> Option<CallerSlot> {
        let mut counts = self.0.lock().unpoisoned();
        let own = counts.get(&caller).copied().unwrap_or(0);
        if own >= each_max || counts.values().sum::<usize>() >= total_max {
            return None;
        }
        counts.insert(caller.clone(), own + 1);
        Some(CallerSlot { counts: Arc::clone(&self.0), caller })
    }
}

impl Drop for CallerSlot {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unpoisoned();
        if let Some(own @ 2..) = counts.remove(&self.caller) {
            counts.insert(self.caller.clone(), own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_per_caller_and_in_total() {
        let slots = CallerSlots::default();
        let acquire = |name: &str| slots.acquire(CallerKey::Principal(name.to_owned()), 2, 3);
        let held = ["a", "a", "a", "b", "c"].map(acquire);
        assert_eq!(held.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(held);
        assert!(["a", "a", "c"].map(acquire).iter().all(Option::is_some));
    }
}
