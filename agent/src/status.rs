//! The agent's status, as reported to operators and health probes.
//!
//! The state is ephemeral. Each component updates its own fields, and the admin listener and the
//! agent socket read them.

mod conditions;
pub(crate) mod disks;
pub(crate) mod resolver;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::catalog::Health;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::revision::Revision;
use mesh_core::stream::ExposedPort;
use mesh_core::time::UnixMillis;
pub use mesh_proxy::state::identities::Validity;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

#[doc(hidden)]
pub use crate::compat::status_aliases::*;
use crate::registry::HostProblem;

/// The error that the agent reports while the servers do not accept its node's key.
pub(crate) const NODE_REMOVED: &str = "this node was removed from the mesh, or its certificate was revoked; to rejoin, get a new token from `mesh token create` and run `mesh join` on this host, which lists the steps";

/// The agent's state, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// This node.
    pub node: NodeName,
    /// Software version.
    pub version: String,
    /// Identifies this process among all of the agent's runs. Later processes have higher numbers.
    pub generation: u64,
    /// When this process started.
    pub started_at: UnixMillis,
    /// The revision of the active config.
    pub revision: Revision,
    /// Whether the listeners are open.
    pub listening: bool,
    /// The explicit ports and the listeners of gateways.
    pub listeners: Vec<ListenerLine>,
    /// The time since which no server has confirmed the config, or `None` while a stream is live.
    pub stale_since: Option<UnixMillis>,
    /// The address of the server that the live stream is connected to, as dialed.
    pub server: Option<String>,
    /// The reason there is no live stream.
    pub stream_error: Option<String>,
    /// What happened to the on-disk cache at startup.
    pub cache: String,
    /// The certificates that the agent holds, by identity.
    pub leaves: BTreeMap<String, Validity>,
    /// The services whose certificate could not be issued or renewed, with the reason.
    pub identity_errors: BTreeMap<String, String>,
    /// The instances of this host.
    pub instances: BTreeMap<InstanceId, InstanceLine>,
    /// The instances that the servers reject, with the reason.
    pub refused: BTreeMap<InstanceId, String>,
    /// The services that this node declares but may not host. Internal to the agent.
    #[serde(skip)]
    pub barred: BTreeSet<ServiceName>,
    /// The reason registration failed as a whole.
    pub register_error: Option<String>,
    /// Problems found in the host's files.
    pub problems: Vec<HostProblem>,
    /// Ports that can be reached without going through the agent.
    pub exposed: Vec<ExposedPort>,
    /// The reason the last requested hot restart failed.
    #[serde(default)]
    pub reload_error: Option<String>,
    /// The services that are called by name on this host, with their virtual IPs.
    pub names: BTreeMap<ServiceName, NameLine>,
    /// The reason a DNS listener is not running, keyed by the setting that configures it.
    pub dns_errors: BTreeMap<String, String>,
}

/// The status of one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceLine {
    /// The instance's service.
    pub service: ServiceName,
    /// The application's listen address.
    pub address: SocketAddr,
    /// The combined result of its health checks.
    pub health: Health,
    /// The failing checks, with their output.
    pub failing: BTreeMap<String, String>,
    /// The reason the instance is out of service, even if its checks pass.
    pub out: Option<String>,
}

/// The status of an explicit port or of a gateway's listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerLine {
    /// The listen address.
    pub address: SocketAddr,
    /// The instance that declares it.
    pub instance: InstanceId,
    /// The destination service, or the gateway's own.
    pub service: ServiceName,
    /// The reason the port is not open, if it is not.
    pub error: Option<String>,
}

/// The status of a service that is called by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLine {
    /// The service's virtual IP on this host.
    pub address: Ipv4Addr,
    /// The ports that are open on it.
    pub ports: Vec<u16>,
    /// Which ports are not open, and why.
    pub problem: Option<String>,
}

impl Status {
    fn new(node: NodeName, generation: u64, now: UnixMillis) -> Self {
        Self {
            node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            generation,
            started_at: now,
            revision: Revision::ZERO,
            listening: false,
            listeners: Vec::new(),
            stale_since: Some(now),
            server: None,
            stream_error: None,
            cache: String::new(),
            leaves: BTreeMap::new(),
            identity_errors: BTreeMap::new(),
            instances: BTreeMap::new(),
            refused: BTreeMap::new(),
            barred: BTreeSet::new(),
            register_error: None,
            problems: Vec::new(),
            exposed: Vec::new(),
            reload_error: None,
            names: BTreeMap::new(),
            dns_errors: BTreeMap::new(),
        }
    }

    /// Returns whether the agent is ready, and each local service either has its certificate or
    /// cannot get one at present.
    pub fn is_settled(&self) -> bool {
        // While a server is connected, the next attempt may succeed.
        let disconnected = self.server.is_none();
        let is_blocked = |id: &InstanceId, service: &ServiceName| {
            let failed = || self.identity_errors.contains_key(&format!("service {service}"));
            self.refused.contains_key(id) || (disconnected && failed())
        };
        let (mut instances, certified) = (self.instances.iter(), self.certified());
        self.ready().is_ok()
            && instances.all(|(id, instance)| {
                certified.contains(instance.service.as_str()) || is_blocked(id, &instance.service)
            })
    }

    /// Returns whether the servers respond but no longer accept this node, which must rejoin.
    pub fn is_removed(&self) -> bool {
        self.stream_error.as_deref() == Some(NODE_REMOVED)
    }

