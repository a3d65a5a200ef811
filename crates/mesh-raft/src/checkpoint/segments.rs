//! Stores the audit logs, the policy versions and the state's extensions in separate files. A
//! checkpoint reuses the unchanged files instead of writing them again.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use mesh_core::audit::{AuditEntry, AuditScope};
use mesh_core::state::{ClusterState, MeshState, PolicyVersion};
use serde::Serialize;

use crate::codec::{self, CodecError};

/// The name and content of a segment file.
pub(super) type Segment = (String, Vec<u8>);

/// Returns the core of `state` without its histories.
pub(super) fn without_histories(state: &ClusterState) -> MeshState {
    let mut rest = MeshState::clone(state);
    rest.policy.versions.clear();
    for (_, scope) in AUDIT {
        if let Some(log) = rest.log_mut(scope) {
            Arc::make_mut(log).entries.clear();
        }
    }
    rest
}

/// Encodes the segments of `state` one at a time, because together they can be tens of megabytes.
pub(super) fn encode(state: &ClusterState) -> impl Iterator<Item = Result<Segment, CodecError>> {
    let audit = AUDIT.into_iter().filter_map(|(kind, scope)| {
        Some(segments(kind, AUDIT_EACH, &state.audit_log(scope)?.entries))
    });
    let extensions = Some(&state.extensions)
        .into_iter()
        .filter(|extensions| !extensions.is_empty())
        .map(|extensions| Ok((EXTENSIONS.to_owned(), codec::encode(extensions)?)));
    segments(VERSIONS, VERSIONS_EACH, &state.policy.versions)
        .chain(audit.flatten())
        .chain(extensions)
}

/// Merges the segment `name` back into `state`.
pub(super) fn join(state: &mut ClusterState, name: &str, bytes: &[u8]) -> Result<(), JoinError> {
    if name == EXTENSIONS {
        state.extensions = codec::decode(bytes)?;
        return Ok(());
    }
    let state = state.core_mut();
    if name.starts_with(VERSIONS) {
        let versions: BTreeMap<u64, PolicyVersion> = codec::decode(bytes)?;
        let versions = versions.into_iter().map(|(number, version)| (number, Arc::new(version)));
        state.policy.versions.extend(versions);
        return Ok(());
    }
    let kind = AUDIT.into_iter().find(|(kind, _)| name.starts_with(kind));
    let log =
        kind.and_then(|(_, scope)| state.log_mut(scope).as_mut()).ok_or(JoinError::Orphaned)?;
    let entries: BTreeMap<u64, AuditEntry> = codec::decode(bytes)?;
    let entries = entries.into_iter().map(|(number, entry)| (number, Arc::new(entry)));
    Arc::make_mut(log).entries.extend(entries);
    Ok(())
}

/// The reason why a segment cannot be joined to its state.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinError {
    /// The state has no history that the segment belongs to.
    #[error("it belongs to nothing in the state")]
    Orphaned,
    /// The segment cannot be decoded.
    #[error(transparent)]
    Content(#[from] CodecError),
}

/// Groups the entries of `all` into ranges of `per_segment` numbers, so that a full segment never changes.
fn segments<T: Serialize>(
    kind: &str, per_segment: u64, all: &OrdMap<u64, Arc<T>>,
) -> impl Iterator<Item = Result<Segment, CodecError>> {
    let mut groups: BTreeMap<u64, BTreeMap<u64, &T>> = BTreeMap::new();
    for (number, entry) in all {
        groups.entry(number / per_segment).or_default().insert(*number, entry.as_ref());
    }
    let encode = move |(group, entries): (u64, BTreeMap<u64, &T>)| {
        Ok((format!("{kind}{}.msgpack", group * per_segment), codec::encode(&entries)?))
    };
    groups.into_iter().map(encode)
}

const AUDIT: [(&str, AuditScope); 3] = [
    ("audit-", AuditScope::Admins),
    ("operators-audit-", AuditScope::Operators),
    ("nodes-audit-", AuditScope::Nodes),
];
const AUDIT_EACH: u64 = 1000;
const EXTENSIONS: &str = "extensions.msgpack";
const VERSIONS: &str = "policy-";
const VERSIONS_EACH: u64 = 50;
