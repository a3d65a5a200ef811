//! Formats parts of the state as audit log summaries. The strings are replicated state, so changing
//! any of them requires a new feature level.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use super::MeshState;
use crate::audit::EntryBody;
use crate::catalog::{Instance, InstanceSpec, KeyHash};
use crate::command::{ApplyPolicy1, EndTrial1, StageCa1, SyncInstances1};
use crate::hash::sha256;
use crate::name::{NodeName, ServerName};
use crate::trust::{CertDer, Login, Revoked, Role, Token, TokenGrant};

pub(super) fn entry_body(
    action: &'static str, target: impl ToString, before: String, after: String,
) -> EntryBody {
    EntryBody { what: action, target: target.to_string(), before, after }
}

/// Joins `items` as `a,b`, or returns `nothing` if there are none.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "nothing".to_owned() } else { items.join(",") }
}

/// Describes what a token grants. It never includes the secret or its hash.
pub(super) fn token(token: &Token) -> String {
    let any = |name: Option<String>| name.unwrap_or_else(|| "any".to_owned());
    let grant = match &token.grant {
        TokenGrant::JoinNode { node, policy } => {
            let node = any(node.as_ref().map(ToString::to_string));
            format!("join node {node}, may host {}", list(&policy.services))
        }
        TokenGrant::JoinServer { server } => {
            format!("join server {}", any(server.as_ref().map(ToString::to_string)))
        }
        TokenGrant::Api { role } => self::role(role),
    };
    let note = if token.note.is_empty() { String::new() } else { format!(", note {}", token.note) };
    format!("{grant}, ends {}{note}", token.expires_at)
}

pub(super) fn role(role: &Role) -> String {
    match role {
        Role::Admin => "role admin".to_owned(),
        Role::Operator { services } => format!("role operator of {}", list(services)),
        Role::Viewer => "role viewer".to_owned(),
        Role::Metrics => "role metrics".to_owned(),
    }
}

/// Describes an operator certificate.
pub(super) fn login(login: &Login) -> String {
    let Login { role, serial, key, expires_at, .. } = login;
    format!("{}, ends {expires_at}, serial {serial}, key {key}", self::role(role))
}

/// Describes a node's key and node policy. Returns an empty string for an unknown node.
pub(super) fn node(state: &MeshState, name: &NodeName) -> String {
    let Some(node) = state.nodes.get(name) else { return String::new() };
    format!("key {}, may host {}", node.key, list(&node.policy.services))
}

/// Returns the mesh-wide access mode.
pub(super) fn access(state: &MeshState) -> String {
    state.mesh.as_ref().map_or_else(String::new, |mesh| mesh.access.as_str().to_owned())
}

/// Describes whether a node is drained.
pub(super) fn drain_status(state: &MeshState, name: &NodeName) -> String {
    let drained = state.nodes.get(name).and_then(|node| node.drained.as_deref());
    drained.map_or_else(|| "in service".to_owned(), |reason| format!("drained, reason {reason}"))
}

pub(super) fn address(state: &MeshState, name: &NodeName) -> String {
    let Some(node) = state.nodes.get(name) else { return String::new() };
    let zone = node.zone.as_ref().map_or_else(String::new, |zone| format!(" zone {zone}"));
    format!("{} port {}{zone}", node.address, node.port)
}

pub(super) fn server(
    action: &'static str, before: &MeshState, after: &MeshState, name: &ServerName,
) -> EntryBody {
    let text = |state: &MeshState| {
        let record = state.servers.get(name);
        record.map_or_else(String::new, |record| {
            let (id, level, key) = (record.id, record.feature_level, record.key);
            let (api, raft) = (&record.api_address, &record.raft_address);
            format!("id {id}, key {key}, api {api}, raft {raft}, level {level}")
        })
    };
    entry_body(action, name, text(before), text(after))
}

/// Returns the current state of the instances that `sync` refers to, sorted by name.
pub(super) fn affected_instances(state: &MeshState, sync: &SyncInstances1) -> Vec<Arc<Instance>> {
    let ids: BTreeSet<_> = sync.upsert.iter().map(|spec| &spec.id).chain(&sync.remove).collect();
    let mut named: Vec<_> = state.instances_named(&sync.node, &ids).into_iter().cloned().collect();
    named.sort_by(|a, b| a.spec.id.cmp(&b.spec.id));
    named
}

/// Describes the change from `old` to `new`, both of which come from `affected_instances`.
pub(super) fn sync(
    sync: &SyncInstances1, old: &[Arc<Instance>], new: &[Arc<Instance>],
) -> EntryBody {
    entry_body(
        "sync_instances",
        &sync.node,
        describe_differing(old, new),
        describe_differing(new, old),
    )
}

