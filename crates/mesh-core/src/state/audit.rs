//! Writes audit entries for applied commands.
//!
//! The entry texts are part of the replicated state, so every release at a given feature level must
//! write identical ones. A golden test checks this. They contain no secrets: keys, secrets and
//! their hashes are omitted, except for hashes of public keys.

use std::sync::Arc;

use super::audit_format::entry_body;
use super::{MeshState, audit_format};
use crate::audit::{Actor, AuditLog, AuditScope, ChainError, ChainPosition, EntryBody};
use crate::command::{Command, CommandKind, Restore1};
use crate::feature::Feature;
use crate::group::GroupTokenKind;
use crate::name::{NodeName, RequestId, ServerName, TokenId};
use crate::sso::CredentialOwner;
use crate::trust::{Principal, Role};

impl MeshState {
    /// Appends an audit entry for `command` if it changed the state from `before`, or if it records
    /// a tap or a maintenance request.
    pub(super) fn record_audit(
        &mut self, before: Self, command: &Command, owner: Option<&CredentialOwner>,
    ) {
        let (kind, _) = command.kind.asked();
        let Some(body) = describe(&before, self, kind) else { return };
        let changes_nothing = matches!(
            kind,
            CommandKind::Tap1(_)
                | CommandKind::TapDenied1(_)
                | CommandKind::WatchPolicy1 { .. }
                | CommandKind::RequestMaintenance1 { .. }
        );
        if changes_nothing || !self.equals_ignoring_time(before) {
            self.append_audit(command, owner, body);
        }
    }

    /// Appends the entry `body` for `command` to the appropriate audit log.
    pub(super) fn append_audit(
        &mut self, command: &Command, owner: Option<&CredentialOwner>, body: EntryBody,
    ) {
        let (by, (kind, request)) = (&command.by, command.kind.asked());
        // A caller that presents a join token has no identity other than that token.
        let name = join_token(kind).map_or_else(|| by.to_string(), |id| format!("token:{id}"));
        let name = with_owner(name, owner);
        let scope = match kind {
            // Viewers have no log of their own, and must not be able to evict the entries of
            // admins.
            CommandKind::TapDenied1(_) => AuditScope::Operators,
            // Neither must the hosts of groups, which come and go all day.
            CommandKind::EnrolNode1(enrol)
                if GroupTokenKind::of(&enrol.token) == Some(GroupTokenKind::Host) =>
            {
                AuditScope::Nodes
            }
            _ => audit_scope_of(by),
        };
        self.append_to(scope, name, request, body);
    }

    /// Appends the entry `body` to the log `scope`, or else to that of the principal `by`.
    pub(super) fn append_audit_by(
        &mut self, (by, owner): (&Principal, Option<CredentialOwner>), request: Option<&RequestId>,
        scope: Option<AuditScope>, body: EntryBody,
    ) {
        let name = with_owner(by.to_string(), owner.as_ref());
        self.append_to(scope.unwrap_or_else(|| audit_scope_of(by)), name, request, body);
    }

    fn append_to(
        &mut self, scope: AuditScope, by: String, request: Option<&RequestId>, body: EntryBody,
    ) {
        if self.supports(Feature::AuditLog) {
            let actor = self.actor(by, request.cloned());
            append(self.log_mut(scope), actor, body);
        }
    }

    /// Returns a mutable reference to one audit log.
    pub fn log_mut(&mut self, scope: AuditScope) -> &mut Option<Arc<AuditLog>> {
        match scope {
            AuditScope::Admins => &mut self.audit,
            AuditScope::Operators => &mut self.audit_operators,
            AuditScope::Nodes => &mut self.audit_nodes,
        }
    }

    /// Records that the server `server` recovered the cluster without the `lost` servers.
    pub(super) fn record_recovery(&mut self, server: &ServerName, lost: &[ServerName]) {
        if self.supports(Feature::AuditLog) {
            let before = format!("servers {}", audit_format::list(lost.iter().chain([server])));
            let after = format!("epoch {}, server {server} alone", self.revision.epoch);
            let actor = self.actor(format!("server:{server}"), None);
            append(&mut self.audit, actor, entry_body("recover", server, before, after));
        }
    }

    fn actor(&self, by: String, request: Option<RequestId>) -> Actor {
        Actor { at: self.clock, revision: self.revision, by, request }
    }

    /// Preserves the audit logs across a restore, which never removes entries. A recreated mesh
    /// continues the logs of the lost one, and the restore's own entry records the heads of both.
    pub(super) fn preserve_audit(&mut self, current: &Self) {
        let same = self.is_same_mesh(current);
        for scope in AuditScope::ALL {
            let log = self.log_mut(scope);
            if same || log.is_none() {
                *log = current.audit_log(scope).cloned();
            }
        }
    }

