//! Handlers that apply policy. The text is parsed and validated here, and the parsed result is
//! written to the log.

mod assertions;
mod consent;
mod diff;
mod empty_targets;
mod external;
mod history;
pub(super) mod lint;
mod ownership;
mod patterns;
pub(super) mod plan;
mod providers;
mod quota;
pub(super) mod rollouts;
mod size_check;
mod source;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use diff::{DIFF_WARNINGS_MAX, Diff, diff};
pub(super) use history::{confirm, page, rollback, texts};
use mesh_core::api::{ApplyResponse, DeleteRequest, ScopedApplyRequest, StoredFileName};
use mesh_core::command::{ApplyPolicy1, Command, CommandKind, Outcome};
use mesh_core::limits::{
    CONFIRM_MS_MAX, DIAGNOSTICS_MAX, POLICY_APPLY_BYTES_MAX, POLICY_FILES_MAX,
};
use mesh_core::policy::text::{self, CheckError, CheckErrorKind, Diagnostic};
use mesh_core::policy::{PolicyFile, PolicyObject};
use mesh_core::revision::Revision;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;

use super::HandlerResponse;
use super::enrol::catch_up;
use super::error::{Failure, FailureKind};
use super::nodes::check_text;
use super::request::ApiRequest;

const MESSAGE_BYTES_MAX: usize = 1024;
const POLICY_FRESH_MAX: Duration = Duration::from_secs(5);

/// The policy files to apply and to remove.
struct PolicyChange {
    expected: Option<u64>,
    files: Vec<PolicyFile>,
    remove: Vec<String>,
    message: String,
    warnings: Vec<String>,
    kind: ChangeKind,
}

/// Where the files of a change come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeKind {
    /// The caller sent them.
    Apply { force: bool },
    /// A delete or a rollback derived them from stored files.
    Rewrite,
}

pub(super) async fn apply(api_request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let request: ScopedApplyRequest = api_request.json()?;
    check_text("message", &request.message, MESSAGE_BYTES_MAX)?;
    check_sizes(&request.files)?;
    let (principal, expected) = (api_request.principal.clone(), request.expected);
    let options = (request.dry_run, request.confirm_seconds);
    let preempts = request.force && expected.is_none() && ownership::is_admin(&principal);
    let initial_files = OnceLock::new();
    apply_with_retries(api_request, expected, options, preempts, move |state| {
        change_from_request(&request, state, &principal, &initial_files)
    })
    .await
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let DeleteRequest { expected, ids } = request.json()?;
    let change = move |state: &MeshState| removal_change(state, expected, &ids);
    apply_with_retries(request, expected, (false, None), false, change).await
}

/// Runs `apply_change` against the latest state. If another write got in first, the change is
/// recomputed from the new state, unless the caller expects a specific version. If `preempts` is
/// set, an operator's version that is pending confirmation is rolled back first.
async fn apply_with_retries(
    request: &ApiRequest, expected: Option<u64>, options: (bool, Option<u64>), preempts: bool,
    change: impl Fn(&MeshState) -> Result<PolicyChange, Failure> + Send + Sync + 'static,
) -> Result<HandlerResponse, Failure> {
    let (change, deadline) = (Arc::new(change), Instant::now() + POLICY_FRESH_MAX);
    let change_with = |warning: Option<String>| {
        let change = Arc::clone(&change);
        move |state: &MeshState| -> Result<PolicyChange, Failure> {
            let mut change = change(state)?;
            change.warnings = warning.into_iter().chain(change.warnings).collect();
            Ok(change)
        }
    };
    let ((dry_run, confirm_seconds), mut warning) = (options, None);
    loop {
        let mut state = latest_state(request).await?;
        if preempts && let Some((undo, text)) = history::undo_of_pending_operator_version(&state) {
            warning = Some(text);
            // A dry run comes first, so that an invalid change rolls nothing back.
            let undone =
                Arc::new(preview(MeshState::clone(&state), &request.principal, undo.clone())?);
            let plan = change_with(warning.clone());
            let plan = apply_change(request, undone, (true, confirm_seconds), plan).await?;
            if dry_run {
                return Ok(plan);
            }
            propose_version(request, undo).await?;
            state = latest_state(request).await?;
        }
        let result = apply_change(request, state, options, change_with(warning.clone())).await;
        let lost_race =
            |code: &str| code == "conflict" || (warning.is_some() && code == "on_trial");
        let retries = matches!(&result, Err(failure) if lost_race(failure.code));
        if !retries || expected.is_some() || Instant::now() > deadline {
            return result;
        }
    }
}

