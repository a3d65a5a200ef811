//! The table of keys that were on the deny list, so that no restore brings back their hosts.
//!
//! The deny list goes to every agent, and forgets a removed host after a day. This table stays on the
//! servers, and keeps a key for longer than its certificate could be renewed.

use std::convert::Infallible;

use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::command::Rejected;
use crate::feature::Feature;
use crate::time::UnixMillis;
use crate::trust::{Revocation, Revoked};

/// A certificate is valid for a day, and can be renewed for 90 more.
const KEPT_MS: u64 = 120 * 24 * 3600 * 1000;

/// Room for 2,000 removed hosts a day. The oldest keys are dropped first.
const KEYS_MAX: usize = 250_000;

pub(super) struct WithdrawnKeys;

impl Table for WithdrawnKeys {
    type Change<'a> = Infallible;

    fn apply(
        _: &mut ClusterState, change: Infallible, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        match change {}
    }

    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        let keys = state.extensions.withdrawn_keys.clone().union(backup.withdrawn_keys.clone());
        let revived = state.nodes.values().filter(|node| keys.contains_key(&node.key));
        let revocation = |node: &std::sync::Arc<crate::catalog::Node>| Revocation {
            what: Revoked::Key(node.key),
            at: state.clock,
            reason: format!("node {} was removed or revoked before a restore", node.name),
        };
        for revocation in revived.map(revocation).collect::<Vec<_>>() {
            if state.revoked.iter().all(|known| known.what != revocation.what) {
                state.core_mut().deny(revocation);
            }
        }
        state.extensions.withdrawn_keys = keys;
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let [old, new] = [before, after].map(|state| &state.extensions.withdrawn_keys);
        diff_map("withdrawn_keys", old, new, visitor);
    }

    fn after_command(state: &mut ClusterState, _: &Finished<'_>) {
        // The table is also empty when the feature level has just been raised.
        if state.trust_modified == state.revision || state.extensions.withdrawn_keys.is_empty() {
            record_deny_list(state);
        }
    }

    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        let now = state.certain_time(state.clock);
        let keys = &mut state.extensions.withdrawn_keys;
        let mut by_age: Vec<_> = keys.iter().map(|(key, at)| (*at, *key)).collect();
        by_age.sort_unstable();
        let expired = by_age.partition_point(|(at, _)| now.since(*at) > KEPT_MS);
        for (_, key) in by_age.iter().take(expired.max(by_age.len().saturating_sub(KEYS_MAX))) {
            keys.remove(key);
        }
    }
}

fn record_deny_list(state: &mut ClusterState) {
    if !state.supports(Feature::LastingWithdrawals) {
        return;
    }
    let ClusterState { core, extensions } = state;
    for Revocation { what, at, .. } in &core.revoked {
        if let Revoked::Key(key) = what
            && core.clock.since(*at) <= KEPT_MS
            && !extensions.withdrawn_keys.contains_key(key)
        {
            extensions.withdrawn_keys.insert(*key, *at);
        }
    }
}
