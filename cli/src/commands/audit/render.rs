//! Formats the audit log.

use mesh_core::api::AuditResponse;
use mesh_core::audit::AuditEntry;

use crate::output::table;

/// Formats the entries, one per row.
pub(super) fn audit(log: &AuditResponse) -> String {
    if log.head.number == 0 {
        return "the audit log is empty; it starts once every server supports feature level 2"
            .to_owned();
    }
    let rows = log.entries.iter().map(|entry| {
        vec![
            entry.number.to_string(),
            entry.at.to_string(),
            entry.by.clone(),
            entry.request.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            entry.what.clone(),
            entry.target.clone(),
            change(entry),
        ]
    });
    table(&["NO", "WHEN", "BY", "REQUEST", "WHAT", "TARGET", "CHANGE"], rows)
}

/// Formats an entry's change as `before -> after`, or whichever of the two it has.
fn change(entry: &AuditEntry) -> String {
    match (entry.before.as_str(), entry.after.as_str()) {
        ("", after) => after.to_owned(),
        (before, "") => format!("was {before}"),
        (before, after) => format!("{before} -> {after}"),
    }
}

/// Reports that a log is intact, with the range of entries verified.
pub(super) fn audit_verified(log: &AuditResponse) -> String {
    let AuditResponse { dropped, head, .. } = log;
    let older = match dropped.number {
        0 => String::new(),
        number => format!("; entries 1 to {number} were dropped by retention"),
    };
    let from = (dropped.number + 1).min(head.number);
    format!("entries {from} to {} are intact{older}\n{head}", head.number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples;

    #[test]
    fn entries_show_actor_action_and_change() {
        let want = "\
NO  WHEN                  BY            REQUEST           WHAT             TARGET  CHANGE
8   2026-11-22T16:01:01Z  token:k3v9    00aa11bb22cc33dd  set_node_policy  web-7   may host web -> may host *
9   2026-11-22T17:01:01Z  server:ctl-1  -                 remove_server    ctl-3   was id 3";
        assert_eq!(audit(&samples::audit()), want);
    }

    #[test]
    fn verified_log_shows_range_and_head_hash() {
        let log = samples::audit();
        let want = "entries 8 to 9 are intact; entries 1 to 7 were dropped by retention\n9:";
        let text = audit_verified(&log);
        assert!(text.starts_with(want) && text.ends_with(&log.head.hash.to_string()), "{text}");
        let whole = AuditResponse { dropped: mesh_core::audit::ChainPosition::BEGIN, ..log };
        assert!(audit_verified(&whole).starts_with("entries 1 to 9 are intact\n9:"));
    }
}
