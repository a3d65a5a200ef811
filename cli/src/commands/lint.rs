//! `mesh lint`.

use std::path::PathBuf;

use serde::Serialize;

use crate::context::Context;
use crate::error::{CliError, count};
use crate::output::plain;
use crate::util::files::{Checked, check_any, collect};

/// The output of `mesh lint -o json`.
#[derive(Serialize)]
struct Linted<'a> {
    ok: bool,
    policy_files: usize,
    objects: usize,
    host_files: usize,
    instances: usize,
    wrong: &'a [mesh_core::policy::text::Diagnostic],
    warnings: &'a [String],
}

/// Checks files without a server.
pub(crate) fn run(context: &Context, paths: &[PathBuf]) -> Result<(), CliError> {
    let checked = check_any(&collect(paths)?);
    let linted = Linted {
        ok: checked.wrong.is_empty(),
        policy_files: checked.policy.len(),
        objects: checked.policy.iter().map(|file| file.objects.len()).sum(),
        host_files: checked.host_files,
        instances: checked.instances,
        wrong: &checked.wrong,
        warnings: &checked.warnings,
    };
    let ok = linted.ok;
    context.output.show(&linted, || linted_text(&checked, linted.objects))?;
    if ok { Ok(()) } else { Err(CliError::No) }
}

fn linted_text(checked: &Checked, objects: usize) -> String {
    if checked.wrong.is_empty() {
        let policy = count(checked.policy.len(), "policy file");
        let host = count(checked.host_files, "host file");
        let (objects, instances) = (count(objects, "object"), count(checked.instances, "instance"));
        let mut lines = vec![format!("ok: {policy} ({objects}), {host} ({instances})")];
        lines.extend(checked.warnings.iter().map(|text| format!("warning: {}", plain(text))));
        return lines.join("\n");
    }
    let mut lines: Vec<String> = checked.wrong.iter().map(ToString::to_string).collect();
    lines.push(count(checked.wrong.len(), "error"));
    lines.join("\n")
}