/// Computes the change from `state`, validates it, and applies it unless this is a dry run. If
/// `confirm_seconds` is set, the change must be confirmed within that time.
async fn apply_change(
    request: &ApiRequest, state: Arc<MeshState>, (dry_run, confirm_seconds): (bool, Option<u64>),
    change: impl FnOnce(&MeshState) -> Result<PolicyChange, Failure> + Send + 'static,
) -> Result<HandlerResponse, Failure> {
    let max_seconds = CONFIRM_MS_MAX / 1000;
    if let Some(found) = confirm_seconds.filter(|seconds| !(1..=max_seconds).contains(seconds)) {
        let text = format!("confirm_seconds is {found}, expected 1 to {max_seconds}");
        return Err(Failure::field("confirm_seconds", text));
    }
    let (principal, task_state) = (request.principal.clone(), Arc::clone(&state));
    let (body_permit, live) = (request.body_permit.clone(), request.server.node.cluster_state());
    let prepare = move || {
        // This task runs on if the client disconnects.
        let _body_permit = body_permit;
        let mut change = change(&task_state)?;
        let diff = validate_change(&task_state, &mut change, &principal)?;
        check_service_names(&live, &change.files)?;
        warn_of_redirects(&live, &task_state, &mut change, &principal)?;
        rollouts::check_history(
            &live,
            &task_state,
            (&mut change, confirm_seconds.is_some()),
            &principal,
        )?;
        Ok::<_, Failure>((change, diff))
    };
    let (change, diff) = tokio::task::spawn_blocking(prepare).await??;
    if dry_run {
        return apply_response((state.policy.version, state.revision), diff, change.warnings, None);
    }
    write_change(request, change, diff, confirm_seconds).await
}

fn check_service_names(state: &ClusterState, files: &[PolicyFile]) -> Result<(), Failure> {
    for object in files.iter().flat_map(|file| &file.objects) {
        let refuse = |why| Failure::field("files", format!("{}: {why}", object.origin()));
        state.check_service_name(object.service()).map_err(refuse)?;
    }
    Ok(())
}

/// Adds a warning for each service that more hosts would redirect.
fn warn_of_redirects(
    live: &ClusterState, state: &MeshState, change: &mut PolicyChange, by: &Principal,
) -> Result<(), Failure> {
    let next = preview_change(state, change, by)?;
    change.warnings.extend(live.redirect_warnings(next).into_iter().take(DIFF_WARNINGS_MAX));
    Ok(())
}

/// Returns the state including all writes so far, so that the diff in the response is accurate.
async fn latest_state(request: &ApiRequest) -> Result<Arc<MeshState>, Failure> {
    request.server.node.linearizable(POLICY_FRESH_MAX).await?;
    Ok(request.server.node.state())
}

async fn write_change(
    request: &ApiRequest, change: PolicyChange, diff: Diff, confirm_seconds: Option<u64>,
) -> Result<HandlerResponse, Failure> {
    let PolicyChange { expected, files, remove, message, warnings, kind: _ } = change;
    let confirm_ms = confirm_seconds.map(|seconds| seconds * 1000);
    let apply = ApplyPolicy1 { expected, files, remove, message, confirm_ms };
    let applied = propose_version(request, CommandKind::ApplyPolicy1(apply)).await?;
    catch_up(request, applied.1).await;
    let state = request.server.node.state();
    let trial = state.policy.trial.as_ref().filter(|trial| trial.version == applied.0);
    apply_response(applied, diff, warnings, trial.map(|trial| trial.until))
}