    /// Removes from a backup the data that a restore into the same mesh ignores: the policy
    /// history, and the audit logs except for their heads.
    pub fn strip_history(&mut self) {
        self.policy.versions.clear();
        for scope in AuditScope::ALL {
            if let Some(log) = self.log_mut(scope) {
                // An empty chain that starts and ends at the head is still valid.
                let end = log.head;
                *log = Arc::new(AuditLog { dropped: end, head: end, ..AuditLog::default() });
            }
        }
    }

    /// Verifies the hash chains of all audit logs.
    ///
    /// # Errors
    /// Returns the `ChainError` for the first invalid entry.
    pub fn verify_audit(&self) -> Result<(), ChainError> {
        self.audit_logs().try_for_each(|log| log.verify())
    }

    /// Returns whether the state equals `before` apart from its revision and clock. Consuming
    /// `before` releases its share of the logs, so that they can grow in place.
    fn equals_ignoring_time(&self, before: Self) -> bool {
        let (revision, clock) = (self.revision, self.clock);
        Self { revision, clock, ..before } == *self
    }
}

/// Returns the join token that `kind` presents.
pub(super) fn join_token(kind: &CommandKind) -> Option<&TokenId> {
    match kind {
        CommandKind::EnrolNode1(enrol) => Some(&enrol.token),
        CommandKind::EnrolServer1(enrol) => Some(&enrol.token),
        CommandKind::ReplaceServer1(replace) => Some(&replace.enrol.token),
        _ => None,
    }
}

fn with_owner(name: String, owner: Option<&CredentialOwner>) -> String {
    match owner {
        Some(owner) => format!("{owner} ({name})"),
        None => name,
    }
}

fn audit_scope_of(by: &Principal) -> AuditScope {
    match by {
        Principal::Node(_) | Principal::ExpiredNode(_) => AuditScope::Nodes,
        Principal::Anonymous
        | Principal::Server(_)
        | Principal::Service(_)
        | Principal::Operator { .. }
        | Principal::Token { .. } => match by.role() {
            Some(Role::Operator { .. }) => AuditScope::Operators,
            Some(Role::Admin | Role::Viewer | Role::Metrics) | None => AuditScope::Admins,
        },
    }
}

fn append(log: &mut Option<Arc<AuditLog>>, actor: Actor, body: EntryBody) {
    Arc::make_mut(log.get_or_insert_default()).push(actor, body);
}

