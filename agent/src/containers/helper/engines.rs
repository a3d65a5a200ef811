//! Follows Docker and Podman, for the health of containers and for those that no hook has announced.
//!
//! An event only says which container to compare, and all are compared regularly. A failed listing removes nothing: whether a
//! container has ended is read from the kernel.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::remedy;
use tokio::time::{Instant, interval, sleep};

use super::network::inode_at;
use super::reconcile::{ImageCheck, Observed, Repair, repairs};
use super::table::ContainerTable;
use crate::containers::engine::{Engine, EngineError, Event, signal_number};
use crate::containers::protocol::mesh_labels;

const LIST_EVERY: Duration = Duration::from_secs(10);
/// How long an engine that has ended its events may take to exit.
const EXIT_WAIT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long an engine may fail, as it does while it starts or stops.
const FAULT_AFTER: Duration = Duration::from_secs(60);
const DOCKER_PID_FILE: &str = "/run/docker.pid";

/// Fails if the engine cannot show that `image` has no labels of the mesh.
pub(super) async fn check_image(
    table: &ContainerTable, platform: ContainerPlatform, image: Option<&str>,
) -> Result<(), String> {
    let (Some(image), Some(grant)) = (image, table.grant(platform)) else { return Ok(()) };
    let checking = async { Engine::new(&grant.engine_socket(platform))?.image_fault(image).await };
    match checking.await {
        Ok(fault) => fault.map_or(Ok(()), Err),
        // Podman names the image by a tag, which may have gone. It is checked by its ID next.
        Err(EngineError::NotFound(_)) if platform == ContainerPlatform::Podman => Ok(()),
        Err(error) => Err(format!(
            "cannot check its image: {error}; {}",
            String::from(remedy::start_engine(platform))
        )),
    }
}

/// Follows the engine of `platform` whenever that is installed. Never returns.
pub(super) async fn follow(table: &ContainerTable, platform: ContainerPlatform) {
    let (subject, mut failing_since) = (format!("{platform} engine"), None);
    loop {
        sleep(RETRY_PAUSE / 10).await;
        let grant = table.grant(platform);
        // Connecting would make systemd start a Docker that was stopped on purpose.
        let has_pid_file = platform == ContainerPlatform::Docker
            && grant.as_ref().is_some_and(|it| it.socket.is_none());
        let pid = || std::fs::read(DOCKER_PID_FILE).ok().filter(|_| has_pid_file);
        let (Some(grant), process @ Some(_)) = (grant, pid().or((!has_pid_file).then(Vec::new)))
        else {
            failing_since = None;
            table.report(&subject, None);
            sleep(RETRY_PAUSE).await;
            continue;
        };
        let mut has_listed = false;
        let listed = || {
            (failing_since, has_listed) = (None, true);
            table.report(&subject, None);
        };
        let socket = grant.engine_socket(platform);
        let result = async { watch(table, platform, &Engine::new(&socket)?, listed).await }.await;
        table.report(&format!("{platform} containers"), None);
        let Err(error) = result else { continue };
        if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAULT_AFTER {
            let message = format!("the containers of {platform} cannot be listed: {error}");
            table.report(&subject, Some((message, remedy::start_engine(platform).into())));
        }
        let failed_at = Instant::now();
        sleep(RETRY_PAUSE).await;
        // The same process may be shutting down. One that has never responded is starting.
        while has_listed && pid() == process && failed_at.elapsed() < EXIT_WAIT {
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Runs until the engine fails or is uninstalled. `listed` is called after each complete listing.
async fn watch(
    table: &ContainerTable, platform: ContainerPlatform, engine: &Engine, mut listed: impl FnMut(),
) -> Result<(), EngineError> {
    let mut events = engine.events(&[("filters", r#"{"type":["container","network"]}"#)]).await?;
    let mut listing = interval(LIST_EVERY);
    listing.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while table.grant(platform).is_some() {
        // Cancel safe: the stream keeps what it has read of a line.
        let event = tokio::select! {
            event = events.json_line::<Event>() => event?,
            _ = listing.tick() => {
                reconcile_all(table, platform, engine).await?;
                listed();
                continue;
            }
        };
        let Event { action, actor } = event.ok_or(EngineError::Ended)?;
        let signal = actor.attributes.get("signal").and_then(|signal| signal_number(signal));
        let changed = match (action.split(':').next(), signal) {
            (Some("connect" | "disconnect"), _) => {
                let id = actor.attributes.get("container").unwrap_or(&actor.id);
                table.record(id).map(|_| id)
            }
            _ if mesh_labels(actor.attributes.clone()).is_empty() => None,
            (Some("start" | "restart" | "health_status" | "pause" | "unpause"), _) => {
                Some(&actor.id)
            }
            (Some("die" | "died"), _) => {
                table.forget_ended();
                None
            }
            (Some("kill"), Some(signal)) => {
                if table.record(&actor.id).is_some_and(|record| !record.listed.is_hooked) {
                    table.signal(&actor.id, signal);
                }
                None
            }
            _ => None,
        };
        if let Some(id) = changed
            && let Err(error) = reconcile(table, platform, engine, id).await
        {
            tracing::warn!("cannot inspect a container, and will try again: {error}");
        }
    }
    Ok(())
}

/// Reconciles all that run or are recorded, and reports what fails.
async fn reconcile_all(
    table: &ContainerTable, platform: ContainerPlatform, engine: &Engine,
) -> Result<(), EngineError> {
    let labeled = engine.running().await?.into_iter().filter_map(|(id, is)| is.then_some(id));
    let mut fault = None;
    for id in BTreeSet::from_iter(labeled.chain(table.ids(platform))) {
        if let Err(error) = reconcile(table, platform, engine, &id).await {
            let message = format!("the state of container {id:.12} is unknown: {error}");
            fault = Some((message, remedy::read_errors("mesh-containers").into()));
        }
    }
    table.report(&format!("{platform} containers"), fault);
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum RepairError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("{0}")]
    Refused(String),
}

/// Repairs the differences between the container `id` and its record.
async fn reconcile(
    table: &ContainerTable, platform: ContainerPlatform, engine: &Engine, id: &str,
) -> Result<(), RepairError> {
    let Some(found) = engine.inspect(id).await? else { return Ok(()) };
    let container = found.container(platform, found.state.pid);
    // Without a namespace, it has just ended.
    let inode = inode_at(&container.network).filter(|_| !table.is_in_pod(&container));
    let Some(inode) = inode else { return Ok(()) };
    let (unready, is_starting) = (found.unready(), found.is_starting());
    let (interfaces, is_guest) = (found.interfaces(), found.is_guest());
    let observed = Observed { container, inode, unready, is_starting, interfaces, is_guest };
    for repair in repairs(&observed, table.record(id).as_ref()) {
        match repair {
            Repair::Add => drop(
                table.insert(observed.container.clone(), false).map_err(RepairError::Refused)?,
            ),
            Repair::Update => table.update(&observed),
            Repair::CheckImage => {
                let (check, result) = match engine.image_fault(&found.image).await {
                    Ok(fault) => (ImageCheck::Found(fault), Ok(())),
                    Err(EngineError::NotFound(_)) => (ImageCheck::Gone, Ok(())),
                    Err(error) => (ImageCheck::Failed(error.to_string()), Err(error)),
                };
                table.judge_image(id, check).await;
                result?;
            }
        }
    }
    Ok(())
}