/// Proposes `kind`, which creates a policy version. Returns the version and its state revision.
async fn propose_version(
    request: &ApiRequest, kind: CommandKind,
) -> Result<(u64, Revision), Failure> {
    match request.propose(kind).await? {
        Outcome::Policy { revision, version } => {
            tracing::info!(version, by = %request.principal, "policy was applied");
            Ok((version, revision))
        }
        Outcome::Done(_)
        | Outcome::Server { .. }
        | Outcome::Secret { .. }
        | Outcome::Rejected(_) => {
            Err(Failure::new(FailureKind::Internal, "internal", "an apply gave no policy version"))
        }
    }
}

fn apply_response(
    (version, revision): (u64, Revision), diff: Diff, warnings: Vec<String>,
    confirm_until: Option<UnixMillis>,
) -> Result<HandlerResponse, Failure> {
    let Diff { added, changed, removed } = diff;
    let response =
        ApplyResponse { version, revision, added, changed, removed, warnings, confirm_until };
    HandlerResponse::json(&response, revision)
}

fn check_sizes(files: &[(String, String)]) -> Result<(), Failure> {
    let bytes: usize = files.iter().map(|(_, text)| text.len()).sum();
    let too_large = |text| Err(Failure::new(FailureKind::TooLarge, "too_large", text));
    if files.len() > POLICY_FILES_MAX {
        let found = files.len();
        return too_large(format!("{found} files, expected at most {POLICY_FILES_MAX}"));
    }
    if bytes > POLICY_APPLY_BYTES_MAX {
        let max = POLICY_APPLY_BYTES_MAX;
        return too_large(format!("the files have {bytes} bytes, expected at most {max}"));
    }
    match files.iter().find(|(name, _)| !is_file_name(name)) {
        Some((name, _)) => {
            let text = format!(
                "file name is {name:?}, expected a relative path such as \"orders.toml\", at most 255 bytes"
            );
            Err(Failure::field("files", text))
        }
        None => Ok(()),
    }
}

/// Returns whether `name` is a relative path without `.` or `..` segments, backslashes or control
/// characters.
fn is_file_name(name: &str) -> bool {
    let plain = |c: char| !c.is_control() && c != '\\';
    let part = |part: &str| !part.is_empty() && part != "." && part != "..";
    (1..=255).contains(&name.len()) && name.chars().all(plain) && name.split('/').all(part)
}

/// Returns the change that applies the files of `request`. Only files that existed on the first
/// attempt (`initial_files`) are pruned, so files that others add in the meantime stay.
fn change_from_request(
    request: &ScopedApplyRequest, state: &MeshState, principal: &Principal,
    initial_files: &OnceLock<BTreeSet<String>>,
) -> Result<PolicyChange, Failure> {
    source::check_name(state, request.source.as_deref())?;
    let files = parse(request.files.iter().map(|(name, text)| (request.stored_name(name), text)))?;
    let (remove, mut warnings) = source::removals(request, &files, state, principal, initial_files);
    warnings.extend(empty_targets::warnings(state, &files));
    warnings.extend(diff::warnings(state, &files));
    // The set of files to remove is only valid for this version.
    let is_pinned = request.prune || !remove.is_empty();
    let expected = request.expected.or(is_pinned.then_some(state.policy.version));
    let (message, kind) = (request.message.clone(), ChangeKind::Apply { force: request.force });
    Ok(PolicyChange { expected, files, remove, message, warnings, kind })
}

/// Parses the files and reports the errors in all of them at once.
fn parse(
    files: impl Iterator<Item = (String, impl AsRef<str>)>,
) -> Result<Vec<PolicyFile>, Failure> {
    let (mut parsed, mut errors): (Vec<PolicyFile>, Vec<Diagnostic>) = Default::default();
    for (name, source) in files {
        match text::parse(&name, source.as_ref()) {
            Ok(file) => parsed.push(file),
            Err(diagnostics) => errors.extend(diagnostics),
        }
    }
    reject_diagnostics(&errors)?;
    Ok(parsed)
}

fn reject_diagnostics(errors: &[Diagnostic]) -> Result<(), Failure> {
    if errors.is_empty() {
        return Ok(());
    }
    let texts: Vec<String> = errors.iter().take(DIAGNOSTICS_MAX).map(ToString::to_string).collect();
    Err(Failure::new(FailureKind::Invalid, "policy_invalid", texts.join("\n")))
}

