//! `mesh-agent container-hook PLATFORM RUNTIME ARGUMENT...`, which runs before the OCI runtime does.
//!
//! Before `start`, it has the helper attach the container, and fails if that cannot. Before `kill`, it
//! has the container drained, and never fails. An OCI hook could do neither: Docker sets up the network
//! after those have run.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_net::files::read_bounded;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::engine::{
    Actor, Engine, EngineError, Event, Inspected, SIGKILL, signal_number, stop_signal,
};
use super::grant::{Grant, grant_path};
use super::protocol::{self, Container, GUEST_REFUSAL, RECORDS_DIR, Request, mesh_labels};

const FILE_BYTES_MAX: u64 = 16 << 20;
/// How long Podman's log of events may lag.
const EVENT_WAIT: Duration = Duration::from_secs(5);
const EVENT_POLL: Duration = Duration::from_millis(20);
const POD_REFUSAL: &str = "a container in a pod cannot claim a service: give its mesh labels to the \
                           pod, with `podman pod create --label`; `podman kube play` is not supported";

/// The output of the runtime's command `state`.
#[derive(Deserialize)]
struct RuntimeState {
    pid: u32,
    bundle: PathBuf,
    created: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl RuntimeState {
    fn network(&self) -> Option<PathBuf> {
        std::fs::read_link(format!("/proc/{}/ns/net", self.pid)).ok()
    }

    /// Returns the path of the network namespace that it joins.
    fn network_path(&self) -> Option<String> {
        let spec: serde_json::Value =
            read_json(&self.bundle.join("config.json")).unwrap_or_default();
        let mut namespaces = spec["linux"]["namespaces"].as_array().into_iter().flatten();
        let path = namespaces.find(|it| it["type"] == "network").and_then(|it| it["path"].as_str());
        path.map(str::to_owned)
    }

    /// Returns whether it joins the network namespace of another container that has its own.
    fn is_guest(&self) -> bool {
        self.network_path().is_some_and(|path| path.starts_with("/proc/")) && !self.is_on_host()
    }

    /// Returns the namespace that it joins, unless Podman has made that. Podman's end in a UUID.
    fn user_network(&self) -> Option<PathBuf> {
        let is_podmans = |path: &str| {
            let parts = path.rsplit('-').take(5).map(str::len);
            parts.eq([12, 4, 4, 4, 8])
        };
        self.network_path().filter(|path| !path.is_empty() && !is_podmans(path)).map(PathBuf::from)
    }

    /// Returns whether a process of another container is in its network, which is not the host's.
    fn has_company(&self) -> bool {
        let link = |process: &Path, kind| std::fs::read_link(process.join("ns").join(kind)).ok();
        let own = PathBuf::from(format!("/proc/{}", self.pid));
        let (network, pids) =
            (self.network(), [&own, Path::new("/proc/self")].map(|it| link(it, "pid")));
        let mut all =
            std::fs::read_dir("/proc").into_iter().flatten().flatten().map(|it| it.path());
        !self.is_on_host()
            && all.any(|process| {
                link(&process, "net").is_some_and(|found| Some(found) == network)
                    && !pids.contains(&link(&process, "pid"))
            })
    }

    fn is_on_host(&self) -> bool {
        self.network() == std::fs::read_link("/proc/self/ns/net").ok()
    }

    /// Returns the ID of the container that holds the network of its pod in Podman.
    fn infra(&self) -> Option<&String> {
        self.annotations.get("io.kubernetes.cri-o.SandboxID")
    }
}

fn is_attached(id: &str) -> bool {
    Path::new(RECORDS_DIR).join(id).is_file()
}

pub(super) async fn run(words: &[OsString]) -> Result<(), String> {
    let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy().into_owned()));
    let [platform, runtime, arguments @ ..] = &words[..] else {
        return Err("`mesh agent containers install` sets this command up".to_owned());
    };
    let is_id =
        |word: &String| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let verb = arguments.iter().position(|word| word == "start" || word == "kill");
    let Some((options, [verb, rest @ ..])) = verb.map(|at| arguments.split_at(at)) else {
        return Ok(());
    };
    let mut operands = rest.iter().filter(|word| !word.starts_with('-'));
    let Some(id) = operands.next().filter(|id| is_id(id) && !is_rootless()) else { return Ok(()) };
    let read_state = async |id: &str| {
        let output = Command::new(runtime).args(options).args(["state", id]).output().await;
        serde_json::from_slice::<RuntimeState>(&output.ok()?.stdout).ok()
    };
    if verb == "kill" {
        let Some(signal) = signal_number(operands.next().map_or("TERM", String::as_str)) else {
            return Ok(());
        };
        let request = if is_attached(id) {
            Request::Signal { id: id.clone(), signal }
        } else if platform == "podman"
            && signal != SIGKILL
            && let Some(state) = read_state(id).await
            && let Some(id) = state.infra().filter(|infra| is_attached(infra))
        {
            Request::AwaitDrain { id: id.clone() }
        } else {
            return Ok(());
        };
        let _undrained = protocol::call::<()>(&request).await;
        return Ok(());
    }
    // The runtime itself then says what is wrong.
    let Some(state) = read_state(id).await else { return Ok(()) };
    // A pod without an infra container has its own ID there, which the runtime does not know.
    let mut infra = None;
    if let Some(other) = state.infra().filter(|other| *other != id)
        && let Some(pod) = read_state(other).await
    {
        let shares_network = pod.network() == state.network();
        if is_attached(other) && !shares_network {
            return Err("its pod is in the mesh, so it must share the pod's network: remove --network and --share".to_owned());
        }
        infra = shares_network.then_some(other);
    }
    let found = match platform.as_str() {
        "docker" => docker_container(id, &state),
        _ => podman_container(id, &state, infra).await?,
    };
    let Some((container, image)) = found.filter(|(container, _)| !container.labels.is_empty())
    else {
        return Ok(());
    };
    let name = container.to_string();
    if state.is_guest() {
        return Err(format!("{name} cannot join the mesh: {GUEST_REFUSAL}"));
    }
    // Podman can also name a network by its file. A pod's containers may start before its infra.
    let is_shared = platform == "podman" && state.infra() != Some(id) && state.has_company();
    let container = Box::new(container);
    let attached = protocol::call(&Request::Attach { container, image, is_shared }).await;
    attached.map_err(|error| format!("{name} cannot join the mesh: {error}"))
}

