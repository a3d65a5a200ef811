//! `mesh rollout watch`: one line for each change, and a live progress line on a terminal.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use mesh_core::api::RolloutStatus;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::rollout::RolloutPhase;
use mesh_net::client::Client;

use super::{FullStatus, fetch, render};
use crate::context::Context;
use crate::error::CliError;
use crate::output::sanitize;

const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long the servers may be unavailable, as during an election.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(60);
const BAR_WIDTH: usize = 20;
const EXIT_FAILED_TO_START: u8 = 4;

pub(super) async fn run(
    context: &Context, client: &Client, service: &ServiceName, limit: Option<Duration>,
) -> Result<(), CliError> {
    let (started, mut answered, mut shown) = (Instant::now(), Instant::now(), None);
    let mut start_errors = BTreeSet::new();
    while limit.is_none_or(|limit| shown.is_none() || started.elapsed() < limit) {
        let response = fetch(client, service).await;
        show_progress("");
        match response {
            Err(CliError::Unavailable(_))
                if shown.is_some() && answered.elapsed() < UNAVAILABLE_MAX =>
            {
                show_progress("waiting for the servers");
            }
            response => {
                let full = response?;
                let status = &full.body;
                if status.phase.is_final() {
                    context.output.line(&full, || Some(render::detail(&full)))?;
                    return match status.phase {
                        RolloutPhase::Promoted => Ok(()),
                        _ if full.companion.failed_to_start => {
                            Err(CliError::Exited(EXIT_FAILED_TO_START))
                        }
                        _ => Err(CliError::No),
                    };
                }
                // A countdown is not a change.
                let state = Some((status.modified, status.message.replace(char::is_numeric, "")));
                if shown != state {
                    context.output.line(&full, || Some(change_line(&full)))?;
                }
                if status.canary.instances == 0 {
                    note_start_errors(client, status, &mut start_errors).await;
                }
                (answered, shown) = (Instant::now(), state);
                show_progress(&progress_line(status));
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    show_progress("");
    Err(CliError::Refused(format!("the rollout of {service} has not ended in time, and continues")))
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
    unseen
        .into_iter()
        .chain(render::hint(&status.body))
        .fold(line, |text, note| text + "\n" + &note)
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