/// Checks that the caller may make the change and that the resulting policy is valid. The change is
/// completed with its warnings and with the restrictions that apply to the caller.
fn validate_change(
    state: &MeshState, change: &mut PolicyChange, principal: &Principal,
) -> Result<Diff, Failure> {
    let current_version = state.policy.version;
    if let Some(expected) = change.expected.filter(|expected| *expected != current_version) {
        return Err(
            mesh_core::command::Rejected::Conflict { now: current_version, expected }.into()
        );
    }
    check_level(state, &change.files)?;
    let mut names = BTreeSet::new();
    if let Some(file) = change.files.iter().find(|file| !names.insert(file.name.clone())) {
        return Err(Failure::field("files", format!("file {:?} is given twice", file.name)));
    }
    let mut warnings = authorize(state, change, principal)?;
    warnings.extend(check_resulting_policy(state, change, principal)?);
    let next = preview_change(state, change, principal)?;
    if !ownership::is_admin(principal)
        && let Some(reason) = state.admin_only_change(&next, &change.files)
    {
        return Err(ownership::forbidden(reason));
    }
    size_check::check(state, &next)?;
    if quota::check(state, &next, principal)? == quota::Growth::Large {
        change.expected = Some(current_version);
    }
    warnings.extend(patterns::older_agent_warning(state, &change.files));
    warnings.extend(assertions::check(state, &next, change, principal)?);
    warnings.extend(patterns::warnings(&next, &change.files));
    warnings.extend(rollouts::warnings(state, &next));
    let active = |name: &String| state.policy.files.get(name).map(|active_file| &active_file.file);
    let written = change.files.iter().filter(|file| active(&file.name) != Some(*file));
    let replaced = written.clone().map(|file| &file.name).chain(&change.remove);
    let diff = diff(replaced.filter_map(active), written);
    if diff == Diff::default() && next.policy.version != current_version {
        warnings.push(ONLY_FILES_DIFFER.to_owned());
    }
    warnings.append(&mut change.warnings);
    warnings.truncate(DIFF_WARNINGS_MAX);
    change.warnings = warnings;
    Ok(diff)
}

const ONLY_FILES_DIFFER: &str =
    "no object changes, but the files differ from the stored ones, so this makes a new version";

/// Runs the checks that keep teams apart, and returns their warnings.
fn authorize(
    state: &MeshState, change: &mut PolicyChange, principal: &Principal,
) -> Result<Vec<String>, Failure> {
    ownership::check(state, change, principal)?;
    if change.kind == (ChangeKind::Apply { force: false }) {
        source::check_replacements(state, &change.files)?;
    }
    providers::check(state, &change.files, principal)?;
    let mut warnings = consent::check(state, &change.files, principal)?;
    warnings.extend(external::check(state, &change.files, principal)?);
    warnings.extend(external::mark_remote_only(state, change, principal));
    warnings.extend(ownership::drop_files_without_objects(state, change, principal));
    Ok(warnings)
}

/// Validates the policy that results from `change`. An error that involves another file gets a hint.
/// Returns warnings about the errors that an admin has overridden.
fn check_resulting_policy(
    state: &MeshState, change: &PolicyChange, principal: &Principal,
) -> Result<Vec<String>, Failure> {
    let errors = state.policy_change_errors(&change.files, &change.remove);
    let may_force = ownership::is_admin(principal)
        && !errors.is_empty()
        && errors.iter().all(|error| error.kind == CheckErrorKind::RemovedUserSource);
    if may_force && change.kind == (ChangeKind::Apply { force: true }) {
        let warning = |CheckError { diagnostic, .. }: &CheckError| {
            format!("{}: {}, so those users are rejected", diagnostic.file, diagnostic.message)
        };
        return Ok(errors.iter().map(warning).collect());
    }
    let is_elsewhere = |error: &CheckError| {
        error.kind != CheckErrorKind::TooLarge
            && change.files.iter().all(|file| file.name != error.diagnostic.file)
    };
    let has_duplicate = errors.iter().any(|error| error.kind == CheckErrorKind::Duplicate);
    let has_error_elsewhere = errors.iter().any(is_elsewhere);
    let Err(mut failure) = reject_diagnostics(&CheckError::diagnostics(errors)) else {
        return Ok(Vec::new());
    };
    if has_duplicate {
        failure.message += "\n  hint: if a file was renamed, apply its directory with --prune";
    } else if has_error_elsewhere {
        failure.message += "\n  hint: an active file depends on this policy: its owner must change it first, or an admin can change both in one apply";
    }
    if may_force {
        failure.message +=
            "; `mesh apply --force` removes it anyway, and those users are then rejected";
    }
    Err(failure)
}

