//! `mesh rollout watch`: one line for each change, and a live progress line on a terminal.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use mesh_core::api::RolloutStatus;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::Meta;
use mesh_core::rollout::{ReleaseState, RolloutPhase};
use mesh_net::client::Client;

use super::{FullStatus, find, no_rollout, releases, render};
use crate::context::Context;
use crate::error::CliError;
use crate::output::sanitize;

pub(super) const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long the servers may be unavailable, as during an election.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(60);
const BAR_WIDTH: usize = 20;
pub(super) const EXIT_FAILED_TO_START: u8 = 4;
const EXIT_SUPERSEDED: u8 = 5;
pub(super) const EXIT_NEEDS_APPROVAL: u8 = 6;
pub(super) const EXIT_UNFINISHED: u8 = 7;

/// Follows one release of a service, whatever becomes of the service's rollout.
pub(super) struct Watch<'a> {
    pub(super) context: &'a Context,
    pub(super) client: &'a Client,
    pub(super) service: &'a ServiceName,
    pub(super) limit: Option<Duration>,
}

/// Why a watch has ended without a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchEnd {
    Promoted,
    /// The release is in the state that the caller waits for.
    Reached,
    TimedOut,
}

impl Watch<'_> {
    /// `mesh rollout watch`.
    pub(super) async fn to_the_end(&self) -> Result<(), CliError> {
        match self.until(None, |_| false).await? {
            WatchEnd::TimedOut => Err(CliError::Refused(self.unfinished())),
            WatchEnd::Promoted | WatchEnd::Reached => Ok(()),
        }
    }

    pub(super) fn unfinished(&self) -> String {
        format!("the rollout of {} has not ended in time, and continues", self.service)
    }

    /// Follows the release with `meta`, or else the current one, until it ends or `is_reached`.
    pub(super) async fn until(
        &self, mut meta: Option<Meta>, is_reached: fn(&RolloutStatus) -> bool,
    ) -> Result<WatchEnd, CliError> {
        let (started, mut answered, mut shown) = (Instant::now(), Instant::now(), None);
        let mut start_errors = BTreeSet::new();
        while self.limit.is_none_or(|limit| shown.is_none() || started.elapsed() < limit) {
            let response = self.poll(&mut meta).await;
            show_progress("");
            match response {
                Err(CliError::Unavailable(_))
                    if meta.is_some() && answered.elapsed() < UNAVAILABLE_MAX =>
                {
                    show_progress("waiting for the servers");
                }
                response => {
                    let Some(full) = response? else { return Ok(WatchEnd::Promoted) };
                    let status = &full.body;
                    if status.phase.is_final() {
                        return self.report_end(&full);
                    }
                    // A countdown is not a change.
                    let state = (status.modified, status.message.replace(char::is_numeric, ""));
                    if shown.as_ref() != Some(&state) {
                        self.context.output.line(&full, || Some(change_line(&full)))?;
                    }
                    if is_reached(status) {
                        return Ok(WatchEnd::Reached);
                    }
                    if status.canary.instances == 0 {
                        note_start_errors(self.client, status, &mut start_errors).await;
                    }
                    (answered, shown) = (Instant::now(), Some(state));
                    show_progress(&progress_line(status));
                }
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        show_progress("");
        Ok(WatchEnd::TimedOut)
    }

    /// Returns the rollout of the release with `meta`, or `None` if another has followed its
    /// promotion.
    async fn poll(&self, meta: &mut Option<Meta>) -> Result<Option<FullStatus>, CliError> {
        let found = find(self.client, self.service).await?;
        let current = found.as_ref().map(|full| &full.companion.meta);
        let Some(own) = meta.as_ref().filter(|own| !own.is_empty()) else {
            *meta = Some(current.ok_or_else(|| no_rollout(self.service))?.clone());
            return Ok(found);
        };
        // A server has no details for a moment after an election.
        if current.is_some_and(|current| current == own || current.is_empty()) {
            let is_known = current == Some(own);
            let unknown = || CliError::Unavailable("the leader does not name the release".into());
            return if is_known { Ok(found) } else { Err(unknown()) };
        }
        let all = releases(self.client, self.service).await?;
        let release = all.into_iter().find(|release| release.meta == *own);
        let release = release.filter(|release| release.state != ReleaseState::Canary);
        let release = release.ok_or_else(|| {
            CliError::Unavailable("the history does not have the end of the release".to_owned())
        })?;
        show_progress("");
        let (name, state, reason) = (&release.subset, release.state, sanitize(&release.reason));
        let line = format!("{}: {name} is {}: {reason}", self.service, state.as_str());
        self.context.output.line(&release, || Some(line.clone()))?;
        // Below feature level 7, a release that never served is called retired too.
        let has_served = state == ReleaseState::Serving
            || state == ReleaseState::Retired
                && found.is_some_and(|next| next.companion.started_by_command);
        match state {
            _ if has_served => Ok(None),
            ReleaseState::Rejected => Err(CliError::No),
            ReleaseState::Failed => Err(CliError::Exited(EXIT_FAILED_TO_START)),
            _ => Err(CliError::Exited(EXIT_SUPERSEDED)),
        }
    }

    fn report_end(&self, full: &FullStatus) -> Result<WatchEnd, CliError> {
        self.context.output.line(full, || Some(render::detail(full)))?;
        match full.body.phase {
            RolloutPhase::Promoted => Ok(WatchEnd::Promoted),
            _ if full.companion.failed_to_start => Err(CliError::Exited(EXIT_FAILED_TO_START)),
            _ => Err(CliError::No),
        }
    }
}

/// Prints why the canary's pools cannot start an instance, unless that is `shown` already.
async fn note_start_errors(
    client: &Client, status: &RolloutStatus, shown: &mut BTreeSet<NodeName>,
) {
    let groups = client.scale_detail(&status.service).await.map(|detail| detail.subsets);
    let canary = groups
        .into_iter()
        .flatten()
        .filter(|it| it.subset.as_deref() == Some(status.canary.name.as_str()));
    for pool in canary.flat_map(|group| group.pools) {
        if let Some(error) = pool.error.filter(|_| shown.insert(pool.node.clone())) {
            crate::output::note(&format!(
                "warning: {}/{}: {}",
                pool.node,
                pool.pool,
                sanitize(&error)
            ));
        }
    }
}

fn change_line(status: &FullStatus) -> String {
    let line = format!("{}; {}", render::headline(status), sanitize(&status.body.message));
    let unseen = render::unseen(status).filter(|_| status.body.needs_approval);
    unseen.into_iter().chain(render::hint(status)).fold(line, |text, note| text + "\n" + &note)
}

fn progress_line(status: &RolloutStatus) -> String {
    let canary = &status.canary;
    let bar = "#".repeat((BAR_WIDTH * status.step / status.steps.len().max(1)).min(BAR_WIDTH));
    let (bad, message) = (canary.bad.iter().max().unwrap_or(&0), sanitize(&status.message));
    format!(
        "[{bar:-<BAR_WIDTH$}] {}%  {} requests, {bad} bad  {message}",
        canary.percent, canary.requests
    )
}

/// Replaces the terminal's current line. Wrapping is off meanwhile, so that it stays one line.
fn show_progress(text: &str) {
    let mut terminal = std::io::stderr();
    if terminal.is_terminal() && std::env::var("TERM").is_ok_and(|name| name != "dumb") {
        // Standard error may be closed, which must not affect the result.
        let _ = write!(terminal, "\r\x1b[K\x1b[?7l{text}\x1b[?7h");
    }
}
