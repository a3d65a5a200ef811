//! Paginated reads of the audit log.

use std::sync::Arc;

use mesh_core::api::AuditResponse;
use mesh_core::audit::{AuditEntry, AuditLog};
use mesh_core::limits::AUDIT_PAGE_MAX;
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;

use super::request::Query;

/// Returns the entries that follow the query's `after`. A log that has not been started is empty.
pub(super) fn page(state: &MeshState, query: &Query) -> AuditResponse {
    let log = log(state, query).map(|log| AuditLog::clone(log)).unwrap_or_default();
    let from = query.after.unwrap_or(0).saturating_add(1);
    let count = usize::try_from(query.limit.unwrap_or(AUDIT_PAGE_MAX)).unwrap_or(usize::MAX);
    let entries = log.entries.range(from..).take(count);
    let entries = entries.map(|(_, entry)| AuditEntry::clone(entry)).collect();
    AuditResponse { dropped: log.dropped, head: log.head, entries, revision: state.revision }
}

/// Returns the revision of the newest entry in the log.
pub(super) fn modified(state: &MeshState, query: &Query) -> Revision {
    let newest = log(state, query).and_then(|log| log.entries.get_max());
    newest.map_or(Revision::ZERO, |(_, entry): &(u64, Arc<AuditEntry>)| entry.revision)
}

fn log<'a>(state: &'a MeshState, query: &Query) -> Option<&'a Arc<AuditLog>> {
    state.audit_log(query.scope)
}
