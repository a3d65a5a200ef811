//! Ends a session on all hosts of a gateway, if the provider could not revoke its refresh token.

use std::collections::BTreeSet;

use super::quota;
use crate::command::Rejected;
use crate::secret::Logout;
use crate::state::apply::not_found;
use crate::state::table::{Applied, Context, Table};
use crate::state::{ChangeVisitor, ClusterState, StateExtensions};
use crate::trust::Principal;

/// A further command for the table of secrets, which also restores and compares them.
pub(in crate::state) struct Logouts;

impl Table for Logouts {
    type Change<'a> = &'a Logout;

    fn apply(
        state: &mut ClusterState, logout: &Logout, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let (Logout { site, subject, session_start }, by) = (logout, context.by);
        let found = context.before.sites().find(|one| one.name == *site && one.login.is_some());
        let gateway = &found.ok_or_else(|| not_found("login site", site))?.gateway;
        if !matches!(by, Principal::Node(node) if state.is_host(node, gateway)) {
            return Err(Rejected::Forbidden { by: format!("{by} (not a host of {gateway})") });
        }
        state.extensions.secrets.edit(gateway, |entry| {
            let users = entry.revoked_users.entry(site.clone()).or_default();
            let is_new = !users.contains_key(subject);
            let until = users.entry(subject.clone()).or_default();
            *until = (*session_start).min(context.at).max(*until);
            if is_new { quota::check_logout(subject, entry) } else { Ok(()) }
        })?;
        state.core_mut().mark_policy_modified(gateway);
        state.core_mut().mark_services_accepting(&BTreeSet::from([site]));
        Ok(Applied::default())
    }

    fn restore(_: &mut ClusterState, _: &StateExtensions, _is_same_mesh: bool) {}

    fn changes(_: &ClusterState, _: &ClusterState, _: &mut impl ChangeVisitor) {}
}
