//! Backups of the whole state, and coming back from one.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Written;
use mesh_core::command::{CommandKind, Rejected, Restore1};
use mesh_core::state::MeshState;
use mesh_raft::{ProposeError, decode_backup};

use super::error::{Failure, Kind};
use super::request::Call;
use super::{Answer, BINARY, Server};
use crate::bootstrap::restore;
use crate::liveness;

const BACKUP_FRESH_MAX: Duration = Duration::from_secs(5);
/// How far ahead of the servers an agent's epoch may be, after a restore from an old disk: a server
/// that goes on alone counts in seconds since the mesh was made.
const EPOCHS_AHEAD_MAX: u64 = 10_000_000_000;

pub(super) async fn save(call: &Call) -> Result<Answer, Failure> {
    // A backup must hold every write that was acknowledged before it was asked for.
    call.server.node.linearizable(BACKUP_FRESH_MAX).await?;
    let revision = call.server.node.state().revision;
    let bytes = call.server.node.checkpoint_bytes().await?;
    Ok(Answer::of(bytes, BINARY, Some(revision)))
}

/// The new epoch is above any that this mesh, the backup or an agent has seen, so that agents take
/// it for newer than whatever they hold.
pub(super) async fn restore(call: &Call) -> Result<Answer, Failure> {
    let bytes = call.bytes();
    let server = Arc::clone(&call.server);
    let read = move || {
        let backup = decode_backup(&bytes)?;
        check(&server, &backup).map_err(unfit)?;
        Ok::<_, Failure>(backup)
    };
    let mut backup = tokio::task::spawn_blocking(read).await??;
    let agents = liveness::all_agents(&call.server.liveness).await;
    let agents = agents.map_err(|why| Failure::new(Kind::Unavailable, "no_leader", why))?;
    let known = call.server.node.state().revision.epoch.max(backup.revision.epoch);
    // An agent's word must not use up all epochs: what is far off is no epoch of this mesh.
    let reported = agents.iter().map(|agent| agent.report.applied.epoch);
    let credible = reported.filter(|epoch| epoch.saturating_sub(known) <= EPOCHS_AHEAD_MAX);
    let epoch = credible.max().unwrap_or(0).max(known).saturating_add(1);
    tracing::warn!(by = %call.by, backup = %backup.revision, epoch, "restoring a backup");
    let born = |state: &MeshState| state.mesh.as_ref().map(|mesh| mesh.created_at);
    if born(&backup) == born(&call.server.node.state()) {
        // the mesh keeps its own, and one command of the log has no room for both
        backup.strip_history();
    }
    let restore = Restore1 { epoch, state: Box::new(backup) };
    let kind = CommandKind::Restore1(restore);
    let revision = call.propose(kind).await.map_err(not_done)?.revision()?;
    Answer::json(&Written { revision }, revision)
}

/// Whether this mesh can go on with `backup`, which may be another's.
fn check(server: &Server, backup: &MeshState) -> Result<(), String> {
    let (now, found) = (server.node.state().revision.epoch, backup.revision.epoch);
    if found.saturating_sub(now) > EPOCHS_AHEAD_MAX {
        return Err(format!("it is of epoch {found}, this mesh of {now}"));
    }
    restore::check(backup, &server.credentials.kek)
}

fn unfit(why: String) -> Failure {
    Rejected::Restore(why).into()
}

/// Why a restore was not written. What is too large for the log is of use all the same.
fn not_done(error: ProposeError) -> Failure {
    let ProposeError::TooLarge { found, max } = error else { return error.into() };
    let text = format!(
        "the backup has {found} bytes as an entry of the log, expected at most {max}: stop all \
         servers, move the data directory of one away, and begin anew there (`mesh server recover \
         --backup`)"
    );
    Failure::new(Kind::TooLarge, "too_large", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_too_large_for_the_log_has_another_way() {
        let failure = not_done(ProposeError::TooLarge { found: 20, max: 15 });
        assert_eq!(failure.code, "too_large");
        assert!(failure.message.contains("has 20 bytes"), "{failure:?}");
        assert!(failure.message.contains("(`mesh server recover --backup`)"), "{failure:?}");
    }
}
