//! Handlers that list, roll back and confirm policy versions.

use std::collections::BTreeSet;

use mesh_core::api::{ConfirmRequest, PolicyHistory, RollbackRequest, VersionInfo, VersionTexts};
use mesh_core::command::{CommandKind, EndTrial1};
use mesh_core::limits::POLICY_VERSIONS_PAGE_MAX;
use mesh_core::policy::PolicyFile;
use mesh_core::state::{MeshState, PolicyTexts, undo};
use mesh_core::trust::{Principal, may_write_object};

use super::diff::diff;
use super::ownership::may_write_file;
use super::{
    ChangeKind, MESSAGE_BYTES_MAX, PolicyChange, apply_change, apply_response, empty_targets,
    latest_state, parse, propose_version,
};
use crate::api::HandlerResponse;
use crate::api::error::Failure;
use crate::api::nodes::check_text;
use crate::api::request::{ApiRequest, Query};

/// Returns the newest versions below the one in the query.
pub(in crate::api) fn page(state: &MeshState, query: &Query) -> PolicyHistory {
    let policy = &state.policy;
    let below = query.before.unwrap_or(u64::MAX);
    let max = query.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let mut versions = Vec::new();
    let mut texts = state.texts();
    for (number, entry) in policy.versions.iter().rev() {
        if versions.len() == max.min(POLICY_VERSIONS_PAGE_MAX) {
            break;
        }
        let after: BTreeSet<&str> = texts.keys().copied().collect();
        undo(&mut texts, entry);
        if *number >= below {
            continue;
        }
        let files = |wanted: [bool; 2]| {
            let presence =
                |name: &String| [texts.contains_key(name.as_str()), after.contains(name.as_str())];
            entry.replaced.keys().filter(|name| presence(name) == wanted).cloned().collect()
        };
        versions.push(VersionInfo {
            version: *number,
            since: entry.since,
            at: entry.at,
            revision: entry.revision,
            by: entry.by.clone(),
            message: entry.message.clone(),
            added: files([false, true]),
            changed: files([true, true]),
            removed: files([true, false]),
        });
    }
    let confirm_until = policy.trial.as_ref().map(|trial| trial.until);
    PolicyHistory { version: policy.version, confirm_until, versions }
}

/// Returns the files of one version.
pub(in crate::api) fn texts(state: &MeshState, version: u64) -> Result<VersionTexts, Failure> {
    let owned = |(name, text): (&str, &str)| (name.to_owned(), text.to_owned());
    Ok(VersionTexts { version, files: texts_at(state, version)?.into_iter().map(owned).collect() })
}

fn texts_at(state: &MeshState, version: u64) -> Result<PolicyTexts<'_>, Failure> {
    let texts = state.texts_at(version);
    texts.ok_or_else(|| Failure::not_found("policy version", format!("v{version}")))
}

/// Restores the files of an earlier version. Only files that differ are written, so the caller
/// needs permission only for those.
pub(in crate::api) async fn rollback(api_request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let request: RollbackRequest = api_request.json()?;
    check_text("message", &request.message, MESSAGE_BYTES_MAX)?;
    let state = latest_state(api_request).await?;
    let RollbackRequest { version, expected, dry_run, message, confirm_seconds } = request;
    let message = if message.is_empty() { format!("back to v{version}") } else { message };
    // Pin the version, so that a concurrent change is not undone by accident.
    let expected = Some(expected.unwrap_or(state.policy.version));
    let by = api_request.principal.clone();
    let change = move |state: &MeshState| rollback_change(state, version, (expected, message), &by);
    apply_change(api_request, state, (dry_run, confirm_seconds), change).await
}

/// Returns the change that restores the files of `version`. Other teams' files stay as they are,
/// unless `by` has none to restore. The change is then refused later.
pub(super) fn rollback_change(
    state: &MeshState, version: u64, (expected, message): (Option<u64>, String), by: &Principal,
) -> Result<PolicyChange, Failure> {
    let (current, target) = (state.texts(), texts_at(state, version)?);
    let differs = target.iter().filter(|(name, text)| current.get(*name) != Some(*text));
    let owned = |(name, text): (&&str, &&str)| ((*name).to_owned(), (*text).to_owned());
    let files: Vec<_> = differs.map(owned).collect();
    let gone = current.keys().filter(|name| !target.contains_key(*name));
    let mut remove = Vec::from_iter(gone.map(|name| (*name).to_owned()));
    let (mut files, mut warnings) = (parse(files.into_iter())?, Vec::new());
    let is_own_name = |name: &String| {
        state.policy.files.get(name).is_none_or(|active| may_write_file(state, by, active))
    };
    let is_own = |file: &PolicyFile| {
        is_own_name(&file.name) && file.objects.iter().all(|object| may_write_object(by, object))
    };
    if files.iter().any(is_own) || remove.iter().any(is_own_name) {
        let others = files.extract_if(.., |file| !is_own(file)).map(|file| file.name);
        let others = others.chain(remove.extract_if(.., |name| !is_own_name(name)));
        warnings.extend(others.map(|name| format!("{name} is another team's, and stays as it is")));
    }
    warnings.extend(empty_targets::warnings(state, &files));
    Ok(PolicyChange { expected, files, remove, message, warnings, kind: ChangeKind::Rewrite })
}

/// If an operator's version is pending confirmation, returns the command that rolls it back and a
/// warning that says so.
pub(super) fn undo_of_pending_operator_version(state: &MeshState) -> Option<(CommandKind, String)> {
    let version = state.policy.trial.as_ref()?.version;
    let by = &state.policy.versions.get(&version).filter(|entry| entry.operators)?.by;
    let warning = format!("this rolls back v{version} by {by}, which was pending confirmation");
    Some((CommandKind::EndTrial1(EndTrial1 { version, keep: false }), warning))
}

/// Confirms the version that is pending confirmation, or rolls it back.
pub(in crate::api) async fn confirm(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let ConfirmRequest { version, keep } = request.json()?;
    let state = latest_state(request).await?;
    let pending = state.policy.trial.as_ref().map(|trial| trial.version);
    let version = version.or(pending).unwrap_or(state.policy.version);
    let kind = CommandKind::EndTrial1(EndTrial1 { version, keep });
    let applied = propose_version(request, kind).await?;
    let trial = state.policy.trial.as_ref().filter(|_| !keep);
    let replaced = || trial.into_iter().flat_map(|trial| &trial.replaced);
    let before = replaced().filter_map(|(name, _)| state.policy.files.get(name));
    let after = replaced().filter_map(|(_, file)| file.as_ref());
    let diff = diff(before.map(|one| &one.file), after.map(|one| &one.file));
    apply_response(applied, diff, Vec::new(), None)
}
