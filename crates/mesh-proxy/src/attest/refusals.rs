//! Remembers the local callers that were refused, so that `mesh status` can name their user and unit.
//! Flows only call them `unknown`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_core::api::Condition;
use mesh_sys::sync::Unpoisoned;

/// How long after its last refusal a caller is still reported.
const SHOWN_FOR: Duration = Duration::from_secs(15 * 60);
/// Maximum number of refused callers that are remembered. The oldest makes room.
const CALLERS_MAX: usize = 8;
/// Maximum number of users whose cgroup is remembered.
const USERS_MAX: usize = 256;

/// The refused callers of one host. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<RefusalTable>);

#[derive(Debug, Default)]
struct RefusalTable {
    /// By uid, the cgroup of the latest connection that belonged to no service.
    cgroups: BTreeMap<u32, u64>,
    /// By uid and cgroup, as far as they are known.
    refused: BTreeMap<(Option<u32>, Option<u64>), Refusal>,
}

#[derive(Debug)]
struct Refusal {
    reason: String,
    at: Instant,
    /// The user and the unit in words, once the unit has been looked up.
    caller: Option<String>,
}

impl Refusals {
    /// Notes that a process of `uid` in `cgroup` has connected, and belongs to no service.
    pub(super) fn note_cgroup(&self, uid: u32, cgroup: u64) {
        let mut table = self.lock();
        if table.cgroups.len() >= USERS_MAX {
            table.cgroups.clear();
        }
        table.cgroups.insert(uid, cgroup);
    }

    pub(super) fn record(&self, uid: Option<u32>, reason: String, at: Instant) {
        let mut table = self.lock();
        let key = (uid, uid.and_then(|uid| table.cgroups.get(&uid).copied()));
        let caller = table.refused.remove(&key).and_then(|earlier| earlier.caller);
        if table.refused.len() >= CALLERS_MAX {
            let oldest = table.refused.values().map(|refusal| refusal.at).min();
            table.refused.retain(|_, refusal| Some(refusal.at) != oldest);
        }
        table.refused.insert(key, Refusal { reason, at, caller });
    }

    /// Returns a notice for each recently refused caller. `list_units` returns the unit of each
    /// cgroup. It is slow, so it is called only for a new caller, and without the lock.
    pub(super) fn notices(
        &self, now: Instant, list_units: impl FnOnce() -> BTreeMap<u64, Option<String>>,
    ) -> Vec<Condition> {
        let has_new = self.lock().refused.values().any(|refusal| refusal.caller.is_none());
        let units = if has_new { list_units() } else { BTreeMap::new() };
        let (mut table, mut notices) = (self.lock(), Vec::new());
        table.refused.retain(|_, refusal| now.duration_since(refusal.at) < SHOWN_FOR);
        for ((uid, cgroup), Refusal { reason, caller, .. }) in &mut table.refused {
            let unit = cgroup.and_then(|id| units.get(&id)?.as_deref());
            let caller = caller.get_or_insert_with(|| describe(*uid, unit));
            let message = format!("refused {caller}: {reason}");
            notices.push(Condition::notice("caller_refused", None, message));
        }
        notices
    }

    fn lock(&self) -> MutexGuard<'_, RefusalTable> {
        self.0.lock().unpoisoned()
    }
}

fn describe(uid: Option<u32>, unit: Option<&str>) -> String {
    match (uid, unit) {
        (Some(uid), Some(unit)) => format!("a process of uid {uid} in unit {unit}"),
        (Some(uid), None) => format!("a process of uid {uid}"),
        (None, _) => "a local process".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_caller_is_named_until_it_fades() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let messages = |at: Instant, unit: &str| -> Vec<String> {
            let notices = refusals.notices(at, || BTreeMap::from([(7, Some(unit.to_owned()))]));
            notices.into_iter().map(|notice| notice.message).collect()
        };
        refusals.note_cgroup(1000, 7);
        assert!(messages(now, "web.service").is_empty(), "it has only connected");
        for unit in ["web.service", "is not looked up again"] {
            refusals.record(Some(1000), "no".to_owned(), now);
            let want = "refused a process of uid 1000 in unit web.service: no";
            assert_eq!(messages(now, unit), [want]);
        }
        for uid in 0..20 {
            let at = now + Duration::from_millis(u64::from(uid));
            refusals.record(Some(uid), "no".to_owned(), at);
        }
        assert_eq!(messages(now, "").len(), CALLERS_MAX);
        assert!(messages(now + SHOWN_FOR * 2, "").is_empty());
    }
}