/// Returns the state after `change`. A pending version is ignored, because it may end at any time.
fn preview_change(
    state: &MeshState, change: &PolicyChange, principal: &Principal,
) -> Result<MeshState, Failure> {
    let apply = ApplyPolicy1 {
        expected: None,
        files: change.files.clone(),
        remove: change.remove.clone(),
        message: String::new(),
        confirm_ms: None,
    };
    let mut state = state.clone();
    state.policy.trial = None;
    preview(state, principal, CommandKind::ApplyPolicy1(apply))
}

/// Returns the state that would result if `principal` proposed `kind`.
fn preview(
    mut state: MeshState, principal: &Principal, kind: CommandKind,
) -> Result<MeshState, Failure> {
    let command = Command { at: state.clock, by: principal.clone(), kind };
    let index = state.revision.index + 1;
    state.apply(index, &command).revision()?;
    Ok(state)
}

/// Rejects keys that some servers do not support yet.
fn check_level(state: &MeshState, files: &[PolicyFile]) -> Result<(), Failure> {
    for object in files.iter().flat_map(|file| &file.objects) {
        if let Err(error) = object.feature().require(state.feature_level.max(1)) {
            let keys = object.service_options().map(|one| text::option_keys(&one.options));
            let what =
                keys.filter(|keys| !keys.is_empty()).map_or(object.id(), |keys| keys.join(", "));
            let text = format!("{}: {what}: {error}", object.origin());
            return Err(Failure::new(FailureKind::Conflict, "feature_level", text));
        }
    }
    Ok(())
}

