//! Follows Docker and Podman, for the health of containers and for those that no hook has announced.
//!
//! Events get lost, so everything is also listed regularly. A failed listing removes nothing: whether a
//! container has ended is read from the kernel.

use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::remedy;
use tokio::time::{Instant, interval, sleep};

use super::table::ContainerTable;
use crate::containers::engine::{Engine, Event, signal_number};
use crate::containers::protocol::mesh_labels;

const LIST_EVERY: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long an engine may fail, as it does while it starts or stops.
const FAULT_AFTER: Duration = Duration::from_secs(60);
const DOCKER_PID_FILE: &str = "/run/docker.pid";

/// Fails if the engine cannot show that `image` has no labels of the mesh.
pub(super) async fn check_image(
    table: &ContainerTable, platform: ContainerPlatform, image: Option<&str>,
) -> Result<(), String> {
    let (Some(image), Some(grant)) = (image, table.grant(platform)) else { return Ok(()) };
    let fault = Engine::new(&grant.engine_socket(platform))?.image_fault(image).await;
    fault.map_err(|error| format!("cannot check its image: {error}"))?.map_or(Ok(()), Err)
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
        let Err(error) =
            async { watch(table, platform, &Engine::new(&socket)?, listed).await }.await
        else {
            continue;
        };
        if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAULT_AFTER {
            let message = format!("the containers of {platform} cannot be listed: {error}");
            table.report(&subject, Some((message, remedy::start_engine(platform).into())));
        }
        let failed_at = Instant::now();
        sleep(RETRY_PAUSE).await;
        // The same process may be shutting down. One that has never responded is starting.
        while has_listed && pid() == process && failed_at.elapsed() < LIST_EVERY {
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Runs until the engine fails or is uninstalled. `listed` is called after each complete listing.
async fn watch(
    table: &ContainerTable, platform: ContainerPlatform, engine: &Engine, mut listed: impl FnMut(),
) -> Result<(), String> {
    let mut events = engine.events(&[("filters", r#"{"type":["container"]}"#)]).await?;
    let mut listing = interval(LIST_EVERY);
    listing.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while table.grant(platform).is_some() {
        // Cancel safe: the stream keeps what it has read of a line.
        let event = tokio::select! {
            event = events.json_line::<Event>() => event.map_err(|error| error.to_string())?,
            _ = listing.tick() => {
                for id in engine.labeled().await? {
                    refresh(table, platform, engine, &id).await;
                }
                listed();
                continue;
            }
        };
        let Event { action, actor } = event.ok_or("the engine has ended its stream of events")?;
        let signal = actor.attributes.get("signal").and_then(|signal| signal_number(signal));
        match (action.split(':').next(), signal) {
            _ if mesh_labels(actor.attributes).is_empty() => {}
            (Some("start" | "restart" | "health_status" | "pause" | "unpause"), _) => {
                refresh(table, platform, engine, &actor.id).await
            }
            (Some("die" | "died"), _) => table.forget_ended(),
            (Some("kill"), Some(signal)) if !table.was_hooked(&actor.id) => {
                table.signal(&actor.id, signal)
            }
            _ => {}
        }
    }
    Ok(())
}

/// Attaches the container `id` if it runs and is unknown, and records its health.
async fn refresh(table: &ContainerTable, platform: ContainerPlatform, engine: &Engine, id: &str) {
    // It may have been removed since.
    let Ok(found) = engine.inspect(id).await else { return };
    if found.state.pid == 0 {
        return;
    }
    let container = found.container(platform, found.state.pid);
    if table.is_in_pod(&container) {
        return;
    }
    if !table.has_checked(&container) {
        let Ok(image_fault) = engine.image_fault(&found.image).await else { return };
        table.adopt(container.clone(), image_fault).await;
    }
    table.update(&container, found.unready());
}
