//! Moves the redirected calls of a service or a host off the mesh, before it is removed.
//!
//! The order loses no call: check that direct calls work, let new connections go directly, and wait
//! for the open ones to end. The agent returns to the mesh by itself if this process stops asking.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::agent_socket::{AgentRequest, query_agent, query_agent_if_supported};
use crate::error::CliError;
use crate::output::{note, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long no connection must be open. The callers' hosts act a moment after the servers, and
/// then ask their HTTP clients to reconnect.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

const LISTED_MAX: usize = 20;

/// A service of this host, or the whole host, that is to leave the mesh.
pub(crate) struct Withdrawal<'a> {
    pub(crate) socket: &'a Path,
    pub(crate) service: Option<String>,
    pub(crate) max_wait: Duration,
    /// Whether to go on although calls fail.
    pub(crate) force: bool,
}

#[derive(Default, Deserialize)]
struct WithdrawalCheck {
    is_needed: bool,
    obstacles: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct WithdrawalProgress {
    is_announced: bool,
    open: BTreeMap<String, u64>,
}

impl Withdrawal<'_> {
    /// Returns whether there are calls to move. Fails if they would not work without the mesh.
    pub(crate) async fn check(&self) -> Result<bool, CliError> {
        let request = AgentRequest::CheckWithdrawal { service: self.service.clone() };
        // An older agent has no transparent services.
        let check: WithdrawalCheck =
            query_agent_if_supported(self.socket, &request).await?.unwrap_or_default();
        if !check.obstacles.is_empty() && !self.force {
            return Err(CliError::Refused(format!(
                "nothing was changed, because calls would fail without the mesh:{}\n  hint: if \
                 these calls are no longer needed, use --force",
                list(check.obstacles.into_iter())
            )));
        }
        for warning in check.obstacles.iter().chain(&check.warnings) {
            note(&format!("warning: {}", sanitize(warning)));
        }
        Ok(check.is_needed)
    }

    /// Returns once no redirected connection is open. On failure, new calls use the mesh again.
    pub(crate) async fn run(&self) -> Result<(), CliError> {
        note("moving calls off the mesh");
        let Some(progress) = self.wait().await? else { return Ok(()) };
        let (cause, hint) = match progress.is_announced {
            true => (
                format!("connections are still open through the mesh:{}", progress.list()),
                "run this again with a longer --max-wait, and restart or reload those callers \
                 while it waits; or use --force, which resets the connections",
            ),
            false => (
                "the servers have not told the callers to connect directly".to_owned(),
                "see `mesh doctor`; with --force, calls fail until the servers are back",
            ),
        };
        if self.force {
            note(&format!("warning: going on although {cause}"));
            return Ok(());
        }
        let cancel = AgentRequest::CancelWithdrawal { service: self.service.clone() };
        query_agent::<()>(self.socket, &cancel).await?;
        Err(CliError::Refused(format!("nothing was removed, because {cause}\n  hint: {hint}")))
    }

    /// Returns what remains after `max_wait`, or `None` if all calls have moved.
    async fn wait(&self) -> Result<Option<WithdrawalProgress>, CliError> {
        let request = AgentRequest::Withdraw { service: self.service.clone() };
        let started_at = Instant::now();
        let (mut busy_at, mut is_listed) = (started_at, false);
        while busy_at.elapsed() < QUIET_PERIOD {
            sleep(POLL_INTERVAL).await;
            let progress: WithdrawalProgress = query_agent(self.socket, &request).await?;
            if progress.is_announced && progress.open.is_empty() {
                continue;
            }
            busy_at = Instant::now();
            if started_at.elapsed() >= self.max_wait.max(QUIET_PERIOD) {
                return Ok(Some(progress));
            }
            if !is_listed && progress.is_announced && started_at.elapsed() >= QUIET_PERIOD {
                is_listed = true;
                let open = progress.list();
                note(&format!("new calls go directly; waiting for these connections:{open}"));
            }
        }
        Ok(None)
    }
}

impl WithdrawalProgress {
    fn list(&self) -> String {
        list(self.open.iter().map(|(ends, count)| format!("{count} {ends}")))
    }
}

/// Puts each of the first `items` on a line of its own.
pub(crate) fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = (items.len() > LISTED_MAX).then(|| format!("and {} more", items.len() - LISTED_MAX));
    items.take(LISTED_MAX).chain(more).map(|item| format!("\n    {}", sanitize(&item))).collect()
}
