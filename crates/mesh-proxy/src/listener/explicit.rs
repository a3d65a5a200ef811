//! Explicit per-upstream ports. Each is bound once and stays open for as long as it is configured.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::hostfile::Bridge;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::accept::accept_callers;
use super::transparent::TransparentShared;
use crate::outbound;
use crate::outbound::{ExplicitUpstream, bridge};
use crate::worker::Worker;

/// The longest delay before retrying a failed bind.
pub(crate) const REBIND_PAUSE: Duration = Duration::from_secs(5);

/// The same on a host with bridges. Podman creates one with its first container.
const BRIDGE_PAUSE: Duration = Duration::from_millis(250);

/// Returns the delay before retrying a bind. It starts short, because right after a change the port
/// may still belong to another listener of this process, which is closing.
pub(crate) fn rebind_pause(failed_at: Instant) -> Duration {
    (failed_at.elapsed() / 2).clamp(Duration::from_millis(10), REBIND_PAUSE)
}

/// Returns whether a listener has failed in `now` that had not in `before`.
pub(crate) fn has_new_failure(before: &[ListenerState], now: &[ListenerState]) -> bool {
    now.iter().any(|state| state.error.is_some() && !before.contains(state))
}

/// An explicit port or a port of a gateway, and whether it is bound.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ListenerState {
    /// The listen address.
    pub address: SocketAddr,
    /// The instance whose file declares it.
    pub instance: InstanceId,
    /// The destination service, or the gateway's own.
    pub service: ServiceName,
    /// The reason the port is not bound, if it is not.
    pub error: Option<String>,
}

/// The port to which nftables redirects the containers on bridges that call a name, and what serves them.
pub(crate) type BridgeNames = (u16, Arc<TransparentShared>);

struct RunningListener {
    upstream: ExplicitUpstream,
    stop: CancellationToken,
    socket: Listening<TcpListener>,
}