/// Rootless Podman reads the same configuration, and is root only in its user namespace.
fn is_rootless() -> bool {
    !rustix::process::geteuid().is_root()
        || std::env::var_os("_CONTAINERS_ROOTLESS_UID").is_some_and(|uid| uid != "0")
}

/// Reads Docker's own file, because its API does not respond while it starts containers at boot. The
/// image needs no second check once the container has run.
fn docker_container(id: &str, state: &RuntimeState) -> Option<(Container, Option<String>)> {
    let spec: serde_json::Value = read_json(&state.bundle.join("config.json"))?;
    let sources = spec["mounts"].as_array()?.iter().filter_map(|mount| mount["source"].as_str());
    // Docker mounts /etc/hostname and its relatives from the directory of a container.
    let dirs = sources.filter_map(|source| Path::new(source).parent()?.parent());
    let mut dirs = dirs.filter(|dir| dir.ends_with("containers"));
    let stored: Inspected = dirs.find_map(|dir| read_json(&dir.join(id).join("config.v2.json")))?;
    let image = (!stored.has_been_started_before).then(|| stored.image.clone());
    Some((stored.container(ContainerPlatform::Docker, state.pid), image))
}

/// Reads the labels from Podman's events, because all else waits for the lock that our caller holds.
async fn podman_container(
    id: &str, state: &RuntimeState, infra: Option<&String>,
) -> Result<Option<(Container, Option<String>)>, String> {
    let platform = ContainerPlatform::Podman;
    if state.annotations.contains_key("mesh.service") {
        return Err(POD_REFUSAL.to_owned());
    }
    // The helper attaches it once Podman responds again, and reports until then that it does not.
    let Some(actor) = podman_event(id, &state.created).await else {
        eprintln!(
            "mesh: cannot read the container's labels: check `systemctl status podman.socket`"
        );
        return Ok(None);
    };
    let signal = state.annotations.get("org.opencontainers.image.stopSignal");
    let (name, image) =
        (actor.attributes.get("name").cloned(), actor.attributes.get("image").cloned());
    let container = Container {
        network: format!("/proc/{}/ns/net", state.pid).into(),
        user_network: state.user_network(),
        stop_signal: Some(stop_signal(signal.map_or("", String::as_str))),
        ..Container::new(
            platform,
            id.to_owned(),
            name.unwrap_or_default(),
            mesh_labels(actor.attributes),
        )
    };
    // Its siblings may start first, and would then be open.
    if let Some(infra) = infra {
        let is_refused = !container.labels.is_empty() && !is_attached(infra);
        return if is_refused { Err(POD_REFUSAL.to_owned()) } else { Ok(None) };
    }
    Ok(Some((container, image.filter(|image| !image.is_empty()))))
}

