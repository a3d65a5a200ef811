//! Opens and closes the listeners of this host's gateways. A socket stays open for as long as any
//! gateway has its address, whatever else changes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Instant;

use mesh_core::name::InstanceId;
use mesh_net::listeners::{Listeners, Listening};
use rustix::net::sockopt;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Gateway;
use super::connection::{self, GatewayPort};
use super::handshake::ListenerRole;
use crate::listener::accept::{ConnectionSpread, accept};
use crate::listener::explicit::{ListenerState, has_new_failure, rebind_pause};
use crate::state::model::GatewayInstance;
use crate::worker::Worker;

/// How long a client may accept no data before the kernel closes its connection, in milliseconds.
const SEND_TIMEOUT_MS: u32 = 60_000;

/// Binds the listeners, and keeps them in sync with the config until the proxy stops. Returns their
/// states.
pub(crate) fn start(
    workers: &Arc<[Arc<Worker>]>, listeners: Listeners,
) -> watch::Receiver<Vec<ListenerState>> {
    let shared = &workers[0].shared;
    let (mut changed, closing) = (shared.config.changed(), shared.closing.clone());
    let (states, receiver) = watch::channel(Vec::new());
    let (gateways, running) = Default::default();
    let mut set = ListenerSet {
        workers: Arc::clone(workers),
        listeners,
        gateways,
        running,
        states,
        failed_at: Instant::now(),
    };
    set.reconcile();
    workers[0].spawn_accepting(async move {
        loop {
            let has_failed = set.states.borrow().iter().any(|state| state.error.is_some());
            tokio::select! {
                biased;
                () = closing.cancelled() => return,
                Ok(()) = changed.changed() => {}
                () = sleep(rebind_pause(set.failed_at)), if has_failed => {}
            }
            set.reconcile();
        }
    });
    receiver
}

struct ListenerSet {
    workers: Arc<[Arc<Worker>]>,
    listeners: Listeners,
    gateways: BTreeMap<InstanceId, Arc<Gateway>>,
    running: BTreeMap<SocketAddr, (Arc<GatewayPort>, Listening<TcpListener>)>,
    states: watch::Sender<Vec<ListenerState>>,
    /// When a bind last began to fail.
    failed_at: Instant,
}

impl ListenerSet {
    fn reconcile(&mut self) {
        let config = &self.workers[0].shared.config;
        let wanted = config.gateway_instances();
        // A renamed gateway keeps its connections.
        for (id, of) in config.app_listeners().iter().filter(|(id, _)| wanted.contains_key(*id)) {
            let renamed = of.former_names.iter().find_map(|old| self.gateways.remove(old));
            self.gateways.extend(renamed.map(|gateway| (id.clone(), gateway)));
        }
        self.gateways.retain(|instance, gateway| {
            wanted.get(instance).is_some_and(|settings| settings.service == gateway.service)
        });
        self.running.retain(|address, (port, _)| {
            let mut all = wanted.values().flat_map(roles);
            let is_wanted = all.any(|(wanted, _)| wanted == *address);
            if !is_wanted {
                drain(port);
            }
            is_wanted
        });
        let mut states: Vec<ListenerState> = Vec::new();
        for (instance, settings) in &wanted {
            for (address, role) in roles(settings) {
                let result = match states.iter().find(|state| state.address == address) {
                    Some(first) => Err(io::Error::other(format!("{} uses it", first.instance))),
                    None => self
                        .gateway(instance, settings)
                        .and_then(|gateway| self.listen(address, gateway, role)),
                };
                let error = result.err().map(|error| describe(&error));
                let (instance, service) = (instance.clone(), settings.service.clone());
                states.push(ListenerState { address, instance, service, error });
            }
        }
        for state in states.iter().filter(|state| !self.states.borrow().contains(state)) {
            let ListenerState { address, instance, error, .. } = state;
            match error {
                Some(error) => {
                    tracing::warn!(%instance, "the gateway cannot listen on {address}: {error}")
                }
                None => tracing::info!(%instance, %address, "the gateway is listening"),
            }
        }
        if has_new_failure(&self.states.borrow(), &states) {
            self.failed_at = Instant::now();
        }
        self.states.send_replace(states);
    }

    /// Returns the gateway of `instance`, with `settings` applied.
    fn gateway(
        &mut self, instance: &InstanceId, settings: &GatewayInstance,
    ) -> io::Result<Arc<Gateway>> {
        let gateway = match self.gateways.entry(instance.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let gateway = Gateway::new(settings, &self.workers[0].shared);
                entry.insert(Arc::new(gateway.map_err(io::Error::other)?))
            }
        };
        gateway.update(settings);
        Ok(Arc::clone(gateway))
    }

    /// Makes `gateway` serve `role` on `address`, unless it already does.
    fn listen(
        &mut self, address: SocketAddr, gateway: Arc<Gateway>, role: ListenerRole,
    ) -> io::Result<()> {
        let is_current =
            |port: &GatewayPort| port.role == role && Arc::ptr_eq(&port.gateway, &gateway);
        let socket = match self.running.entry(address) {
            Entry::Occupied(entry) if is_current(&entry.get().0) => return Ok(()),
            Entry::Occupied(entry) => {
                let (port, socket) = entry.remove();
                drain(&port);
                socket
            }
            Entry::Vacant(_) => self.listeners.tcp(address)?,
        };
        // Accepted sockets inherit this option, which saves a system call.
        sockopt::set_tcp_user_timeout(&*socket, SEND_TIMEOUT_MS)?;
        let shared = &self.workers[0].shared;
        let (closing, close_idle) = (shared.closing.child_token(), shared.close_idle.child_token());
        let port = Arc::new(GatewayPort {
            gateway,
            role,
            is_wildcard: address.ip().is_unspecified(),
            closing,
            close_idle,
        });
        let served = Arc::clone(&port);
        let serve = move |worker, stream, peer: SocketAddr| {
            connection::serve(worker, Arc::clone(&served), stream, peer.ip())
        };
        accept(&self.workers, &socket, ConnectionSpread::Near, &port.closing, serve)?;
        self.running.insert(address, (port, socket));
        Ok(())
    }
}

/// Stops accepting, and closes each HTTP connection once its requests have finished.
fn drain(port: &GatewayPort) {
    port.closing.cancel();
    port.close_idle.cancel();
}

fn roles(settings: &GatewayInstance) -> impl Iterator<Item = (SocketAddr, ListenerRole)> {
    let https = settings.https.map(|address| (address, ListenerRole::Https));
    let http = settings.http.map(|address| (address, ListenerRole::Http));
    let tcp = settings.tcp.iter().map(|address| (*address, ListenerRole::Tcp(address.port())));
    https.into_iter().chain(http).chain(tcp)
}

fn describe(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => "a port below 1024 needs CAP_NET_BIND_SERVICE",
        io::ErrorKind::AddrInUse => "stop the process that uses it, or change the service file",
        _ => "check the address in the service file",
    };
    format!("{error}; {advice}")
}
