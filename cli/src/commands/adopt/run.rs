//! Runs `mesh service discover`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mesh_core::api::HostSockets;
use mesh_core::name::NodeName;
use mesh_proxy::attest::SocketLister;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::args::{AdoptArgs, DiscoverArgs};
use super::clusters::{Member, OtherHosts, is_private, members};
use super::observations::Observations;
use super::propose::{Proposal, propose};
use crate::agent_socket::{AgentRequest, HostServices, query_agent};
use crate::commands::output_file::OutputKind;
use crate::commands::service::adopt::agent_socket_path;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::files::file_separator;

/// How often the sockets are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes whose services are fetched.
const NODES_MAX: usize = 1_000;
/// Maximum number of other nodes that are searched for members of the same cluster.
const NEIGHBORS_MAX: usize = 64;

pub(crate) async fn run(context: &Context, args: AdoptArgs) -> Result<(), CliError> {
    match context.added_args()?.unwrap_or_default() {
        DiscoverArgs { all: true, .. } => super::fleet::discover(context, args.out).await,
        DiscoverArgs { duration, .. } => discover_host(context, args, duration).await,
    }
}

/// Observes the host's sockets, then writes or prints the proposal.
async fn discover_host(
    context: &Context, args: AdoptArgs, duration: Option<Duration>,
) -> Result<(), CliError> {
    let (mut known, nodes) = known_services(context).await;
    let mut others = OtherHosts::new();
    let mut source = match &args.host {
        Some(host) => SocketSource::Remote(host),
        None => SocketSource::Local(SocketLister::open()?),
    };
    let duration = duration.unwrap_or(Duration::from_secs(60 * u64::from(args.minutes)));
    let started = Instant::now();
    if !duration.is_zero() {
        note(&format!("observing for {} s; nothing will be changed", duration.as_secs()));
    }
    let (mut observed, mut own_ips, mut warned) =
        (Observations::default(), BTreeSet::<IpAddr>::new(), false);
    loop {
        match source.list_sockets(context).await {
            Ok(HostSockets { listening, connected }) => {
                own_ips.extend(connected.iter().map(|socket| socket.local.ip()));
                observed.add(&listening, &connected);
                warned = false;
            }
            // The agent or its server may restart meanwhile. Keep what has been observed so far.
            Err(error) if !own_ips.is_empty() => {
                if !std::mem::replace(&mut warned, true) {
                    note(&format!("cannot list sockets at the moment: {error}"));
                }
            }
            Err(error) => return Err(error),
        }
        observe_neighbors(context, &nodes, (&observed, &own_ips), &mut others).await;
        if started.elapsed() >= duration {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    own_ips.insert(loopback);
    let declared = declared_services(context, args.host.as_ref()).await.unwrap_or_default();
    known.extend(declared.into_iter().map(|(port, name)| (SocketAddr::new(loopback, port), name)));
    let Proposal { host, policy, has_services } = propose((&observed, &others), &own_ips, &known);
    if !has_services {
        let hint = if args.host.is_none() { "; run as root to see all units" } else { "" };
        note(&format!(
            "found no systemd unit that listens or opens connections, apart from any in the mesh{hint}"
        ));
    }
    if let Some(dir) = &args.out {
        std::fs::create_dir_all(dir).map_err(|error| CliError::file("create", dir, error))?;
        for (name, text) in [(HOST_FILE, &host), (POLICY_FILE, &policy)] {
            let start = text.lines().next().unwrap_or_default();
            let kind = OutputKind { name: "a proposal of this command", start, is_renamed: false };
            kind.check(context, &dir.join(name))?;
        }
        write(&dir.join(HOST_FILE), &host)?;
        write(&dir.join(POLICY_FILE), &policy)?;
        let value = json!({ "host": dir.join(HOST_FILE), "policy": dir.join(POLICY_FILE) });
        return context.output.show(&value, || {
            format!(
                "wrote {HOST_FILE} and {POLICY_FILE} to {0}: review them, then run mesh policy lint {0}",
                dir.display()
            )
        });
    }
    let value = json!({ "host": host, "policy": policy });
    context.output.show(&value, || {
        format!("{}\n{host}\n{}\n{policy}", file_separator(HOST_FILE), file_separator(POLICY_FILE))
    })
}

/// Returns the local `unit` as a member of a cluster, if one look at the sockets shows that.
pub(crate) async fn cluster_member(
    context: &Context, unit: &str,
) -> Result<Option<Member>, CliError> {
    let HostSockets { listening, connected } = SocketLister::open()?.all()?;
    let own_ips = connected.iter().map(|socket| socket.local.ip()).collect();
    let (mut observed, mut others) = (Observations::default(), OtherHosts::new());
    observed.add(&listening, &connected);
    let (known, nodes) = known_services(context).await;
    observe_neighbors(context, &nodes, (&observed, &own_ips), &mut others).await;
    Ok(members((&observed, &others), &own_ips, &known.into_iter().collect()).remove(unit))
}

/// Adds one poll of the `nodes` that this host talks to, and of those that its fellow members talk to.
/// A node that does not respond is left out.
async fn observe_neighbors(
    context: &Context, nodes: &BTreeMap<IpAddr, NodeName>,
    (observed, own_ips): (&Observations, &BTreeSet<IpAddr>), others: &mut OtherHosts,
) {
    let Ok(client) = context.client() else { return };
    let (mut waiting, mut polled) = (Vec::from_iter(observed.remote_ips()), own_ips.clone());
    while let Some(ip) = waiting.pop().filter(|_| !observed.listeners.is_empty()) {
        let shares_unit = |view: &Observations| {
            view.listeners.iter().any(|(unit, _)| !observed.ports_of(unit).is_empty())
        };
        let is_due = others.get(&ip).map_or(others.len() < NEIGHBORS_MAX, shares_unit);
        let Some(node) = nodes.get(&ip).filter(|_| is_private(ip) && is_due && polled.insert(ip))
        else {
            continue;
        };
        let view = others.entry(ip).or_default();
        if let Ok(HostSockets { listening, connected }) = client.node_sockets(node).await {
            view.add(&listening, &connected);
        }
        if shares_unit(view) {
            waiting.extend(view.remote_ips());
        }
    }
}

/// Where the socket list comes from.
enum SocketSource<'a> {
    Local(SocketLister),
    /// A remote host, whose agent is queried through the servers.
    Remote(&'a NodeName),
}

impl SocketSource<'_> {
    async fn list_sockets(&mut self, context: &Context) -> Result<HostSockets, CliError> {
        match self {
            Self::Local(sockets) => Ok(sockets.all()?),
            Self::Remote(host) => context.client()?.node_sockets(host).await.map_err(|error| {
                match CliError::from(error) {
                    CliError::Refused(text) => CliError::Refused(format!(
                        "{text}\n  hint: if the host has no agent yet, run `mesh service discover` on the host itself"
                    )),
                    other => other,
                }
            }),
        }
    }
}

fn write(path: &Path, text: &str) -> Result<(), CliError> {
    std::fs::write(path, text).map_err(|error| CliError::file("write", path, error))
}

/// Returns the address and service of every instance, and the nodes by address. Both are empty if no
/// server or token is available.
async fn known_services(
    context: &Context,
) -> (Vec<(SocketAddr, String)>, BTreeMap<IpAddr, NodeName>) {
    let mut known = Vec::new();
    let Ok(client) = context.client() else { return Default::default() };
    let nodes =
        client.nodes(context.read()).await.map(|response| response.value).unwrap_or_default();
    for node in nodes.iter().take(NODES_MAX) {
        let Ok(response) = client.node(&node.name, context.read()).await else { continue };
        for instance in response.value.instances {
            let address = SocketAddr::new(node.address, instance.spec.port);
            known.push((address, instance.spec.service.to_string()));
        }
    }
    (known, nodes.into_iter().map(|node| (node.address, node.name)).collect())
}

/// Returns the ports and services that are already declared on `host`, or on this host. The local
/// agent needs no API token, and also knows instances that the servers rejected.
async fn declared_services(
    context: &Context, host: Option<&NodeName>,
) -> Option<Vec<(u16, String)>> {
    if let Some(host) = host {
        let client = context.client().ok()?;
        let instances = client.node(host, context.read()).await.ok()?.value.instances;
        let declared =
            instances.into_iter().map(|one| (one.spec.port, one.spec.service.to_string()));
        return Some(declared.collect());
    }
    let socket = agent_socket_path();
    let local: HostServices = query_agent(&socket, &AgentRequest::Services).await.ok()?;
    let port = |address: &str| address.parse::<SocketAddr>().map_or(0, |address| address.port());
    Some(local.services.into_iter().map(|one| (port(&one.address), one.service)).collect())
}

const HOST_FILE: &str = "host.toml";
const POLICY_FILE: &str = "policy.toml";
