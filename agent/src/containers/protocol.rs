//! The messages of the helper's socket. Unknown fields are ignored, because an agent may be of another
//! release than the helper.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_proxy::container_sockets::{self, SocketPurpose};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::neighbors::Neighbors;

/// Where the helper keeps a record of each container, named after its ID, until the next boot.
pub(super) const RECORDS_DIR: &str = "/run/mesh-containers";
/// Longer than the helper takes to load a table, to check an image, or to drain.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const MESSAGE_BYTES_MAX: u64 = 64 << 20;

/// The labels of a container that begin with `mesh.`, without that prefix.
pub(super) type Labels = BTreeMap<String, String>;

/// Returns the mesh's labels among `all`. A key such as `mesh.example.com/role` is another program's.
pub(super) fn mesh_labels(all: impl IntoIterator<Item = (String, String)>) -> Labels {
    let all = BTreeMap::from_iter(all);
    // Compose gives a container of `run` no name on the network, so it only calls.
    let is_one_off = all.get("com.docker.compose.oneoff").is_some_and(|it| it == "True");
    let serves = |key: &str| matches!(key, "port" | "ports" | "check" | "metrics" | "weight");
    let own = |(key, value): (String, String)| Some((key.strip_prefix("mesh.")?.to_owned(), value));
    let is_foreign = |key: &str| key.contains('/') && !key.starts_with("meta.");
    let own = all.into_iter().filter_map(own).filter(|(key, _)| !is_foreign(key));
    own.filter(|(key, _)| !(is_one_off && serves(key))).collect()
}

/// Its rules would close the ports of a container that has not joined, and outlast it.
pub(super) const GUEST_REFUSAL: &str = "it shares the network of another container, and a network \
                                        has one identity: move its mesh labels to that container";

/// A container, a pod or an allocation, as its platform describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Container {
    pub(super) platform: ContainerPlatform,
    /// The runtime's ID.
    pub(super) id: String,
    pub(super) name: String,
    /// Its namespace in Kubernetes or Nomad.
    pub(super) namespace: Option<String>,
    pub(super) labels: Labels,
    /// A file that stands for its network namespace while it runs.
    pub(super) network: PathBuf,
    /// The lasting path of that namespace, if a user has made it.
    pub(super) user_network: Option<PathBuf>,
    /// The signal with which its engine stops it.
    pub(super) stop_signal: Option<u32>,
    /// The UID of its pod in Kubernetes.
    pub(super) pod: Option<String>,
    /// The addresses at which the kubelet or Nomad probes it.
    pub(super) addresses: Vec<IpAddr>,
    /// Its ports that are published on the host.
    pub(super) published: Vec<u16>,
}

impl Container {
    /// Returns one of which nothing else is known.
    pub(super) fn new(
        platform: ContainerPlatform, id: String, name: String, labels: Labels,
    ) -> Self {
        let (namespace, stop_signal, pod) = (None, None, None);
        let (network, addresses, published) = (PathBuf::new(), Vec::new(), Vec::new());
        Self {
            platform,
            id,
            name,
            namespace,
            labels,
            network,
            user_network: None,
            stop_signal,
            pod,
            addresses,
            published,
        }
    }
}