/// Keeps the explicit ports in sync with the snapshot until the proxy stops.
pub(crate) async fn reconcile_listeners(
    workers: Arc<[Arc<Worker>]>, listeners: Listeners, names: Option<BridgeNames>,
    states: watch::Sender<Vec<ListenerState>>,
) {
    let worker = &workers[0];
    let mut changed = worker.shared.config.changed();
    let mut running: BTreeMap<SocketAddr, RunningListener> = BTreeMap::new();
    let mut failed_at = Instant::now();
    loop {
        let report =
            reconcile(&workers, &listeners, names.as_ref(), &mut running, &states.borrow());
        if has_new_failure(&states.borrow(), &report) {
            failed_at = Instant::now();
        }
        let failed = report.iter().any(|state| state.error.is_some());
        states.send_replace(report);
        // A container runtime may recreate a bridge at any time.
        let has_bridge = !worker.shared.config.bridges().is_empty();
        let retry = async {
            if failed || has_bridge {
                tokio::time::sleep(if has_bridge { BRIDGE_PAUSE } else { rebind_pause(failed_at) })
                    .await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            changed = changed.changed() => if changed.is_err() { return },
            () = retry => {}
            () = worker.shared.closing.cancelled() => break,
        }
    }
    for (_, listener) in running {
        listener.stop.cancel();
    }
}

/// Starts and stops listeners. Returns their states.
fn reconcile(
    workers: &[Arc<Worker>], listeners: &Listeners, names: Option<&BridgeNames>,
    running: &mut BTreeMap<SocketAddr, RunningListener>, before: &[ListenerState],
) -> Vec<ListenerState> {
    let mut wanted = desired_listeners(&workers[0].load(), &workers[0].shared.config.bridges());
    let mut of_names = BTreeMap::new();
    for (address, upstream) in wanted.iter().filter(|(_, upstream)| upstream.bridge.is_some()) {
        let address = names.map(|(port, _)| SocketAddr::new(address.ip(), *port));
        of_names
            .extend(address.filter(|it| !wanted.contains_key(it)).map(|it| (it, upstream.clone())));
    }
    wanted.extend(of_names.clone());
    running.retain(|_, listener| {
        let is_bound = |network: &Bridge| bridge::is_bound(&*listener.socket, network);
        let has_interface = listener.upstream.bridge.as_ref().is_none_or(is_bound);
        if !has_interface {
            listener.stop.cancel();
        }
        has_interface
    });
    let is_as_wanted = |address: &SocketAddr, running: &RunningListener| {
        wanted.get(address) == Some(&running.upstream)
    };
    let (kept, stale): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(running)
        .into_iter()
        .partition(|(address, running)| is_as_wanted(address, running));
    *running = kept;
    // A port that is being reassigned stays open in the meantime.
    let mut free = BTreeMap::new();
    for (address, RunningListener { stop, socket, .. }) in stale {
        stop.cancel();
        free.insert(address, socket);
    }
    let mut report = Vec::with_capacity(wanted.len());
    for (address, upstream) in wanted {
        let redirected =
            names.filter(|_| of_names.contains_key(&address)).map(|(_, shared)| shared);
        let error = match running.entry(address) {
            Entry::Occupied(_) => None,
            Entry::Vacant(entry) => match free
                .remove(&address)
                .map_or_else(|| listeners.tcp(address), Ok)
                .and_then(|socket| start(workers, socket, upstream.clone(), redirected.cloned()))
            {
                Ok(started) => {
                    entry.insert(started);
                    None
                }
                Err(error) => {
                    if redirected.is_some() && error.kind() == io::ErrorKind::AddrNotAvailable {
                        continue;
                    }
                    if !before.iter().any(|state| state.address == address && state.error.is_some())
                    {
                        tracing::warn!(%address, instance = %upstream.instance, %error, "cannot bind an upstream's port, trying again; is another process on it?");
                    }
                    let hint = upstream.bridge.as_ref().map(|network| {
                        format!("; check that {} exists and has this address", network.interface)
                    });
                    Some(format!("cannot listen on {address}: {error}{}", hint.unwrap_or_default()))
                }
            },
        };
        let (instance, service) = (upstream.instance, upstream.target);
        if redirected.is_none() || error.is_some() {
            report.push(ListenerState { address, instance, service, error });
        }
    }
    report
}

/// Returns the explicit ports in the snapshot. If two instances claim one port, the first by name
/// wins. A port that is not on loopback is opened only for an instance in `bridges`.
fn desired_listeners(
    snapshot: &ProxySnapshot, bridges: &BTreeMap<InstanceId, Bridge>,
) -> BTreeMap<SocketAddr, ExplicitUpstream> {
    let mut wanted = BTreeMap::new();
    for instance in snapshot.hosted.values() {
        for upstream in &instance.upstreams {
            let bridge = match bridges.get(&instance.id) {
                _ if upstream.listen.ip().is_loopback() => None,
                Some(bridge) => Some(bridge.clone()),
                None => continue,
            };
            wanted.entry(upstream.listen).or_insert_with(|| ExplicitUpstream {
                instance: instance.id.clone(),
                source: instance.service.clone(),
                exclusive: instance.exclusive,
                bridge,
                target: upstream.service.clone(),
            });
        }
    }
    wanted
}

fn start(
    workers: &[Arc<Worker>], socket: Listening<TcpListener>, upstream: ExplicitUpstream,
    redirected: Option<Arc<TransparentShared>>,
) -> io::Result<RunningListener> {
    if let Some(network) = &upstream.bridge {
        bridge::bind(&socket, network)?;
    }
    let stop = workers[0].shared.closing.child_token();
    if let Some(redirected) = redirected {
        let serve = move |worker, stream, caller| {
            outbound::set_up_and_serve(Box::pin(
                redirected.clone().serve_bridged(worker, stream, caller),
            ))
        };
        accept_callers(workers, 0..workers.len(), (&socket, false), &stop, serve)?;
        return Ok(RunningListener { upstream, stop, socket });
    }
    let shared = Arc::new(upstream.clone());
    let serve = move |worker, stream, caller| {
        outbound::serve_explicit(worker, stream, Arc::clone(&shared), caller)
    };
    let identifies = upstream.exclusive && upstream.bridge.is_none();
    accept_callers(workers, 0..workers.len(), (&socket, identifies), &stop, serve)?;
    Ok(RunningListener { upstream, stop, socket })
}
