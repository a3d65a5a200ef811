//! The table that remembers a leap of the mesh's clock, so that a wrong clock destroys nothing.
//!
//! A leap forward may be a wrong clock or a time in which no server ran, and nothing tells which.
//! What can be undone follows the clock. What cannot, such as forgetting a revocation or a host,
//! does not count the leap until the mesh has run for `DOUBTED_MS` after it.

use std::convert::Infallible;

use imbl::OrdMap;

use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::command::Rejected;
use crate::feature::Feature;
use crate::time::{ClockDoubt, UnixMillis};

/// The least gap between two changes that is a step. A mesh with a live host changes every minute.
const STEP_MS_MIN: u64 = 3_600_000;
const DOUBTED_MS: u64 = 30 * 86_400_000;

impl ClusterState {
    /// Returns `now` without the recent leaps of the clock. Use it for what cannot be undone.
    pub fn certain_time(&self, now: UnixMillis) -> UnixMillis {
        UnixMillis(now.0.saturating_sub(self.clock_doubt(now).ahead_ms))
    }

    /// Returns the doubt about a clock that now reads `now`.
    pub(super) fn clock_doubt(&self, now: UnixMillis) -> ClockDoubt {
        self.doubt_after(self.clock, now)
    }

    fn doubt_after(&self, last: UnixMillis, now: UnixMillis) -> ClockDoubt {
        let known = self.extensions.clock_doubt.filter(|it| last.since(it.stepped_at) < DOUBTED_MS);
        let known = known.unwrap_or_default();
        let is_step = last.0.abs_diff(now.0) > STEP_MS_MIN && last != UnixMillis(0);
        if !is_step || !self.supports(Feature::ClockSteps) {
            return known;
        }
        let ahead_ms = known.ahead_ms.saturating_add(now.since(last));
        ClockDoubt { ahead_ms: ahead_ms.saturating_sub(last.since(now)), stepped_at: now }
    }
}

pub(super) struct ClockSteps;

impl Table for ClockSteps {
    type Change<'a> = Infallible;

    fn apply(
        _: &mut ClusterState, change: Infallible, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        match change {}
    }

    /// The doubt is about this mesh's clock, and not about the backup.
    fn restore(_: &mut ClusterState, _: &StateExtensions, _is_same_mesh: bool) {}

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let [old, new]: [OrdMap<(), ClockDoubt>; 2] = [before, after]
            .map(|state| state.extensions.clock_doubt.map(|it| ((), it)).into_iter().collect());
        diff_map("clock_doubt", &old, &new, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        if !command.has_advanced {
            return;
        }
        let (last, at) = (command.earlier_clock, command.at);
        let was_ahead_ms = state.doubt_after(last, last).ahead_ms;
        let doubt = state.doubt_after(last, at);
        state.extensions.clock_doubt = Some(doubt).filter(|it| it.ahead_ms > 0);
        // The mesh's clock goes back only as far as it was in doubt.
        if at < last && doubt.ahead_ms < was_ahead_ms {
            let core = state.core_mut();
            core.clock = UnixMillis(last.0.saturating_sub(was_ahead_ms - doubt.ahead_ms));
            let ahead = core.nodes.values().filter(|node| node.last_seen > core.clock);
            for mut node in Vec::from_iter(ahead.cloned()) {
                std::sync::Arc::make_mut(&mut node).last_seen = core.clock;
                core.nodes.insert(node.name.clone(), node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CommandKind, FEATURE_LEVEL, Outcome};
    use crate::testing::{self, World, key, revoke};
    use crate::trust::{Revoked, Role, Token, TokenGrant};

    const DAY: u64 = 86_400_000;

    struct Mesh(ClusterState, u64);

    impl Mesh {
        /// Returns a mesh with a key that has just been revoked.
        fn new() -> Self {
            let mut world = World::new();
            world.level(FEATURE_LEVEL);
            world.node("host", &["web"], 1);
            let mut mesh = Self(world.state.into(), world.index);
            mesh.apply(mesh.0.clock, revoke(Revoked::Key(key(9))));
            mesh
        }

        fn apply(&mut self, at: UnixMillis, kind: CommandKind) {
            let is_admin = matches!(kind, CommandKind::Revoke1(_) | CommandKind::CreateToken1(_));
            let by = if is_admin { testing::admin() } else { testing::server() };
            self.1 += 1;
            let outcome = self.0.apply(self.1, &Command { at, by, kind });
            assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
        }

        /// Runs for `ms` with a clock that reads `from` at first.
        fn run(&mut self, from: UnixMillis, ms: u64) {
            for at in (0..=ms).step_by(STEP_MS_MIN as usize).map(|ms| from.plus(ms)) {
                let seen = [(testing::name("host"), at)].into();
                let set = crate::command::SetLiveness1 { nodes: Default::default(), seen };
                self.apply(at, CommandKind::SetLiveness1(set));
            }
        }

        fn remembers_the_key(&self) -> bool {
            self.0.extensions.withdrawn_keys.contains_key(&key(9))
        }
    }

    #[test]
    fn corrected_clock_leaves_no_trace() {
        for ahead_ms in [2 * STEP_MS_MIN, 7 * DAY, 365 * DAY] {
            let mut mesh = Mesh::new();
            let start = mesh.0.clock;
            mesh.run(start.plus(ahead_ms), 7 * DAY);
            assert_eq!(mesh.0.certain_time(mesh.0.clock), start.plus(7 * DAY));
            mesh.run(start.plus(7 * DAY), DAY);
            assert_eq!((mesh.0.clock, mesh.0.extensions.clock_doubt), (start.plus(8 * DAY), None));
            assert!(mesh.0.nodes.values().all(|node| node.last_seen == mesh.0.clock));
            assert!(mesh.remembers_the_key());
        }
    }

    #[test]
    fn new_token_drops_no_token_that_only_a_leap_has_ended() {
        let mut mesh = Mesh::new();
        let start = mesh.0.clock;
        let mut create = |id: &str, at: UnixMillis| {
            let token = Token {
                id: testing::name(id),
                secret: key(1),
                grant: TokenGrant::Api { role: Role::Viewer },
                made_at: at,
                expires_at: at.plus(DAY),
                used: None,
                note: String::new(),
            };
            mesh.apply(at, CommandKind::CreateToken1(token));
            mesh.0.tokens.keys().any(|id| id.as_str() == "first")
        };
        assert!(create("first", start));
        assert!(create("second", start.plus(365 * DAY)));
        assert!(create("third", start.plus(1)));
        for hours in 1..=48 {
            assert!(create(&format!("hour-{hours}"), start.plus(hours * STEP_MS_MIN)));
        }
        assert!(!create("last", start.plus(2 * DAY + STEP_MS_MIN)));
    }

    #[test]
    fn clock_that_is_behind_does_not_set_the_mesh_back() {
        let mut mesh = Mesh::new();
        let start = mesh.0.clock;
        mesh.run(UnixMillis(start.0 - 365 * DAY), DAY);
        assert_eq!((mesh.0.clock, mesh.0.extensions.clock_doubt), (start, None));
    }

    #[test]
    fn leap_that_lasts_is_believed() {
        let mut mesh = Mesh::new();
        mesh.run(mesh.0.clock.plus(365 * DAY), DOUBTED_MS - DAY);
        assert!(mesh.remembers_the_key());
        mesh.run(mesh.0.clock, 2 * DAY);
        assert_eq!(mesh.0.certain_time(mesh.0.clock), mesh.0.clock);
        assert!(!mesh.remembers_the_key());
    }
}
