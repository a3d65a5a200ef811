//! `mesh policy rollback`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::api::{ApplyResponse, PolicyHistory, RollbackRequest};
use mesh_net::client::{Client, ReadOptions};

use super::apply;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::impact::confirm_apply;
use crate::util::parse::parse_version;
use crate::util::time::{parse_duration, whole_seconds};

/// The value of `RollbackArgs::number` that stands for the version before the active one.
const PREVIOUS: u64 = u64::MAX;

/// The arguments of `mesh policy rollback`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Without a version, undoes the last change, or with an operator token the last change to its \
own files. That may itself be a rollback.

Examples:
  mesh policy rollback
  mesh policy diff v14 v12
  mesh policy rollback v12 -m 'orders is unreachable' --confirm 5m")]
pub struct RollbackArgs {
    /// Version to restore, such as 12 or v12
    #[arg(value_parser = parse_target, value_name = "VERSION", default_value = "previous")]
    pub number: u64,
    /// Fail unless this is the current version, such as 14 or v14
    #[arg(long, env = "MESH_ROLLBACK_IF_VERSION", value_parser = parse_version, value_name = "VERSION")]
    pub if_version: Option<u64>,
    /// Show what would change without changing it
    #[arg(long, env = "MESH_ROLLBACK_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
    /// Revert after this long, such as 5m, unless `mesh policy confirm` is run first
    #[arg(long, env = "MESH_ROLLBACK_CONFIRM", value_parser = parse_duration, value_name = "TIME")]
    pub confirm: Option<Duration>,
    /// Description of the change, shown by `mesh policy log`
    #[arg(long, short, env = "MESH_ROLLBACK_MESSAGE", default_value = "")]
    pub message: String,
}

/// Applies the files of an earlier version as a new version.
pub(crate) async fn run(context: &Context, args: RollbackArgs, yes: bool) -> Result<(), CliError> {
    let client = context.client()?;
    let (mut version, mut expected) = (args.number, args.if_version);
    if version == PREVIOUS {
        let history = client.policy_versions(u64::MAX, ReadOptions::consistent()).await?.value;
        let changed;
        (changed, version) = last_own_change(&client, &history).await?;
        // Fail if someone applies another version in the meantime.
        expected = expected.or(Some(history.version));
        note(&format!("the version before v{changed} is v{version}"));
    }
    let request = RollbackRequest {
        version,
        expected,
        dry_run: args.dry_run,
        message: args.message,
        confirm_seconds: args.confirm.map(|time| whole_seconds("confirm", time)),
    };
    let dry_run = RollbackRequest { dry_run: true, ..request.clone() };
    confirm_apply(client.rollback_policy(&dry_run), yes || request.dry_run).await?;
    let response = client.rollback_policy(&request).await?;
    context.output.show(&response, || apply::applied(&response, args.dry_run))
}

/// Returns the newest version that has changed a file of the caller, and the version before it.
async fn last_own_change(client: &Client, history: &PolicyHistory) -> Result<(u64, u64), CliError> {
    let previous = previous_version(history)?;
    for info in history.versions.iter().filter(|info| info.since > 0) {
        let dry_run = RollbackRequest {
            version: info.since,
            expected: None,
            dry_run: true,
            message: String::new(),
            confirm_seconds: None,
        };
        let is_own = match client.rollback_policy(&dry_run).await {
            // Another team's change leaves no difference once that team has undone it.
            Ok(ApplyResponse { added, changed, removed, .. }) => {
                info.version == history.version || ![added, changed, removed].concat().is_empty()
            }
            Err(error) => !error.has_code("forbidden"),
        };
        if is_own {
            return Ok((info.version, info.since));
        }
    }
    Ok((history.version, previous))
}

fn parse_target(text: &str) -> Result<u64, String> {
    if text == "previous" { Ok(PREVIOUS) } else { parse_version(text) }
}

/// Returns the version that the active one replaced. The empty policy v0 is never the default.
fn previous_version(history: &PolicyHistory) -> Result<u64, CliError> {
    let active = history.versions.iter().find(|info| info.version == history.version);
    active.map(|info| info.since).filter(|since| *since > 0).ok_or_else(|| {
        CliError::Refused(format!(
            "policy v{} has no previous version to restore\n  hint: `mesh policy log` lists the versions, and `mesh policy delete` removes policy",
            history.version
        ))
    })
}

#[cfg(test)]
mod tests {
    use mesh_core::api::VersionInfo;
    use mesh_core::revision::Revision;
    use mesh_core::time::UnixMillis;

    use super::*;

    #[test]
    fn previous_version_is_the_one_that_was_replaced() {
        for (version, since, want) in [(13, 12, Some(12)), (13, 8, Some(8)), (1, 0, None)] {
            let info = VersionInfo {
                version,
                since,
                at: UnixMillis(0),
                revision: Revision::ZERO,
                by: String::new(),
                message: String::new(),
                added: Vec::new(),
                changed: Vec::new(),
                removed: Vec::new(),
            };
            let history = PolicyHistory { version, confirm_until: None, versions: vec![info] };
            assert_eq!(previous_version(&history).ok(), want, "v{version} since v{since}");
        }
    }
}