/// Returns the container of the event `init`, because not all kinds of events have the labels.
async fn podman_event(id: &str, since: &str) -> Option<Actor> {
    let platform = ContainerPlatform::Podman;
    let services_dir = super::helper::agent_config().map(|config| config.services_dir);
    let path =
        grant_path(&services_dir.unwrap_or_else(|_| "/etc/mesh/services.d".into()), platform);
    let grant = Grant::parse(platform, &read_bounded(&path, FILE_BYTES_MAX).unwrap_or_default());
    let socket = grant.unwrap_or_default().engine_socket(platform);
    let (filters, deadline) =
        (format!("{{\"container\":[\"{id}\"]}}"), Instant::now() + EVENT_WAIT);
    let by_socket = async || {
        let parameters = [("stream", "false"), ("since", since), ("filters", &filters)];
        let (mut events, mut all) = (Engine::new(&socket)?.events(&parameters).await?, Vec::new());
        while let Some(event) = events.json_line::<Event>().await? {
            all.push(event);
        }
        Ok::<_, EngineError>(all)
    };
    while Instant::now() < deadline {
        let all = match by_socket().await {
            Ok(all) => all,
            Err(_) => events_by_command(since).await?,
        };
        let found = all.into_iter().find(|event| event.action == "init" && event.actor.id == id);
        if let Some(event) = found {
            return Some(event.actor);
        }
        sleep(EVENT_POLL).await;
    }
    None
}

/// Reads Podman's events without its socket, which takes longer.
async fn events_by_command(since: &str) -> Option<Vec<Event>> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Printed {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        image: String,
        status: String,
        attributes: Option<BTreeMap<String, String>>,
    }
    let mut command = Command::new("podman");
    command.args(["events", "--stream=false", "--format=json", "--since", since]);
    // Podman runs its runtime with almost no environment.
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    let output = timeout(EVENT_WAIT, command.kill_on_drop(true).output()).await.ok()?.ok()?;
    let event = |line: &[u8]| {
        let Printed { id, name, image, status, attributes } = serde_json::from_slice(line).ok()?;
        let mut attributes = attributes.unwrap_or_default();
        attributes.extend([("name".to_owned(), name), ("image".to_owned(), image)]);
        Some(Event { action: status, actor: Actor { id, attributes } })
    };
    let lines = output.stdout.split(|byte| *byte == b'\n');
    output.status.success().then(|| lines.filter_map(event).collect())
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&read_bounded(path, FILE_BYTES_MAX).ok()?).ok()
}
