//! [`Board`]: what the agent says of itself, to people and to probes.
//!
//! Ephemeral: each part writes its own lines, the admin listener and the socket read them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mesh_core::catalog::Health;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::revision::Revision;
use mesh_core::stream::ExposedPort;
use mesh_core::time::UnixMillis;
pub use mesh_proxy::state::identities::Life;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::registry::Problem;

/// The agent's state, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// This node.
    pub node: NodeName,
    /// Software version.
    pub version: String,
    /// The agent's process, counted over its life.
    pub generation: u64,
    /// When this process started.
    pub started_at: UnixMillis,
    /// The config in force.
    pub revision: Revision,
    /// Whether the listeners are open.
    pub listening: bool,
    /// The explicit ports.
    pub listeners: Vec<ListenerLine>,
    /// Since when no server confirms the config; `None` while a stream is live.
    pub stale_since: Option<UnixMillis>,
    /// The server of the live stream, as dialled.
    pub server: Option<String>,
    /// Why there is no live stream.
    pub stream_error: Option<String>,
    /// What became of the cache on disk at the start.
    pub cache: String,
    /// Certificates held, by identity.
    pub leaves: BTreeMap<String, Life>,
    /// Services whose certificate could not be had or renewed, and why.
    pub identity_errors: BTreeMap<String, String>,
    /// The instances of this host.
    pub instances: BTreeMap<InstanceId, InstanceLine>,
    /// Instances that the servers refuse, and why.
    pub refused: BTreeMap<InstanceId, String>,
    /// Services that this node may not host, though it declares them. Only for the agent's own parts.
    #[serde(skip)]
    pub barred: BTreeSet<ServiceName>,
    /// Why nothing could be registered.
    pub register_error: Option<String>,
    /// What is wrong with the host's files.
    pub problems: Vec<Problem>,
    /// Ports that answer without the agent.
    pub exposed: Vec<ExposedPort>,
    /// Why no other process took over when that was asked for last.
    #[serde(default)]
    pub reload_error: Option<String>,
    /// The services that are called by name here, and where their names lead.
    pub names: BTreeMap<ServiceName, NameLine>,
    /// Why DNS is not answered, by the setting that says where.
    pub dns_errors: BTreeMap<String, String>,
}

/// One instance of [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceLine {
    /// Its service.
    pub service: ServiceName,
    /// Where the application listens.
    pub address: SocketAddr,
    /// Folded from its checks.
    pub health: Health,
    /// Checks that fail, and what they say.
    pub failing: BTreeMap<String, String>,
    /// Why it is out of service, though its checks may pass.
    pub out: Option<String>,
}

/// An explicit port, in [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerLine {
    /// Where it listens.
    pub address: SocketAddr,
    /// The instance that declares it.
    pub instance: InstanceId,
    /// The service called through it.
    pub service: ServiceName,
    /// Why it is not open, if it is not.
    pub error: Option<String>,
}

/// A service that is called by name, in [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLine {
    /// Where its name leads on this host.
    pub address: Ipv4Addr,
    /// The ports that are open there.
    pub ports: Vec<u16>,
    /// Which ports are not, and why.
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

    /// Whether the agent serves, and each service of this host has its certificate or cannot have
    /// one now.
    pub fn is_settled(&self) -> bool {
        // With a server there, the next try may be the good one.
        let alone = self.server.is_none();
        let cannot = |id: &InstanceId, service: &ServiceName| {
            let failed = || self.identity_errors.contains_key(&format!("service {service}"));
            self.refused.contains_key(id) || (alone && failed())
        };
        let (mut instances, certified) = (self.instances.iter(), self.certified());
        self.ready().is_ok()
            && instances
                .all(|(id, of)| certified.contains(of.service.as_str()) || cannot(id, &of.service))
    }

    /// The services of this host that have no certificate.
    pub fn uncertified(&self) -> Vec<&str> {
        let hosted = self.instances.values().map(|line| line.service.as_str());
        hosted.collect::<BTreeSet<_>>().difference(&self.certified()).copied().collect()
    }

    /// The services that have a certificate.
    fn certified(&self) -> BTreeSet<&str> {
        self.leaves.keys().filter_map(|id| Some(id.rsplit_once("/svc/")?.1)).collect()
    }

    /// Whether the agent serves.
    ///
    /// # Errors
    /// Why not, for people.
    pub fn ready(&self) -> Result<(), String> {
        if self.revision == Revision::ZERO {
            let why = self.stream_error.as_deref().unwrap_or("no server has answered yet");
            return Err(format!("no config in force: {why}"));
        }
        if !self.listening {
            return Err("listeners are not open".to_owned());
        }
        Ok(())
    }
}

/// The agent's [`Status`], written by its parts.
#[derive(Debug)]
pub struct Board(watch::Sender<Status>);

impl Board {
    /// A board of an agent that has just started.
    pub fn new(node: NodeName, generation: u64, now: UnixMillis) -> Self {
        Self(watch::Sender::new(Status::new(node, generation, now)))
    }

    /// The state now.
    pub fn status(&self) -> Status {
        self.0.borrow().clone()
    }

    /// Changes the state; who waits is told only if that changed something.
    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        self.0.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Waits until [`Status::is_settled`], for `within` at most.
    pub(crate) async fn settled(&self, within: Duration) {
        let mut changed = self.changed();
        drop(timeout(within, changed.wait_for(Status::is_settled)).await);
    }

    /// Tells of changes.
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
        let board = Board::new("web-7".parse().unwrap(), 1, UnixMillis(5));
        let why = |board: &Board| board.status().ready().unwrap_err();
        assert_eq!(why(&board), "no config in force: no server has answered yet");
        board.update(|status| status.revision = Revision::new(1, 1));
        assert_eq!(why(&board), "listeners are not open");
        board.update(|status| status.listening = true);
        assert_eq!(board.status().ready(), Ok(()));
    }

    #[test]
    fn it_is_settled_once_no_certificate_is_to_be_expected() {
        let board = Board::new("web-7".parse().unwrap(), 1, UnixMillis(5));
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
        let life = Life { begins: UnixMillis(1), ends: UnixMillis(9) };
        board.update(|status| status.leaves = BTreeMap::from([(id, life)]));
        let (mail, why) = ("service mail".to_owned(), "no server".to_owned());
        board.update(|status| drop(status.identity_errors.insert(mail, why.clone())));
        assert!(!board.status().is_settled(), "old may have one yet");
        board.update(|status| drop(status.refused.insert("old-1".parse().unwrap(), why)));
        assert!(board.status().is_settled());
        board.update(|status| status.server = Some("ctl-1:7300".to_owned()));
        assert!(!board.status().is_settled(), "mail is tried again");
    }
}