/// Describes what `kind` did. Returns `None` for health and liveness updates, which are
/// observations rather than decisions.
fn describe(before: &MeshState, after: &MeshState, kind: &CommandKind) -> Option<EntryBody> {
    let none = String::new;
    Some(match kind {
        CommandKind::SetHealth1(_) | CommandKind::SetLiveness1(_) => return None,
        CommandKind::InitMesh1(init) => {
            let (server, token) = (&init.server.name, audit_format::token(&init.token));
            let (dc, access) = (&init.datacenter, init.access.as_str());
            let text = format!(
                "datacenter {dc}, access {access}, server {server}, token {}: {token}",
                init.token.id
            );
            entry_body("init_mesh", &init.trust_domain, none(), text)
        }
        CommandKind::CreateToken1(token) => {
            entry_body("create_token", &token.id, none(), audit_format::token(token))
        }
        CommandKind::DeleteToken1(id) => {
            let previous = before.tokens.get(id).map(|token| audit_format::token(token));
            entry_body("delete_token", id, previous.unwrap_or_default(), none())
        }
        CommandKind::EnrolNode1(enrol) => {
            let text = |state: &MeshState| audit_format::node(state, &enrol.node);
            entry_body("enrol_node", &enrol.node, text(before), text(after))
        }
        CommandKind::EnrolServer1(enrol) => {
            audit_format::server("enrol_server", before, after, &enrol.name)
        }
        CommandKind::ReplaceServer1(replace) => {
            audit_format::server("replace_server", before, after, &replace.enrol.name)
        }
        CommandKind::RemoveServer1(name) => {
            audit_format::server("remove_server", before, after, name)
        }
        CommandKind::SetServerLevel1(set) => {
            audit_format::server("set_server_level", before, after, &set.server)
        }
        CommandKind::SetNodeAddress1(set) => {
            let text = |state: &MeshState| audit_format::address(state, &set.node);
            entry_body("set_node_address", &set.node, text(before), text(after))
        }
        CommandKind::SetNodePolicy1 { node, .. } => {
            let text = |state: &MeshState| audit_format::node(state, node);
            entry_body("set_node_policy", node, text(before), text(after))
        }
        CommandKind::RemoveNode1(node) | CommandKind::LeaveNode1(node) => {
            entry_body("remove_node", node, audit_format::node(before, node), none())
        }
        CommandKind::DrainNode1(drain) => {
            let text = |state: &MeshState| audit_format::drain_status(state, &drain.node);
            entry_body("drain_node", &drain.node, text(before), text(after))
        }
        CommandKind::AcceptLoss1(accept) => {
            let is_changed = |name: &&NodeName| before.nodes.get(*name) != after.nodes.get(*name);
            let lost = audit_format::list(accept.nodes.iter().filter(is_changed));
            entry_body("accept_loss", lost, "suspect".to_owned(), "gone".to_owned())
        }
        CommandKind::ForgetNodes1(forget) => {
            let is_changed = |name: &&NodeName| before.nodes.get(*name) != after.nodes.get(*name);
            let removed = audit_format::list(forget.nodes.iter().filter(is_changed));
            let what = if forget.enrolment { "enrolled" } else { "registered" };
            entry_body("forget_nodes", removed, what.to_owned(), none())
        }
        CommandKind::SyncInstances1(sync) => audit_format::sync(
            sync,
            &audit_format::affected_instances(before, sync),
            &audit_format::affected_instances(after, sync),
        ),
        CommandKind::ApplyPolicy1(apply) => audit_format::policy(before, after, apply),
        CommandKind::SetAccess1 { .. } => entry_body(
            "set_access",
            "mesh",
            audit_format::access(before),
            audit_format::access(after),
        ),
        CommandKind::Revoke1(revocation) => entry_body(
            "revoke",
            audit_format::denied(&revocation.what),
            none(),
            revocation.reason.clone(),
        ),
        CommandKind::Restore1(restore) => describe_restore(before, after, restore),
        CommandKind::Restore2(restore) => describe_restore(before, after, &restore.core),
        // The secret store writes its own entries.
        CommandKind::ChangeRollout1(_)
        | CommandKind::ChangeSecrets1(_)
        | CommandKind::ChangeUsage1(_)
        | CommandKind::ChangeGroup1(..)
        | CommandKind::ChangeScale1(..) => return None,
        // Like health, discovered endpoints change too often to be audited.
        CommandKind::SyncSources1(_) => return None,
        CommandKind::SetFeatureLevel1(level) => entry_body(
            "set_feature_level",
            "mesh",
            before.feature_level.to_string(),
            level.to_string(),
        ),
        CommandKind::StageCa1(stage) => entry_body(
            "stage_ca",
            format!("rotation {}", stage.number),
            audit_format::rotation(before),
            audit_format::staged(after, stage),
        ),
        CommandKind::StepCa1(step) => entry_body(
            "step_ca",
            format!("rotation {}", step.number),
            audit_format::rotation(before),
            format!("{}: {}", step.step, audit_format::rotation(after)),
        ),
        CommandKind::RequestAnchor1(request) => {
            let hash = audit_format::digest(request.csr_pem.as_bytes());
            entry_body("request_anchor", "anchor", none(), format!("request {hash}"))
        }
        CommandKind::LogIn1(login) => {
            entry_body("log_in", &login.operator, none(), audit_format::login(login))
        }
        CommandKind::EndTrial1(end) => audit_format::trial(before, after, end),
        CommandKind::Tap1(tap) => {
            let (filter, nodes) = (&tap.filter, audit_format::list(&tap.nodes));
            let text = format!("{filter}, for {} s at most, on {nodes}", tap.seconds);
            entry_body("tap", &filter.service, none(), text)
        }
        CommandKind::WatchPolicy1 { services, seconds } => {
            let text = format!("for {seconds} s, on {}", audit_format::list(services));
            entry_body("watch_policy", "requests", none(), text)
        }
        CommandKind::TapDenied1(denied) => {
            entry_body("tap_denied", "calls", none(), denied.why.clone())
        }
        CommandKind::RequestMaintenance1 { node, instance, reason } => {
            let text = reason.as_ref().map_or("end".to_owned(), |why| format!("start: {why}"));
            entry_body("request_maintenance", format!("{node}/{instance}"), none(), text)
        }
        // The caller has already unwrapped this.
        CommandKind::Asked1(asked) => return describe(before, after, &asked.kind),
    })
}

fn describe_restore(before: &MeshState, after: &MeshState, restore: &Restore1) -> EntryBody {
    let text = |state: &MeshState| {
        let end = |scope| state.audit_log(scope).map_or(ChainPosition::BEGIN, |log| log.head);
        let (revision, version) = (state.revision, state.policy.version);
        let [log, operators, nodes] = AuditScope::ALL.map(end);
        format!(
            "revision {revision}, policy v{version}, audit log up to {log}, that of operators to \
             {operators}, that of nodes to {nodes}"
        )
    };
    let backup = text(&restore.state);
    entry_body(
        "restore",
        "mesh",
        text(before),
        format!("epoch {} from a backup of {backup}", after.revision.epoch),
    )
}