/// Describes the instances in `these` that are missing from or different in `others`. Both must be
/// sorted by name.
fn describe_differing(these: &[Arc<Instance>], others: &[Arc<Instance>]) -> String {
    let is_changed = |spec: &&InstanceSpec| {
        let found = others.binary_search_by_key(&&spec.id, |other| &other.spec.id);
        !found.is_ok_and(|at| others[at].spec == **spec)
    };
    let mut text = String::new();
    for spec in these.iter().map(|one| &one.spec).filter(is_changed) {
        if !text.is_empty() {
            text.push_str("; ");
        }
        instance(spec, &mut text);
    }
    text
}

/// Appends an instance's description. It reserves the space up front, because this is the most
/// frequent audit entry.
fn instance(spec: &InstanceSpec, text: &mut String) {
    let meta: usize = spec.meta.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    text.reserve(meta + 64);
    text.extend([spec.id.as_str(), " of ", spec.service.as_str(), " port "]);
    text.push_str(&spec.port.to_string());
    if spec.weight != InstanceSpec::WEIGHT {
        text.extend([" weight ", &spec.weight.to_string()]);
    }
    text.push_str(if spec.meta.is_empty() { " meta nothing" } else { " meta " });
    for (at, (key, value)) in spec.meta.iter().enumerate() {
        text.extend([if at == 0 { "" } else { "," }, key, "=", value]);
    }
    text.extend([" calls ", &list(&spec.upstreams)]);
}

/// Describes a policy apply: the changed files, each with the hash of its text.
pub(super) fn policy(before: &MeshState, after: &MeshState, apply: &ApplyPolicy1) -> EntryBody {
    let names = apply.files.iter().map(|file| &file.name).chain(&apply.remove);
    let message = match apply.message.as_str() {
        "" => String::new(),
        message => format!(", message {message}"),
    };
    let pending = after.policy.trial.as_ref().filter(|_| before.policy.trial.is_none());
    let pending =
        pending.map_or_else(String::new, |pending| format!(", on trial until {}", pending.until));
    files("apply_policy", before, after, names, &format!("{pending}{message}"))
}

/// Describes the confirmation or rollback of a pending version.
pub(super) fn trial(before: &MeshState, after: &MeshState, end: &EndTrial1) -> EntryBody {
    let pending = before.policy.trial.as_ref();
    if end.keep {
        let until =
            pending.map_or_else(String::new, |pending| format!("on trial until {}", pending.until));
        return entry_body("confirm_policy", format!("v{}", end.version), until, "kept".to_owned());
    }
    let names = pending.into_iter().flat_map(|pending| pending.replaced.keys());
    files("take_back_policy", before, after, names, "")
}

/// Describes the files in `names` that changed, each with the hash of its text, and appends `suffix`.
fn files<'a>(
    action: &'static str, before: &MeshState, after: &MeshState,
    names: impl Iterator<Item = &'a String>, suffix: &str,
) -> EntryBody {
    let file = |state: &MeshState, name: &String| {
        let text = state.policy.files.get(name).map(|active_file| &active_file.file.text);
        text.map(|text| digest(text.as_bytes()))
    };
    let mut names: Vec<_> = names.filter(|name| file(before, name) != file(after, name)).collect();
    names.sort();
    let text = |state: &MeshState| {
        let files = names.iter().filter_map(|name| Some(format!("{name} {}", file(state, name)?)));
        format!("v{}: {}", state.policy.version, list(files))
    };
    let target = if names.is_empty() { "policy".to_owned() } else { list(&names) };
    entry_body(action, target, text(before), text(after) + suffix)
}

pub(super) fn denied(revoked: &Revoked) -> String {
    match revoked {
        Revoked::Identity(id) => id.to_string(),
        Revoked::Key(key) => format!("key {key}"),
        Revoked::Serial(serial) => format!("serial {serial}"),
    }
}

/// Describes the current phase of the CA rotation.
pub(super) fn rotation(state: &MeshState) -> String {
    state.rotation().map_or_else(
        || "no rotation".to_owned(),
        |rotation| format!("rotation {} {}", rotation.number, rotation.phase.as_str()),
    )
}

/// Describes the rotation that `stage` starts.
pub(super) fn staged(state: &MeshState, stage: &StageCa1) -> String {
    let (rotation, anchor) = (rotation(state), cert(&stage.next.root));
    match stage.compromised.len() {
        0 => format!("{rotation}, anchor {anchor}"),
        count => format!("{rotation}, anchor {anchor} at once, {count} issuers denied"),
    }
}

pub(super) fn cert(cert: &CertDer) -> String {
    digest(&cert.0)
}

/// Returns `sha256:` followed by 64 hex digits.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", KeyHash(sha256(bytes)))
}