/// Returns the change that removes `ids`, which name objects, whole files or whole sources.
fn removal_change(
    state: &MeshState, expected: Option<u64>, ids: &[String],
) -> Result<PolicyChange, Failure> {
    let (mut files, mut remove, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    let wanted: BTreeSet<&str> = ids.iter().map(String::as_str).collect();
    let mut missing = wanted.clone();
    for (name, applied) in &state.policy.files {
        let source = source::source_of(name).map(|source| StoredFileName::prefix(Some(source)));
        let whole = [Some(name.as_str()), source.as_deref()];
        if whole.iter().flatten().any(|id| wanted.contains(*id)) {
            for id in whole.into_iter().flatten() {
                missing.remove(id);
            }
            remove.push(name.clone());
            continue;
        }
        let objects = &applied.file.objects;
        for object in objects {
            missing.remove(object.id().as_str());
        }
        let is_removed = |object: &PolicyObject| {
            // Options are keys of the table that they follow, so they are removed with it.
            wanted.contains(object.id().as_str())
                || matches!(object, PolicyObject::Options(one) if wanted.contains(one.table_id().as_str()))
        };
        if !objects.iter().any(is_removed) {
            continue;
        }
        let remaining: Vec<_> =
            objects.iter().filter(|object| !is_removed(object)).cloned().collect();
        if remaining.is_empty() {
            remove.push(name.clone());
            continue;
        }
        // Object positions change with the text, so parse it again.
        let file = text::parse(name, &text::print(&remaining)).map_err(|errors| {
            let reason = errors.first().map_or_else(String::new, ToString::to_string);
            Failure::new(
                FailureKind::Internal,
                "internal",
                format!("{name} cannot be rewritten: {reason}"),
            )
        })?;
        warnings.push(format!("{name} was rewritten without its comments: apply your own copy"));
        files.push(file);
    }
    if let Some(id) = missing.first() {
        return Err(Failure::not_found("policy object or file", id));
    }
    let message =
        format!("removed {}", ids.join(", ")).chars().take(MESSAGE_BYTES_MAX / 4).collect();
    // The rest of each file is written back as it is in this version.
    let expected = expected.or(Some(state.policy.version));
    Ok(PolicyChange { expected, files, remove, message, warnings, kind: ChangeKind::Rewrite })
}

#[cfg(test)]
mod team_tests;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::ApplyRequest;
    use mesh_core::state::ActiveFile;

    use super::*;
    use crate::testing::admin;

    fn add_file(state: &mut MeshState, name: &str, text: &str) {
        let file = text::parse(name, text).unwrap();
        let file = Arc::new(ActiveFile { file, version: 1 });
        state.policy.files.insert(name.to_owned(), file);
    }

    fn apply_request(name: &str, text: &str, prune: bool) -> ScopedApplyRequest {
        let request = ApplyRequest {
            expected: None,
            files: vec![(name.to_owned(), text.to_owned())],
            prune,
            dry_run: false,
            message: String::new(),
            confirm_seconds: None,
        };
        ScopedApplyRequest::new(request, None, false)
    }

    #[test]
    fn file_from_another_directory_warns_while_old_one_stays() {
        let rule = "[[allow.orders]]\nfrom = [\"web\"]\n";
        let other = "[[allow.pay]]\nfrom = [\"web\"]\n";
        // The active file, the applied file, its text, and whether a warning is expected.
        let cases = [
            ("team/orders.toml", "orders.toml", rule, true),
            ("orders.toml", "team/orders.toml", rule, true),
            ("all/team/orders.toml", "team/orders.toml", rule, true),
            ("team/orders.toml", "orders.toml", "# nothing\n", true),
            ("team/orders.toml", "orders.toml", other, false),
            ("team/orders.toml", "team/orders.toml", rule, false),
            ("eu/orders.toml", "us/orders.toml", rule, false),
            ("team/my-orders.toml", "orders.toml", rule, false),
        ];
        for (old, new, text, want) in cases {
            let mut state = MeshState::default();
            add_file(&mut state, old, rule);
            let is_warned = |state: &MeshState, prune| {
                let change = change_from_request(
                    &apply_request(new, text, prune),
                    state,
                    &admin(),
                    &OnceLock::new(),
                );
                let stays = format!("{new} is new, and {old}, which is about");
                change.ok().unwrap().warnings.iter().any(|text| text.starts_with(&stays))
            };
            assert_eq!(is_warned(&state, false), want, "{new} beside {old}: {text}");
            assert!(!is_warned(&state, true), "{new} in place of {old}");
            // The warning is only given once.
            add_file(&mut state, new, text);
            assert!(!is_warned(&state, false), "{new} again, beside {old}");
        }
    }

    #[test]
    fn concurrently_added_files_are_not_pruned() {
        let declared = |name: &str| format!("[service.{name}]\n");
        let mut state = MeshState::default();
        let request = apply_request("a", &declared("a"), true);
        let initial_files = OnceLock::new();
        let removed = |state: &MeshState| {
            change_from_request(&request, state, &admin(), &initial_files).ok().unwrap().remove
        };
        for name in ["a", "b", "d"] {
            add_file(&mut state, name, &declared(name));
        }
        assert_eq!(removed(&state), ["b", "d"]);
        // Another write got in first: it removed b and added c.
        state.policy.files.remove("b");
        add_file(&mut state, "c", &declared("c"));
        assert_eq!(removed(&state), ["d"]);
    }

    #[test]
    fn file_names_are_relative_paths() {
        for good in ["orders.toml", "pay/eu.toml", ".hidden", "ü.toml"] {
            assert!(is_file_name(good), "{good}");
        }
        for bad in ["", "/etc/x", "a//b", "../x", "a/./b", "a\nb", "a\\b", "x/"] {
            assert!(!is_file_name(bad), "{bad:?}");
        }
        assert!(!is_file_name(&"x".repeat(256)));
    }
}
