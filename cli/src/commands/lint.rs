//! `mesh policy lint`.

use std::path::PathBuf;
use std::slice;

use mesh_core::intercept;
use mesh_core::policy::PolicyObject;
use serde::Serialize;

use crate::context::Context;
use crate::error::{CliError, count};
use crate::interception::transparency::{FIX, RISKS};
use crate::output::sanitize;
use crate::util::files::{CheckedFiles, InputFile, check_any, collect_with_warnings};
use crate::util::github;

/// The output of `mesh policy lint -o json`.
#[derive(Serialize)]
struct LintReport<'a> {
    ok: bool,
    policy_files: usize,
    objects: usize,
    host_files: usize,
    instances: usize,
    wrong: &'a [mesh_core::policy::text::Diagnostic],
    warnings: &'a [String],
}

/// Checks files without a server.
pub(crate) fn run(context: &Context, paths: &[PathBuf], for_github: bool) -> Result<(), CliError> {
    let (files, skipped) = collect_with_warnings(paths)?;
    let (of_interception, files): (Vec<_>, Vec<_>) =
        files.into_iter().partition(is_of_interception);
    let mut checked = check_any(&files);
    of_interception.iter().for_each(|file| check_interception(file, &mut checked));
    checked.warnings.extend(skipped);
    let report = LintReport {
        ok: checked.errors.is_empty(),
        policy_files: checked.policy.len(),
        objects: checked.policy.iter().map(|file| file.objects.len()).sum(),
        host_files: checked.host_files,
        instances: checked.instances,
        wrong: &checked.errors,
        warnings: &checked.warnings,
    };
    let ok = report.ok;
    context.output.show(&report, || {
        if for_github {
            annotations(&checked)
        } else {
            format_lint_result(&checked, report.objects)
        }
    })?;
    if ok { Ok(()) } else { Err(CliError::No) }
}

/// The name is not reserved, so a policy file or a service file may have it too.
fn is_of_interception(file: &InputFile) -> bool {
    file.path.ends_with("intercept.toml") && !check_any(slice::from_ref(file)).errors.is_empty()
}

/// Checks an `intercept.toml`, and warns if it has callers while no policy file sets `transparent`.
fn check_interception(file: &InputFile, checked: &mut CheckedFiles) {
    let name = file.path.display().to_string();
    let settings = match intercept::parse(&name, &String::from_utf8_lossy(&file.bytes)) {
        Ok(settings) => settings,
        Err(errors) => return checked.errors.extend(errors),
    };
    checked.host_files += 1;
    let decides = |object: &PolicyObject| match object {
        PolicyObject::Options(keys) => keys.options.transparent.is_some(),
        _ => false,
    };
    let is_decided = checked.policy.iter().flat_map(|file| &file.objects).any(decides);
    let has_callers = !(settings.users.is_empty() && settings.units.is_empty());
    if has_callers && !is_decided {
        checked.warnings.push(format!("{name}: no service is transparent, so {RISKS}: {FIX}"));
    }
}

fn annotations(CheckedFiles { errors, warnings, .. }: &CheckedFiles) -> String {
    let mut lines: Vec<String> = errors.iter().map(github::error).collect();
    lines.extend(warnings.iter().map(|text| github::warning(text)));
    lines.push(format!("{}, {}", count(errors.len(), "error"), count(warnings.len(), "warning")));
    lines.join("\n")
}

fn format_lint_result(checked: &CheckedFiles, objects: usize) -> String {
    if checked.errors.is_empty() {
        let policy = count(checked.policy.len(), "policy file");
        let host = count(checked.host_files, "host file");
        let (objects, instances) = (count(objects, "object"), count(checked.instances, "instance"));
        let mut lines = vec![format!("ok: {policy} ({objects}), {host} ({instances})")];
        lines.extend(checked.warnings.iter().map(|text| format!("warning: {}", sanitize(text))));
        return lines.join("\n");
    }
    let mut lines: Vec<String> = checked.errors.iter().map(ToString::to_string).collect();
    lines.push(count(checked.errors.len(), "error"));
    lines.join("\n")
}
