//! `mesh policy log`.

use clap::Args;
use mesh_core::api::{PolicyHistory, VersionInfo};
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;

use crate::context::Context;
use crate::error::CliError;
use crate::output::{Format, sanitize, table};
use crate::util::time::relative;

/// The arguments of `mesh policy log`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh policy log -n 5")]
pub struct LogArgs {
    /// Maximum number of versions to list
    #[arg(long, short = 'n', env = "MESH_LOG_LIMIT", default_value = "20")]
    pub limit: usize,
}

/// Lists policy versions, newest first.
pub(crate) async fn run(context: &Context, args: LogArgs) -> Result<(), CliError> {
    let (client, limit) = (context.client()?, args.limit);
    let mut log = client.policy_versions(u64::MAX, context.read()).await?.value;
    while let Some(last) = log.versions.last().filter(|_| log.versions.len() < limit) {
        let older: PolicyHistory =
            client.policy_versions(last.version, context.read()).await?.value;
        if older.versions.is_empty() {
            break;
        }
        log.versions.extend(older.versions);
    }
    log.versions.truncate(limit);
    if context.output.format() == Format::Table {
        // Older servers do not have this route. The token IDs are then shown alone.
        let authors = client.policy_authors().await.unwrap_or_default();
        for info in &mut log.versions {
            if let Some(description) = authors.get(&info.by) {
                info.by = format!("{description} ({})", info.by);
            }
        }
    }
    context.output.show(&log, || render(&log, now()))
}

/// Formats the list of versions, newest first.
fn render(log: &PolicyHistory, now: UnixMillis) -> String {
    if log.versions.is_empty() {
        return format!("policy v{} is active; no history is available", log.version);
    }
    let rows = log.versions.iter().map(|info| {
        let version = match info.since + 1 {
            first if first < info.version => format!("v{first}..v{}", info.version),
            _ => format!("v{}", info.version),
        };
        vec![version, relative(info.at, now), info.by.clone(), files(info), sanitize(&info.message)]
    });
    let rows = table(&["VERSION", "WHEN", "BY", "FILES", "MESSAGE"], rows);
    let trial = log.confirm_until.map(|until| {
        // Other teams may have applied versions since.
        let (what, until) = ("the last change with --confirm", relative(until, now));
        format!(
            "\n\n{what} will be rolled back {until} unless it is confirmed: `mesh policy confirm`"
        )
    });
    rows + &trial.unwrap_or_default()
}

/// Formats a version's changes as `+added.toml ~changed.toml -removed.toml`.
fn files(info: &VersionInfo) -> String {
    let marks = [("+", &info.added), ("~", &info.changed), ("-", &info.removed)];
    let all = marks.iter().flat_map(|(mark, names)| {
        names.iter().map(move |name| format!("{mark}{}", sanitize(name)))
    });
    let all: Vec<String> = all.collect();
    let more = all.len().saturating_sub(FILES_SHOWN);
    let text = all.iter().take(FILES_SHOWN).cloned().collect::<Vec<_>>().join(" ");
    if more == 0 { text } else { format!("{text} and {more} more") }
}

/// Maximum number of files listed in one row.
const FILES_SHOWN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples::NOW;

    #[test]
    fn log_shows_author_time_and_files() {
        let info = VersionInfo {
            version: 13,
            since: 12,
            at: UnixMillis(NOW.0 - 120_000),
            revision: "1.42".parse().unwrap_or_default(),
            by: "operator:alice (token:t-1)".to_owned(),
            message: "web reads orders".to_owned(),
            added: vec!["a.toml".to_owned()],
            changed: ["b", "c", "d"].map(str::to_owned).into(),
            removed: vec!["e".to_owned()],
        };
        let until = Some(UnixMillis(NOW.0 + 300_000));
        let mut all = PolicyHistory { version: 13, confirm_until: until, versions: vec![info] };
        let want =
            "VERSION  WHEN    BY                          FILES                        MESSAGE
v13      2m ago  operator:alice (token:t-1)  +a.toml ~b ~c ~d and 1 more  web reads orders

the last change with --confirm will be rolled back in 5m unless it is confirmed: \
`mesh policy confirm`";
        assert_eq!(render(&all, NOW), want);
        all.versions[0].since = 8;
        assert!(render(&all, NOW).contains("\nv9..v13  2m ago"));
        all.versions.clear();
        assert!(render(&all, NOW).starts_with("policy v13 is active"));
    }
}
