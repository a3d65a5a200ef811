//! Handlers that apply policy. The text is parsed and validated here, and the parsed result is
//! written to the log.

mod diff;
mod history;
mod size_check;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use diff::{DIFF_WARNINGS_MAX, Diff, diff};
pub(super) use history::{confirm, page, rollback, texts};
use mesh_core::api::{ApplyRequest, ApplyResponse, DeleteRequest};
use mesh_core::command::{ApplyPolicy1, CommandKind, Outcome};
use mesh_core::limits::{
    CONFIRM_MS_MAX, DIAGNOSTICS_MAX, POLICY_APPLY_BYTES_MAX, POLICY_FILES_MAX,
};
use mesh_core::policy::text::{self, Diagnostic};
use mesh_core::policy::{PolicyFile, PolicyObject, ProxyOptions};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Principal, may_write};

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
}

pub(super) async fn apply(api_request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let request: ApplyRequest = api_request.json()?;
    check_text("message", &request.message, MESSAGE_BYTES_MAX)?;
    check_sizes(&request.files)?;
    let options = (request.dry_run, request.confirm_seconds);
    let initial_files = OnceLock::new();
    apply_with_retries(api_request, request.expected, options, move |state| {
        change_from_request(&request, state, &initial_files)
    })
    .await
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let DeleteRequest { expected, ids } = request.json()?;
    let change = move |state: &MeshState| removal_change(state, expected, &ids);
    apply_with_retries(request, expected, (false, None), change).await
}

