//! Applies scaling commands. Only a service with a `[scale]` table can have an override.

use super::apply::not_found;
use super::audit_format::entry_body;
use super::diff::diff_map;
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::audit::AuditScope;
use crate::command::{Rejected, ScaleChange1};
use crate::name::ServiceName;
use crate::policy::ScalePolicy;
use crate::replicated::ScaleOverride;
use crate::time::UnixMillis;

impl ClusterState {
    /// Returns the override of `service` that applies at `now`.
    pub fn scale_override(&self, service: &ServiceName, now: UnixMillis) -> Option<&ScaleOverride> {
        let stored = self.extensions.scale_overrides.get(service)?;
        stored.until.is_none_or(|until| now < until).then_some(stored)
    }
}

pub(super) struct ScaleOverrides;

impl Table for ScaleOverrides {
    type Change<'a> = (&'a ServiceName, &'a ScaleChange1);

    fn apply(
        state: &mut ClusterState, (service, change): Self::Change<'_>, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let is_record = matches!(change, ScaleChange1::Record(_));
        if !is_record && !is_scaled(state, service) {
            return Err(not_found("policy table", format!("scale.{service}")));
        }
        let overrides = &mut state.extensions.scale_overrides;
        let entry = match change {
            ScaleChange1::Override { instances, until } => {
                let new = ScaleOverride { instances: *instances, until: *until };
                let text = new.describe();
                overrides.insert(service.clone(), new);
                Some(entry_body("scale_override", service, String::new(), text))
            }
            ScaleChange1::Resume => overrides
                .remove(service)
                .map(|old| entry_body("scale_resume", service, old.describe(), String::new())),
            ScaleChange1::Record(text) => {
                Some(entry_body(ScaleChange1::RECORD_ACTION, service, String::new(), text.clone()))
            }
        };
        // The autoscaler's records must not evict the entries of admins.
        let audit_scope = is_record.then_some(AuditScope::Nodes);
        Ok(Applied { audit_scope, ..entry.into() })
    }

    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        state.extensions.scale_overrides = backup.scale_overrides.clone();
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let [old, new] = [before, after].map(|state| &state.extensions.scale_overrides);
        diff_map("scale_overrides", old, new, visitor);
    }

    /// Removes the overrides of services that no longer have a `[scale]` table.
    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        for service in state.extensions.scale_overrides.clone().keys() {
            if !is_scaled(state, service) {
                state.extensions.scale_overrides.remove(service);
            }
        }
    }
}

fn is_scaled(state: &ClusterState, service: &ServiceName) -> bool {
    state.tables_of::<ScalePolicy>(service).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CommandKind, Outcome};
    use crate::testing::{START, World, admin, agent, files, name, operator, server};

    #[test]
    fn override_needs_the_right_to_write_and_ends_with_its_table() {
        let mut world = World::new();
        world.level(4);
        world.policy("web.toml", "[scale.web]\nmax = 2");
        let mut state = ClusterState::from(world.state);
        let set = ScaleChange1::Override { instances: Some(1), until: Some(START.plus(9)) };
        let record = ScaleChange1::Record("1 -> 2".to_owned());
        let cases = [
            (operator(&["db"]), "web", &set, false),
            (agent("a"), "web", &set, false),
            (admin(), "db", &set, false),
            (admin(), "web", &record, false),
            (server(), "web", &record, true),
            (operator(&["web"]), "web", &set, true),
        ];
        for ((by, service, change, is_accepted), index) in cases.into_iter().zip(100..) {
            let kind = CommandKind::ChangeScale1(name(service), change.clone());
            let outcome = state.apply(index, &Command { at: START, by, kind });
            assert_eq!(matches!(outcome, Outcome::Done(_)), is_accepted, "{index}: {outcome:?}");
        }
        let is_in_force = |ms| state.scale_override(&name("web"), START.plus(ms)).is_some();
        assert_eq!([8, 9].map(is_in_force), [true, false]);
        state.apply(
            200,
            &Command { at: START, by: admin(), kind: files(Vec::new(), &["web.toml"]) },
        );
        assert!(state.extensions.is_empty());
    }
}
