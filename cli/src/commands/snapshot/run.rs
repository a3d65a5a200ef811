//! Runs `mesh server snapshot`.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use mesh_core::limits::RESTORE_BYTES_MAX;
use mesh_core::secret::{SecretId, SecretStore};
use mesh_core::time::UnixMillis;
use mesh_net::client::Client;
use mesh_net::files;
use mesh_net::telemetry::Chain;
use tokio::fs::OpenOptions;
use tokio::io::AsyncWrite;

use super::args::SnapshotCommand;
use crate::commands::output_file::OutputKind;
use crate::commands::print_committed;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::input::{is_stdin, read_stdin};
use crate::util::prompt::confirm;
use crate::util::time::relative;

const KEK_REMINDER: &str = "note: restoring this backup needs the key-encryption key (by default /etc/mesh/kek on a server), which it does not contain; store that separately";

/// Runs `mesh server snapshot`.
pub(crate) async fn run(context: &Context, command: SnapshotCommand) -> Result<(), CliError> {
    match command {
        SnapshotCommand::Save { file } => {
            save(context, &file).await?;
            note(KEK_REMINDER);
            Ok(())
        }
        SnapshotCommand::Restore { file, yes } => restore(context, &file, yes).await,
        SnapshotCommand::Inspect { file } => inspect(context, &file),
    }
}

/// Saves to a temporary file and then renames it, so that a partial backup never has the final
/// name.
async fn save(context: &Context, path: &Path) -> Result<(), CliError> {
    let client = context.client()?;
    if is_stdin(path) {
        let write_error = |reason| CliError::file("write", path, reason);
        let stdout = std::io::stdout().as_fd().try_clone_to_owned().map_err(write_error)?;
        let mut stdout = tokio::fs::File::from_std(stdout.into());
        client.save_snapshot(&mut stdout).await?;
        return Ok(());
    }
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".part");
    let temp_path = PathBuf::from(temp_path);
    OutputKind::BACKUP.check(context, path)?;
    OutputKind::BACKUP.check(context, &temp_path)?;
    let saved = save_to(&client, &temp_path).await;
    let renamed = saved.and_then(|bytes| {
        let write_error = |reason| CliError::file("write", path, reason);
        std::fs::rename(&temp_path, path).map_err(write_error).map(|()| bytes)
    });
    let bytes = renamed.inspect_err(|_| {
        // Ignore a cleanup failure, so that the original error is reported.
        let _ = std::fs::remove_file(&temp_path);
    })?;
    let value = serde_json::json!({ "file": path, "bytes": bytes });
    context.output.show(&value, || format!("{} bytes saved to {}", bytes, path.display()))
}

async fn save_to(client: &Client, path: &Path) -> Result<u64, CliError> {
    let write_error = |reason| CliError::file("write", path, reason);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(path).await.map_err(write_error)?;
    let mut sink = ProgressWriter { file, bytes: 0, reported_bytes: 0 };
    let bytes = client.save_snapshot(&mut sink).await?;
    sink.file.sync_all().await.map_err(write_error)?;
    Ok(bytes)
}

async fn restore(context: &Context, path: &Path, yes: bool) -> Result<(), CliError> {
    let bytes = read(path)?;
    let client = context.client()?;
    match secret_changes(&client, &bytes).await {
        Ok(changes) => changes.iter().for_each(|change| note(&format!("warning: {change}"))),
        Err(error) => note(&format!("warning: cannot tell which secrets this changes: {error}")),
    }
    if !yes {
        let status = client.status().await?.value;
        confirm(
            &format!(
                "This replaces the entire state of {} ({} nodes, policy v{}) with the backup; changes made since the backup will be lost.",
                status.trust_domain, status.nodes, status.policy_version
            ),
            "not restored",
        )?;
    }
    note(&format!("sending {} bytes", bytes.len()));
    let response = client.restore_snapshot(bytes.into()).await?;
    print_committed(context, response, "restored in a new epoch; agents resync automatically")
}

/// When each named secret was last set, by its description.
type SecretTimes = BTreeMap<String, UnixMillis>;

/// Describes what restoring `backup` does to the secrets of `mesh service secret set`.
async fn secret_changes(client: &Client, backup: &[u8]) -> Result<Vec<String>, String> {
    let saved = mesh_raft::decode_cluster_backup(backup)
        .map(|state| named_secrets(state.secrets()))
        .map_err(|error| Chain(&error).to_string())?;
    let live = match client.secrets(None).await {
        Ok(secrets) => secrets,
        // Older servers have no secrets.
        Err(error) if error.has_code("no_route") => Vec::new(),
        Err(error) => return Err(error.to_string()),
    };
    let live = live.iter().map(|one| (format!("{} of {}", one.name, one.service), one.updated_at));
    Ok(compare_secrets(&live.collect(), &saved))
}