/// Returns whether CNI allows `id`, which is then also safe as the name of a file.
pub(super) fn is_valid_id(id: &str) -> bool {
    id.starts_with(|c: char| c.is_ascii_alphanumeric())
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

impl std::fmt::Display for Container {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.name.escape_debug();
        match (self.platform, &self.namespace) {
            (ContainerPlatform::Kubernetes, Some(of)) => {
                write!(f, "pod {}/{name}", of.escape_debug())
            }
            (_, Some(of)) => write!(f, "allocation {}/{name}", of.escape_debug()),
            (_, None) => write!(f, "container {name}"),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Request {
    /// Sends a [`Listing`] now and after each change.
    Watch,
    /// Returns the TCP listeners and DNS sockets of a container.
    Listeners { key: String },
    /// Returns a new socket in a container, and the container's address.
    Socket { key: String, purpose: SocketPurpose },
    /// Returns a new socket in a container, and the address at which `port` has a listener.
    SocketTo { key: String, port: u16 },
    /// Holds a container's handshakes with its neighbors. Both sides then send the firewall
    /// helper's messages about handshakes.
    Handshakes { key: String },
    /// Returns the last [`Neighbors`] that were set.
    Neighbors,
    /// Sets the addresses that containers redirect to the agent.
    SetNeighbors { neighbors: Neighbors },
    /// Attaches a container, after checking its `image`. Only root may send this and what follows.
    Attach {
        container: Box<Container>,
        image: Option<String>,
        /// Whether another container runs in its network. That is its own only after a restart.
        #[serde(default)]
        is_shared: bool,
    },
    /// Drains a container if `signal` stops it.
    Signal { id: String, signal: u32 },
    /// Waits for the drain of a pod's infra container, if that is being stopped.
    AwaitDrain { id: String },
    /// Fails unless a container is attached and has its rules.
    Check { id: String },
    /// Notes that a container has ended.
    End { id: String },
    /// Removes everything from the containers of a platform.
    Release { platform: ContainerPlatform },
}

/// Where a container is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Running,
    Stopping,
    /// It stays listed for a moment, so that its last bytes are delivered.
    Ended,
}

/// A container that claims a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedContainer {
    /// Names this run of the container.
    pub(super) key: String,
    pub(super) container: Container,
    pub(super) phase: Phase,
    /// Why its engine does not consider it healthy.
    pub(super) unready: Option<String>,
    /// Whether a hook has announced it, which then also announces its signals.
    pub(super) is_hooked: bool,
    /// How it is attached, or why it is not.
    pub(super) attachment: Result<Attachment, String>,
    /// Whether it is `unready` only because its engine has not checked it yet.
    #[serde(default)]
    pub(super) is_starting: bool,
    /// Its addresses in the networks of Docker or Podman.
    #[serde(default)]
    pub(super) interfaces: Vec<IpAddr>,
    /// What has recently reached it without the mesh, in order. `None` until that has been counted.
    #[serde(default)]
    pub(super) direct: Option<Vec<DirectCount>>,
}

/// The attempts of one client to connect to one port of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct DirectCount {
    pub(super) from: IpAddr,
    pub(super) port: u16,
    pub(super) is_udp: bool,
    pub(super) count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Attachment {
    /// It has a network of its own. The number changes whenever it gets new listeners.
    Listeners(u64),
    /// It is on the host's network, and in this cgroup.
    Cgroup(String),
}

impl ListedContainer {
    /// Returns one that has just been found.
    pub(super) fn new(key: String, container: Container, is_hooked: bool) -> Self {
        let unready = (!container.platform.uses_cni() && !container.labels.contains_key("check"))
            .then(|| "its engine has not reported on it yet".to_owned());
        Self {
            key,
            container,
            phase: Phase::Running,
            unready,
            is_hooked,
            attachment: Err("it is being attached".to_owned()),
            is_starting: false,
            interfaces: Vec::new(),
            direct: None,
        }
    }

    /// Returns the addresses at which its neighbors call it.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        if self.platform().uses_cni() { &self.container.addresses } else { &self.interfaces }
    }

    /// Returns its platform.
    pub fn platform(&self) -> ContainerPlatform {
        self.container.platform
    }

    /// Returns its name, after its namespace if it has one.
    pub fn name(&self) -> String {
        let Container { namespace, name, .. } = &self.container;
        namespace.as_ref().map_or_else(|| name.clone(), |namespace| format!("{namespace}/{name}"))
    }

    /// Returns the file of its network namespace, if that has the `key`.
    pub fn network(&self, key: &str) -> Option<&std::path::Path> {
        (self.key == key).then_some(&self.container.network)
    }

    /// Returns the service that it claims.
    pub fn service(&self) -> Option<ServiceName> {
        self.container.labels.get("service")?.parse().ok()
    }

    /// Returns the name of its instance.
    pub fn instance(&self) -> Option<InstanceId> {
        super::claim::instance_id(&self.container).ok()
    }

    /// Returns a word for its state, or why it is not attached.
    ///
    /// # Errors
    /// Fails if its claim is refused.
    pub fn state(&self) -> Result<&'static str, &str> {
        Ok(match (self.attachment.as_ref().map_err(String::as_str)?, self.phase) {
            (_, Phase::Ended) => "ended",
            (_, Phase::Stopping) => "stopping",
            (Attachment::Listeners(_), Phase::Running) => "attached",
            (Attachment::Cgroup(_), Phase::Running) => "on the host's network",
        })
    }
}

/// All that the agent learns from the helper.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Listing {
    pub(super) containers: Vec<ListedContainer>,
    /// The faults of whole platforms, each with its fix.
    pub(super) faults: BTreeMap<String, (String, String)>,
    pub(super) pods: Option<PodSource>,
    /// The digest of the helper's [`Neighbors`], unless it is of a release without them.
    pub(super) neighbors: Option<u64>,
}

/// Where the agent reads the state of this node's pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PodSource {
    /// The name of a `[source]` table in agent.toml.
    pub(super) source: ServiceName,
    /// The node's name in Kubernetes.
    pub(super) node: String,
}

/// Sends `request`, whose response has no descriptors.
pub(super) async fn call<T: DeserializeOwned>(request: &Request) -> io::Result<T> {
    let response = timeout(CALL_TIMEOUT, container_sockets::call(request)).await;
    let late = |_| io::Error::other("mesh-containers.service did not respond in time");
    Ok(response.map_err(late)??.0)
}

/// Returns the neighbors that an earlier agent process has set.
pub(super) async fn neighbors() -> io::Result<Neighbors> {
    let reading = async {
        let (stream, mut line) = (container_sockets::send(&Request::Neighbors).await?, Vec::new());
        BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
        let response: BTreeMap<String, Neighbors> = serde_json::from_slice(&line)?;
        Ok(response.into_values().next().unwrap_or_default())
    };
    timeout(CALL_TIMEOUT / 3, reading).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// The stream of listings.
pub(super) struct Listings(BufReader<UnixStream>);

impl Listings {
    /// Returns the stream and its first listing.
    pub(super) async fn open() -> io::Result<(Self, Listing)> {
        let opening = async {
            let mut stream = Self(BufReader::new(container_sockets::send(&Request::Watch).await?));
            let first = stream.next().await?;
            Ok((stream, first))
        };
        timeout(CALL_TIMEOUT / 3, opening).await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Not cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<Listing> {
        let mut line = Vec::new();
        match (&mut self.0).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line).await? {
            0 => Err(io::Error::other("mesh-containers.service has stopped")),
            _ => Ok(serde_json::from_slice(&line)?),
        }
    }
}

/// Returns the containers of this host that claim a service, and their platforms' faults with fixes.
///
/// # Errors
/// Fails if the helper does not respond.
pub async fn list() -> io::Result<(Vec<ListedContainer>, Vec<(String, String)>)> {
    let Listing { containers, faults, .. } = Listings::open().await?.1;
    Ok((containers, faults.into_values().collect()))
}

/// Takes the containers of `platform`, whose grant has been deleted, out of the mesh.
///
/// # Errors
/// Fails if the helper does not respond.
pub async fn release(platform: ContainerPlatform) -> io::Result<()> {
    call(&Request::Release { platform }).await
}
