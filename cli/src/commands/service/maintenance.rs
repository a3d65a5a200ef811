//! Health updates, maintenance and draining for this host's instances, through the local agent.

use std::path::Path;
use std::time::Duration;

use mesh_agent::status::Status;
use mesh_core::api::ProxyView;
use mesh_core::name::InstanceId;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::args::LastInstanceArgs;
use super::args::{DrainArgs, MaintenanceArgs, Switch, WordArgs};
use crate::agent_socket::CatalogEntry;
use crate::agent_socket::{AgentRequest, DrainStatus, SocketArgs, query_agent};
use crate::context::Context;
use crate::error::{CliError, count};
use crate::output::note;
use crate::util::drain_grace::DrainGrace;
use crate::util::impact::local_outages;
use crate::util::prompt::confirm_impact;

/// How often to check whether a drain has finished.
const DRAIN_POLL: Duration = Duration::from_millis(100);
/// How long the agent may be disconnected from the servers before waiting for a drain is abandoned.
const DRAIN_DISCONNECTED_MAX: Duration = Duration::from_secs(3);
/// How long the agent may take to show what a drain breaks. It delays a unit that is stopping.
const IMPACT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The health status to report for an instance.
#[derive(Clone, Copy, Debug)]
pub(super) enum HealthStatus {
    Pass,
    Warn,
    Fail,
}

/// Reports an instance's health to the agent.
pub(super) async fn report_health(
    context: &Context, args: WordArgs, status: HealthStatus,
) -> Result<(), CliError> {
    let (passing, text) = match status {
        HealthStatus::Pass => (true, args.note),
        HealthStatus::Warn => (true, format!("warning: {}", args.note)),
        HealthStatus::Fail => (false, args.note),
    };
    let request =
        AgentRequest::ServiceWord { name: args.name.to_string(), good: passing, note: text };
    let updated: Vec<String> = query_agent(&args.socket.socket, &request).await?;
    let state = if passing { "passes" } else { "fails" };
    let value = json!({ "instances": updated, "passing": passing });
    context.output.show(&value, || format!("{} {state}", updated.join(", ")))
}

/// Turns maintenance mode on or off.
pub(super) async fn maintenance(
    context: &Context, args: MaintenanceArgs, yes: bool,
) -> Result<(), CliError> {
    let reason = match args.switch {
        Switch::On => Some(args.reason),
        Switch::Off => None,
    };
    let enabled = reason.is_some();
    if enabled {
        confirm_impact(&impact(&args.socket.socket, &args.name).await, yes)?;
    }
    let request = AgentRequest::ServiceMaintenance { name: args.name.to_string(), reason };
    let changed: Vec<String> = query_agent(&args.socket.socket, &request).await?;
    let value = json!({ "instances": changed, "maintenance": enabled });
    context.output.show(&value, || {
        let names = changed.join(", ");
        match enabled {
            true => {
                format!(
                    "{names}: no new requests until `mesh service maintenance {} off`",
                    args.name
                )
            }
            false => format!("{names}: no longer under maintenance"),
        }
    })
}

/// Returns drained instances to service.
pub(super) async fn undrain(
    context: &Context, name: &InstanceId, socket: &SocketArgs,
) -> Result<(), CliError> {
    let request = AgentRequest::ServiceDrain { name: name.to_string(), reason: None };
    let changed: Vec<String> = query_agent(&socket.socket, &request).await?;
    let value = json!({ "instances": changed, "drained": false });
    context.output.show(&value, || format!("{}: no longer drained", changed.join(", ")))
}

/// Drains instances, so that callers use other endpoints. With `--wait`, returns when it is safe to
/// stop them.
pub(super) async fn drain(context: &Context, args: DrainArgs, yes: bool) -> Result<(), CliError> {
    let impact = impact(&args.socket.socket, &args.name).await;
    if !impact.is_empty()
        && context.added_args::<LastInstanceArgs>()?.is_some_and(|added| added.unless_last)
    {
        let value = json!({ "instances": [], "drained": false, "safe": false });
        return context.output.show(&value, || {
            format!("{}: not drained, because no other instance could take its requests", args.name)
        });
    }
    confirm_impact(&impact, yes)?;
    let deadline = Instant::now() + args.limit;
    let request =
        AgentRequest::ServiceDrain { name: args.name.to_string(), reason: Some(args.reason) };
    let changed: Vec<String> = query_agent(&args.socket.socket, &request).await?;
    let names = changed.join(", ");
    if args.wait {
        wait(&args.socket.socket, &args.name, deadline).await?;
    }
    let value = json!({ "instances": changed, "drained": true, "safe": args.wait });
    context.output.show(&value, || match args.wait {
        true => format!("{names}: drained, safe to stop"),
        false => format!("{names}: no new requests until `mesh service undrain {}`", args.name),
    })
}

