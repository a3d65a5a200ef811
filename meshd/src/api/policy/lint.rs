//! Checks candidate policy files against the active policy, for an editor. It changes nothing.
//!
//! Any reader may lint, so the work is bounded: few checks run at once, and callers wait in order
//! with a few requests each. Whether the caller may apply the files is not checked.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::api::{LintDiagnostic, LintRequest, LintResponse, LintSeverity, StoredFileName};
use mesh_core::limits::DIAGNOSTICS_MAX;
use mesh_core::policy::text::{self, Diagnostic};
use mesh_core::state::MeshState;
use tokio::sync::Semaphore;

use super::diff::{self, DIFF_WARNINGS_MAX, Diff};
use super::{check_level, check_sizes, empty_targets, source};
use crate::api::HandlerResponse;
use crate::api::caller_key::CallerKey;
use crate::api::caller_slots::CallerSlots;
use crate::api::error::{Failure, FailureKind, excerpt};
use crate::api::request::ApiRequest;

/// The maximum number of checks that run at once.
const RUNNING_MAX: usize = 1;
/// The maximum number of checks that run or wait, per token and in total.
const PENDING_EACH_MAX: usize = 4;
const PENDING_MAX: usize = 64;

/// The checks in progress. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct LintQueue {
    pending: CallerSlots,
    running: Arc<Semaphore>,
}

impl Default for LintQueue {
    fn default() -> Self {
        Self { pending: CallerSlots::default(), running: Arc::new(Semaphore::new(RUNNING_MAX)) }
    }
}

pub(in crate::api) async fn lint(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (candidate, state) = (request.json::<LintRequest>()?, request.server.node.state());
    let revision = state.revision;
    HandlerResponse::json(&run_queued(request, move || check(&state, candidate)).await?, revision)
}

/// Runs `work` on a blocking thread when it is the caller's turn.
pub(in crate::api) async fn run_queued<T: Send + 'static>(
    request: &ApiRequest, work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (queue, caller) =
        (&request.server.lints, CallerKey::of(&request.principal, request.address()));
    let slot = queue.pending.acquire(caller, PENDING_EACH_MAX, PENDING_MAX).ok_or_else(|| {
        let text = format!(
            "too many policy checks are in progress, expected at most {PENDING_EACH_MAX} per token and {PENDING_MAX} per server: try again later"
        );
        Failure::new(FailureKind::TooManyRequests, "too_many_lints", text).retry_after(1)
    })?;
    let turn = Arc::clone(&queue.running).acquire_owned().await;
    let turn = turn.map_err(|error| Failure::internal(&error))?;
    let permits = (slot, turn, request.body_permit.clone());
    let response = tokio::task::spawn_blocking(move || {
        // This task runs on if the client disconnects.
        let _permits = permits;
        work()
    });
    response.await?
}

fn check(state: &MeshState, candidate: LintRequest) -> Result<LintResponse, Failure> {
    let LintRequest { files: texts, remove } = candidate;
    let (names, texts) = check_names(state, texts, &remove)?;
    let (mut files, mut errors) = (Vec::new(), Vec::new());
    for (name, (_, source)) in names.iter().zip(&texts) {
        match text::parse(name, source) {
            Ok(file) => files.push(file),
            Err(found) if errors.len() < DIAGNOSTICS_MAX => errors.extend(found),
            Err(_) => break,
        }
    }
    let mut response = LintResponse { version: state.policy.version, ..LintResponse::default() };
    if !errors.is_empty() {
        response.diagnostics = errors.into_iter().take(DIAGNOSTICS_MAX).map(from_error).collect();
        return Ok(response);
    }
    let is_file = |name: &str| {
        names.iter().any(|given| given == name) || state.policy.files.contains_key(name)
    };
    let errors = state.check_policy_change(&files, &remove);
    let unsupported = check_level(state, &files).err();
    let warnings = empty_targets::warnings(state, &files).into_iter();
    let warnings = warnings.chain(diff::warnings(state, &files)).take(DIFF_WARNINGS_MAX);
    let all = &mut response.diagnostics;
    all.extend(errors.into_iter().take(DIAGNOSTICS_MAX).map(from_error));
    all.extend(unsupported.map(|error| from_text(LintSeverity::Error, &error.message, is_file)));
    all.extend(warnings.map(|text| from_text(LintSeverity::Warning, &text, is_file)));
    let replaced = names.iter().chain(&remove).filter_map(|name| state.policy.files.get(name));
    let Diff { added, changed, removed } =
        diff::diff(replaced.map(|active| &active.file), files.iter());
    Ok(LintResponse { added, changed, removed, ..response })
}

/// Pairs of a file's name and its text.
type Texts = Vec<(String, String)>;

/// Validates the names and sizes of the files. Returns their stored names, and `files` without the
/// sources in their names.
fn check_names(
    state: &MeshState, mut files: Texts, remove: &[String],
) -> Result<(Vec<String>, Texts), Failure> {
    let names: Vec<String> = files.iter().map(|(name, _)| name.clone()).collect();
    for (name, _) in &mut files {
        let StoredFileName { source, path, .. } = StoredFileName::parse(name);
        source::check_name(state, source)?;
        *name = path.to_owned();
    }
    check_sizes(&files)?;
    if let Some(name) = remove.iter().find(|name| !state.policy.files.contains_key(*name)) {
        return Err(Failure::not_found("policy file", excerpt(name)));
    }
    let mut seen = BTreeSet::new();
    if let Some(name) = names.iter().chain(remove).find(|name| !seen.insert((*name).clone())) {
        return Err(Failure::field("files", format!("file {name:?} is given twice")));
    }
    Ok((names, files))
}

fn from_error(error: Diagnostic) -> LintDiagnostic {
    let Diagnostic { file, line, column, width, message, hint, .. } = error;
    let severity = LintSeverity::Error;
    LintDiagnostic { severity, file: Some(file), line, column, width, message, hint }
}

/// Converts a message that may start with `FILE:LINE: `. A file's name may itself contain colons.
fn from_text(severity: LintSeverity, text: &str, is_file: impl Fn(&str) -> bool) -> LintDiagnostic {
    let located = text.match_indices(": ").find_map(|(at, separator)| {
        let (file, line) = text.get(..at)?.rsplit_once(':')?;
        let (line, message) = (line.parse::<u32>().ok()?, text.get(at + separator.len()..)?);
        is_file(file).then(|| (Some(file.to_owned()), line, message))
    });
    let (file, line, message) = located.unwrap_or((None, 0, text));
    let message = message.to_owned();
    LintDiagnostic { severity, file, line, column: 1, width: 0, message, hint: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_split_from_a_warning() {
        let cases = [
            ("a.toml:3: one: two", Some("a.toml"), 3, "one: two"),
            ("x:1: y.toml:4: one", Some("x:1: y.toml"), 4, "one"),
            ("port:80: one", None, 0, "port:80: one"),
        ];
        for (text, file, line, message) in cases {
            let found = from_text(LintSeverity::Warning, text, |name| name.ends_with(".toml"));
            assert_eq!((found.file.as_deref(), found.line, &*found.message), (file, line, message));
        }
    }
}