fn named_secrets(store: &SecretStore) -> SecretTimes {
    let mut times = SecretTimes::new();
    for (service, entry) in store.iter() {
        for (id, secret) in entry.all_secrets() {
            if let SecretId::Named(name) = id {
                times.insert(format!("{name} of {service}"), secret.updated_at);
            }
        }
    }
    times
}

fn compare_secrets(live: &SecretTimes, saved: &SecretTimes) -> Vec<String> {
    let mut changes = Vec::new();
    for (secret, at) in saved.iter().filter(|(secret, at)| live.get(*secret) != Some(*at)) {
        changes.push(format!("the restore brings back the value that secret {secret} got at {at}"));
    }
    for secret in live.keys().filter(|secret| !saved.contains_key(*secret)) {
        changes.push(format!("the restore removes secret {secret}"));
    }
    changes
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let max = RESTORE_BYTES_MAX as u64;
    if is_stdin(path) {
        return read_stdin(max);
    }
    files::read_bounded(path, max).map_err(|error| CliError::Refused(Chain(&error).to_string()))
}

/// A file writer that prints the progress of a long save.
struct ProgressWriter {
    file: tokio::fs::File,
    bytes: u64,
    reported_bytes: u64,
}

impl AsyncWrite for ProgressWriter {
    fn poll_write(
        mut self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>, buf: &[u8],
    ) -> std::task::Poll<std::io::Result<usize>> {
        let polled = std::pin::Pin::new(&mut self.file).poll_write(cx, buf);
        if let std::task::Poll::Ready(Ok(n)) = &polled {
            self.bytes += *n as u64;
            if self.bytes - self.reported_bytes >= PROGRESS_EVERY_BYTES {
                self.reported_bytes = self.bytes;
                note(&format!("{} MiB", self.bytes >> 20));
            }
        }
        polled
    }

    fn poll_flush(
        mut self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        std::pin::Pin::new(&mut self.file).poll_flush(cx)
    }

    fn poll_shutdown(
        mut self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        std::pin::Pin::new(&mut self.file).poll_shutdown(cx)
    }
}

const PROGRESS_EVERY_BYTES: u64 = 16 << 20;

fn inspect(context: &Context, path: &Path) -> Result<(), CliError> {
    let bytes = read(path)?;
    let summary = mesh_raft::inspect(&bytes)
        .map_err(|error| CliError::Refused(format!("{}: {}", path.display(), Chain(&error))))?;
    let header = &summary.header;
    let value = serde_json::json!({
        "trust_domain": header.trust_domain,
        "made_at": header.made_at,
        "release": header.release,
        "revision": header.revision,
        "state_hash": hex::encode(summary.state_hash),
        "bytes": summary.bytes,
        "servers": summary.servers,
        "nodes": summary.nodes,
        "services": summary.services,
        "policy_version": summary.policy_version,
    });
    context.output.show(&value, || {
        let mesh = header.trust_domain.as_ref().map_or("none yet", |name| name.as_str());
        let age = relative(header.made_at, mesh_net::clock::now());
        format!(
            "backup    intact, {} bytes\nmesh      {mesh}\nmade      {} ({age}) by release {}\nrevision  {}\npolicy    v{}\nholds     {} servers, {} nodes, {} services\nhash      {}",
            summary.bytes,
            header.made_at,
            sanitize(&header.release),
            header.revision,
            summary.policy_version,
            summary.servers,
            summary.nodes,
            summary.services,
            hex::encode(summary.state_hash),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_lists_rotated_deleted_and_added_secrets() {
        let times = |all: [(&str, u64); 3]| -> SecretTimes {
            all.into_iter().map(|(name, at)| (name.to_owned(), UnixMillis(at))).collect()
        };
        let saved = times([("same", 1), ("rotated", 1), ("deleted", 1)]);
        let live = times([("same", 1), ("rotated", 2), ("added", 2)]);
        let at = UnixMillis(1);
        let want = [
            format!("the restore brings back the value that secret deleted got at {at}"),
            format!("the restore brings back the value that secret rotated got at {at}"),
            "the restore removes secret added".to_owned(),
        ];
        assert_eq!(compare_secrets(&live, &saved), want);
    }
}