/// Returns what breaks if the instance or service `name` stops serving on this host. If the agent
/// does not respond, the request that follows reports that.
pub(super) async fn impact(socket: &Path, name: &InstanceId) -> Vec<String> {
    let view = async {
        let mut view: ProxyView = query_agent(socket, &AgentRequest::Proxy).await?;
        let catalog: Vec<CatalogEntry> =
            query_agent(socket, &AgentRequest::Catalog).await.unwrap_or_default();
        for covered in catalog.iter().filter(|entry| entry.has_standby) {
            view.endpoints.retain(|one| one.service.as_str() != covered.service);
        }
        Ok::<_, CliError>(view)
    };
    match timeout(IMPACT_WAIT_MAX, view).await {
        Ok(Ok(view)) => local_outages(&view, name),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Waits until `name` receives no more traffic.
async fn wait(socket: &Path, name: &InstanceId, deadline: Instant) -> Result<(), CliError> {
    let mut last_blocker = String::new();
    let mut disconnected_since: Option<Instant> = None;
    let mut grace = DrainGrace::default();
    loop {
        let request = AgentRequest::ServiceDrained { name: name.to_string() };
        let status: DrainStatus = match query_agent(socket, &request).await {
            // The agent may be in the middle of a hot restart.
            Err(CliError::Unavailable(_)) if Instant::now() < deadline => {
                sleep(DRAIN_POLL).await;
                continue;
            }
            result => result?,
        };
        if grace.wait_if_due(&status).await {
            continue;
        }
        let Some(blocker) = drain_blocker(&status) else { return Ok(()) };
        // A host that has left the mesh has no callers to notify.
        if !status.connected && status.open == 0 {
            let agent = query_agent::<Status>(socket, &AgentRequest::Status).await;
            if agent.is_ok_and(|agent| agent.is_removed()) {
                return Ok(());
            }
        }
        // Agents switch servers occasionally, so tolerate a short disconnect. Without a server the
        // callers cannot be notified and will only notice failures, so waiting longer is pointless.
        disconnected_since = if status.connected {
            None
        } else {
            disconnected_since.or_else(|| Some(Instant::now()))
        };
        if disconnected_since.is_some_and(|since| since.elapsed() >= DRAIN_DISCONNECTED_MAX) {
            return Err(CliError::Refused(format!("{name} is marked as draining, but {blocker}")));
        }
        if Instant::now() >= deadline {
            return Err(CliError::Refused(format!(
                "{name} is marked as draining, but the wait timed out: {blocker}"
            )));
        }
        if last_blocker != blocker {
            note(&blocker);
            last_blocker = blocker;
        }
        sleep(DRAIN_POLL).await;
    }
}

/// Returns why it is not yet safe to stop, or `None` if it is.
fn drain_blocker(status: &DrainStatus) -> Option<String> {
    match status {
        DrainStatus { connected: false, .. } => Some(
            "no server is connected to notify its callers: they will switch endpoints once it fails"
                .to_owned(),
        ),
        DrainStatus { known: false, .. } => Some("not all callers have been notified yet".to_owned()),
        DrainStatus { open: 0, .. } => None,
        DrainStatus { open: in_flight, .. } => {
            let calls = count(usize::try_from(*in_flight).unwrap_or(usize::MAX), "request");
            Some(format!("{calls} still in flight"))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn drain_waits_for_a_request_that_arrives_after_the_confirmation() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut counts = [0, 1, 1, 0].into_iter();
        let agent = async {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                stream.read_line(&mut String::new()).await.unwrap();
                let status = json!({ "connected": true, "known": true, "open": counts.next() });
                let response = format!("{}\n", json!({ "ok": true, "result": status }));
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let name = "web-1".parse().unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        tokio::select! {
            result = wait(&socket, &name, deadline) => result.unwrap(),
            () = agent => {}
        }
        assert_eq!(counts.len(), 0, "the wait ended before the request did");
    }

    #[test]
    fn drain_is_safe_once_callers_are_notified_and_idle() {
        let cases = [
            (true, true, 0, None),
            (true, true, 1, Some("1 request still in flight")),
            (true, false, 0, Some("not all callers have been notified yet")),
            (false, false, 0, Some("no server is connected")),
        ];
        for (connected, known, open, want) in cases {
            let got = drain_blocker(&DrainStatus { connected, known, open });
            let fits = got
                .as_deref()
                .zip(want)
                .map_or(got.is_none() && want.is_none(), |(got, want)| got.starts_with(want));
            assert!(fits, "{connected} {known} {open}: {got:?}");
        }
    }
}