    /// Returns whether `listener` belongs to a gateway. Only a gateway has no port of its own and
    /// listens for its own service.
    pub fn is_gateway_listener(&self, listener: &ListenerLine) -> bool {
        let instance = self.instances.get(&listener.instance);
        instance.is_some_and(|one| one.service == listener.service && one.address.port() == 0)
    }

    /// Returns the local services that have no certificate.
    pub fn uncertified(&self) -> Vec<&str> {
        let hosted = self.instances.values().map(|line| line.service.as_str());
        hosted.collect::<BTreeSet<_>>().difference(&self.certified()).copied().collect()
    }

    /// Returns the services that have a certificate.
    fn certified(&self) -> BTreeSet<&str> {
        self.leaves.keys().filter_map(|id| Some(id.rsplit_once("/svc/")?.1)).collect()
    }

    /// Checks whether the agent is ready to serve.
    ///
    /// # Errors
    /// Returns a message for operators that explains why it is not.
    pub fn ready(&self) -> Result<(), String> {
        if self.revision == Revision::ZERO {
            let reason = self.stream_error.as_deref().unwrap_or("no server has responded yet");
            return Err(format!("no active config: {reason}"));
        }
        if !self.listening {
            return Err("listeners are not open".to_owned());
        }
        Ok(())
    }
}

impl ListenerLine {
    /// Returns whether an upstream's port is on a bridge that does not exist, and so has no containers.
    pub fn awaits_bridge(&self) -> bool {
        let bound = std::net::UdpSocket::bind((self.address.ip(), 0));
        bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
    }
}

/// The agent's shared `Status`, which its components update.
#[derive(Debug)]
pub struct StatusRegistry(
    watch::Sender<Status>,
    watch::Sender<BTreeMap<&'static str, Vec<Condition>>>,
);

impl StatusRegistry {
    /// Creates the status of an agent that has just started.
    pub fn new(node: NodeName, generation: u64, now: UnixMillis) -> Self {
        Self(watch::Sender::new(Status::new(node, generation, now)), watch::Sender::default())
    }

    /// Returns the current status.
    pub fn status(&self) -> Status {
        self.0.borrow().clone()
    }

    /// Updates the status. Subscribers are only notified if something changed.
    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        self.0.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Sets the condition of a `component` that has no field in `Status`, or clears it.
    pub(crate) fn report(&self, component: &'static str, condition: Option<Condition>) {
        self.report_all(component, condition.into_iter().collect());
    }

    /// Like `report`, for any number of conditions.
    pub(crate) fn report_all(&self, component: &'static str, conditions: Vec<Condition>) {
        self.1.send_modify(|all| drop(all.insert(component, conditions)));
    }

    /// Returns the faults of all components. Local programs have `looked_up` these names.
    pub(crate) fn conditions(&self, looked_up: &BTreeSet<ServiceName>) -> Vec<Condition> {
        let mut all = conditions::of_status(&self.0.borrow(), looked_up);
        all.extend(self.1.borrow().values().flatten().cloned());
        all
    }

    /// Waits until `Status::is_settled` holds, for at most `limit`.
    pub(crate) async fn wait_until_settled(&self, limit: Duration) {
        let mut changed = self.changed();
        drop(timeout(limit, changed.wait_for(Status::is_settled)).await);
    }

    /// Returns a receiver that is notified of changes.
    pub fn changed(&self) -> watch::Receiver<Status> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn ready_needs_a_config_and_listeners() {
        let board = StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(5));
        let reason = |board: &StatusRegistry| board.status().ready().unwrap_err();
        assert_eq!(reason(&board), "no active config: no server has responded yet");
        board.update(|status| status.revision = Revision::new(1, 1));
        assert_eq!(reason(&board), "listeners are not open");
        board.update(|status| status.listening = true);
        assert_eq!(board.status().ready(), Ok(()));
    }

    #[test]
    fn status_is_settled_once_no_certificate_is_pending() {
        let board = StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(5));
        assert!(!board.status().is_settled(), "not ready");
        board.update(|status| {
            (status.revision, status.listening) = (Revision::new(1, 1), true);
        });
        assert!(board.status().is_settled(), "nothing is hosted");
        for name in ["web", "mail", "old"] {
            let line = InstanceLine {
                service: name.parse().unwrap(),
                address: ([127, 0, 0, 1], 80).into(),
                health: Health::Passing,
                failing: BTreeMap::new(),
                out: None,
            };
            let id = format!("{name}-1").parse().unwrap();
            board.update(|status| drop(status.instances.insert(id, line)));
        }
        let id = "spiffe://a.mesh/ns/default/dc/dc1/svc/web".to_owned();
        let life = Validity { begins: UnixMillis(1), ends: UnixMillis(9) };
        board.update(|status| status.leaves = BTreeMap::from([(id, life)]));
        let (mail, reason) = ("service mail".to_owned(), "no server".to_owned());
        board.update(|status| drop(status.identity_errors.insert(mail, reason.clone())));
        assert!(!board.status().is_settled(), "old may still get one");
        board.update(|status| drop(status.refused.insert("old-1".parse().unwrap(), reason)));
        assert!(board.status().is_settled());
        board.update(|status| status.server = Some("ctl-1:7300".to_owned()));
        assert!(!board.status().is_settled(), "mail is retried");
    }
}