/// Runs `apply_change` against the latest state. If another write got in first, the change is
/// recomputed from the new state, unless the caller expects a specific version.
async fn apply_with_retries(
    request: &ApiRequest, expected: Option<u64>, options: (bool, Option<u64>),
    change: impl Fn(&MeshState) -> Result<PolicyChange, Failure> + Send + Sync + 'static,
) -> Result<HandlerResponse, Failure> {
    let (change, deadline) = (Arc::new(change), Instant::now() + POLICY_FRESH_MAX);
    loop {
        let (state, change) = (latest_state(request).await?, Arc::clone(&change));
        let result = apply_change(request, state, options, move |state| change(state)).await;
        let is_conflict = matches!(&result, Err(failure) if failure.code == "conflict");
        if !is_conflict || expected.is_some() || Instant::now() > deadline {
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
    let body_permit = request.body_permit.clone();
    let prepare = move || {
        // This task runs on if the client disconnects.
        let _body_permit = body_permit;
        let change = change(&task_state)?;
        let diff = validate_change(&task_state, &change, &principal)?;
        size_check::check(&task_state, &change, &principal)?;
        Ok::<_, Failure>((change, diff))
    };
    let (change, diff) = tokio::task::spawn_blocking(prepare).await??;
    if dry_run {
        return apply_response((state.policy.version, state.revision), diff, change.warnings, None);
    }
    write_change(request, change, diff, confirm_seconds).await
}

/// Returns the state including all writes so far, so that the diff in the response is accurate.
async fn latest_state(request: &ApiRequest) -> Result<Arc<MeshState>, Failure> {
    request.server.node.linearizable(POLICY_FRESH_MAX).await?;
    Ok(request.server.node.state())
}

async fn write_change(
    request: &ApiRequest, change: PolicyChange, diff: Diff, confirm_seconds: Option<u64>,
) -> Result<HandlerResponse, Failure> {
    let PolicyChange { expected, files, remove, message, warnings } = change;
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
        Outcome::Done(_) | Outcome::Server { .. } | Outcome::Rejected(_) => {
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
    request: &ApplyRequest, state: &MeshState, initial_files: &OnceLock<BTreeSet<String>>,
) -> Result<PolicyChange, Failure> {
    let ApplyRequest { expected, files, prune, message, dry_run: _, confirm_seconds: _ } = request;
    let parsed = parse(files)?;
    let given = |name: &String| files.iter().any(|(given, _)| given == name);
    let initial_files = initial_files.get_or_init(|| state.policy.files.keys().cloned().collect());
    let prunable = state.policy.files.keys().filter(|name| initial_files.contains(*name));
    let remove: Vec<String> = prunable.filter(|name| *prune && !given(name)).cloned().collect();
    let mut warnings =
        moved_file_warnings(state, &parsed, |name| !given(name) && !remove.contains(name));
    warnings.extend(diff::warnings(state, &parsed));
    warnings.truncate(DIFF_WARNINGS_MAX);
    // The set of files to prune is only valid for this version.
    let expected = expected.or(prune.then_some(state.policy.version));
    Ok(PolicyChange { expected, files: parsed, remove, message: message.clone(), warnings })
}

/// Warns about new files that look like active files (those for which `stays` is true) applied from
/// another directory, because the old files would stay active next to them. This is not an error,
/// because two directories may have files with the same name for the same service.
fn moved_file_warnings(
    state: &MeshState, files: &[PolicyFile], stays: impl Fn(&String) -> bool,
) -> Vec<String> {
    let is_new = |file: &&PolicyFile| !state.policy.files.contains_key(&file.name);
    let file_warnings = |file: &PolicyFile| {
        let new = &file.name;
        let same = state.policy.files.iter().filter(|&(name, old)| {
            let is_same = is_path_suffix(new, name) || is_path_suffix(name, new);
            is_same && shares_service(file, &old.file) && stays(name)
        });
        let messages = same.map(|(name, _)| {
            format!(
                "{new} is new, and {name}, which is about the same services, stays active next to it: if they are the same file applied from two directories, run `mesh delete {name}`"
            )
        });
        messages.collect::<Vec<String>>()
    };
    files.iter().filter(is_new).flat_map(file_warnings).take(DIFF_WARNINGS_MAX).collect()
}

/// Returns whether the path `path` ends with the path `suffix` and has directories before it.
fn is_path_suffix(suffix: &str, path: &str) -> bool {
    path.strip_suffix(suffix).is_some_and(|folders| folders.ends_with('/'))
}

/// Returns whether both files concern a common service. A file that is empty may previously have
/// concerned any service.
fn shares_service(new: &PolicyFile, old: &PolicyFile) -> bool {
    let services: BTreeSet<_> = old.objects.iter().map(PolicyObject::service).collect();
    new.objects.is_empty() || new.objects.iter().any(|one| services.contains(one.service()))
}

/// Parses the files and reports the errors in all of them at once.
fn parse(files: &[(String, String)]) -> Result<Vec<PolicyFile>, Failure> {
    let (mut parsed, mut errors): (Vec<PolicyFile>, Vec<Diagnostic>) = Default::default();
    for (name, source) in files {
        match text::parse(name, source) {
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

/// Validates the resulting policy set, and checks that the caller may write everything that
/// changes.
fn validate_change(
    state: &MeshState, change: &PolicyChange, principal: &Principal,
) -> Result<Diff, Failure> {
    let current_version = state.policy.version;
    if let Some(expected) = change.expected.filter(|expected| *expected != current_version) {
        return Err(
            mesh_core::command::Rejected::Conflict { now: current_version, expected }.into()
        );
    }
    check_level(state, &change.files)?;
    let before: BTreeMap<&str, &PolicyFile> =
        state.policy.files.iter().map(|(name, f)| (name.as_str(), &f.file)).collect();
    let mut after = before.clone();
    change.remove.iter().for_each(|name| {
        after.remove(name.as_str());
    });
    let mut names = BTreeSet::new();
    for file in &change.files {
        if !names.insert(&file.name) {
            return Err(Failure::field("files", format!("file {:?} is given twice", file.name)));
        }
        after.insert(&file.name, file);
    }
    let all_files: Vec<PolicyFile> = after.values().map(|file| PolicyFile::clone(file)).collect();
    reject_diagnostics(&text::check_proposed(&all_files))?;
    let touched = change.files.iter().chain(
        change.remove.iter().chain(names).filter_map(|name| before.get(name.as_str()).copied()),
    );
    let foreign =
        touched.flat_map(|file| &file.objects).find(|o| !may_write(principal, o.service()));
    if let Some(object) = foreign {
        let text = format!("{principal} may not write policy about service {}", object.service());
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    Ok(diff(before.values().copied(), after.values().copied()))
}

/// Rejects keys that some servers do not support yet.
fn check_level(state: &MeshState, files: &[PolicyFile]) -> Result<(), Failure> {
    let (current_level, needed) = (state.feature_level, ProxyOptions::LEVEL);
    for object in files.iter().flat_map(|file| &file.objects).filter(|_| current_level < needed) {
        if let PolicyObject::Options(one) = object {
            let (origin, keys) = (&one.origin, text::option_keys(&one.options).join(", "));
            let text = format!(
                "{origin}: {keys} needs feature level {needed}, but the mesh is at level {current_level}: \
                 upgrade all servers first (`mesh server list`)"
            );
            return Err(Failure::new(FailureKind::Conflict, "feature_level", text));
        }
    }
    Ok(())
}

/// Returns the change that removes `ids`, which name objects or whole files.
fn removal_change(
    state: &MeshState, expected: Option<u64>, ids: &[String],
) -> Result<PolicyChange, Failure> {
    let (mut files, mut remove, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    let mut missing: Vec<&String> = ids.iter().collect();
    for (name, applied) in &state.policy.files {
        if ids.contains(name) {
            missing.retain(|id| *id != name);
            remove.push(name.clone());
            continue;
        }
        let objects = &applied.file.objects;
        missing.retain(|id| !objects.iter().any(|object| object.id() == **id));
        let is_removed = |object: &PolicyObject| {
            // A service's options are keys of its table, so they are removed with it.
            let is_options = matches!(object, PolicyObject::Options(_));
            ids.contains(&object.id())
                || (is_options && ids.contains(&format!("service.{}", object.service())))
        };
        let remaining: Vec<_> =
            objects.iter().filter(|object| !is_removed(object)).cloned().collect();
        if remaining.len() == objects.len() {
            continue;
        }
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
    Ok(PolicyChange { expected, files, remove, message, warnings })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::state::ActiveFile;

    use super::*;

    fn add_file(state: &mut MeshState, name: &str, text: &str) {
        let file = text::parse(name, text).unwrap();
        let file = Arc::new(ActiveFile { file, version: 1 });
        state.policy.files.insert(name.to_owned(), file);
    }

    fn apply_request(name: &str, text: &str, prune: bool) -> ApplyRequest {
        ApplyRequest {
            expected: None,
            files: vec![(name.to_owned(), text.to_owned())],
            prune,
            dry_run: false,
            message: String::new(),
            confirm_seconds: None,
        }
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
                let change =
                    change_from_request(&apply_request(new, text, prune), state, &OnceLock::new());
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
            change_from_request(&request, state, &initial_files).ok().unwrap().remove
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
