//! Tracks which other agents this one cannot open a link to.
//!
//! A key is a suspect from the start of a connection attempt until an attempt succeeds, which also
//! covers attempts that time out. Suspects are only reported after another attempt has failed, so a
//! report is never stale, even without traffic.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::diagnosis::AgentWarning;
use mesh_core::name::NodeName;
use mesh_core::resource::EndpointState;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Fields;
use mesh_link::{LinkError, Target, TcpOpen};
use mesh_sys::sync::Unpoisoned;
use tokio::time::timeout;

use super::{LinkKey, WorkerLinks};
use crate::error::RequestError;
use crate::http::headers;

/// The maximum number of suspects.
const SUSPECTS_MAX: usize = 1024;
/// The maximum number of agents that are probed at once.
const PROBES_MAX: usize = 8;
/// How long a probe waits for a link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The most agents that `mesh doctor` tests, and how long each of the two steps may take.
const TESTS_MAX: usize = 32;
const TEST_TIMEOUT: Duration = Duration::from_secs(3);
/// This fills a jumbo frame.
const TEST_BYTES: usize = 9_000;

/// Another agent that this one cannot open a link to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreachableAgent {
    /// Its node.
    pub node: NodeName,
    /// The address that was dialed.
    pub address: SocketAddr,
    /// The error of the attempt.
    pub reason: String,
}

/// The keys whose latest connection attempt has not succeeded. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct Suspects(Mutex<BTreeMap<LinkKey, ConnectStage>>);

/// What an attempt is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectStage {
    Tcp,
    Handshake,
}

impl Suspects {
    pub(super) fn insert(&self, key: &LinkKey, stage: ConnectStage) {
        let mut keys = self.lock();
        if keys.len() < SUSPECTS_MAX || keys.contains_key(key) {
            keys.insert(key.clone(), stage);
        }
    }

    /// Returns the error for an attempt that has taken too long.
    pub(super) fn timed_out(&self, key: &LinkKey) -> RequestError {
        let reason = match self.lock().get(key) {
            Some(ConnectStage::Handshake) => AgentWarning::HANDSHAKE_TIMEOUT,
            Some(ConnectStage::Tcp) | None => "connection timed out",
        };
        RequestError::Connect(format!("{}: {reason}", key.address))
    }

    pub(super) fn remove(&self, key: &LinkKey) {
        self.lock().remove(key);
    }

    /// Forgets the suspects that no request would use, and returns one for each of a few agents.
    fn select(&self, snapshot: &ProxySnapshot) -> BTreeMap<NodeName, LinkKey> {
        let mut selected = BTreeMap::new();
        self.lock().retain(|key, _| {
            let Some(node) = healthy_node(snapshot, key) else { return false };
            if selected.len() < PROBES_MAX {
                selected.entry(node.clone()).or_insert_with(|| key.clone());
            }
            true
        });
        selected
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<LinkKey, ConnectStage>> {
        self.0.lock().unpoisoned()
    }
}

/// Returns the node that has a healthy endpoint of the key's destination at its address.
fn healthy_node<'a>(snapshot: &'a ProxySnapshot, key: &LinkKey) -> Option<&'a NodeName> {
    // The nodes of peers are reported with their imports.
    let (_, service) =
        key.destination.as_service().filter(|_| snapshot.host.owns(&key.destination))?;
    let mut endpoints = snapshot.endpoints.get(service)?.endpoints.iter();
    let endpoint =
        endpoints.find(|one| one.address == key.address && one.state == EndpointState::Healthy);
    Some(&endpoint?.node)
}

impl WorkerLinks {
    /// Tries to connect to the suspects again, and returns the agents that are still unreachable.
    pub(crate) async fn probe_suspects(
        self: &Arc<Self>, snapshot: &ProxySnapshot,
    ) -> Vec<UnreachableAgent> {
        if self.closing.is_cancelled() {
            return Vec::new();
        }
        let mut probes = Vec::new();
        for (node, key) in self.pool.suspects.select(snapshot) {
            probes.push(self.probe(node, key));
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn probe(self: &Arc<Self>, node: NodeName, key: LinkKey) -> Option<UnreachableAgent> {
        let error = match self.certificate_of(&key.source) {
            Some(svid) => self.get_link(&key, &svid, PROBE_TIMEOUT).await.err(),
            // The caller has left this host.
            None => None,
        };
        let Some(RequestError::Connect(cause)) = error else {
            self.pool.suspects.remove(&key);
            return None;
        };
        Some(UnreachableAgent { node, address: key.address, reason: reason_of(&key, &cause) })
    }

    /// Tests the links to the agents of usable endpoints, and returns the errors.
    pub(crate) async fn test_agents(
        self: &Arc<Self>, snapshot: &ProxySnapshot,
    ) -> BTreeMap<NodeName, String> {
        let mut agents = BTreeMap::new();
        let is_own = |service| snapshot.outside(service).is_none() && !snapshot.is_import(service);
        for (service, all) in snapshot.endpoints.iter().filter(|(service, _)| is_own(service)) {
            let remote = all.endpoints.iter().filter(|one| one.node != snapshot.host.node);
            for endpoint in remote.filter(|one| one.state.usable()) {
                let (source, destination) =
                    (snapshot.host.node_id(), snapshot.link_identity(service));
                let key = LinkKey::new(source, destination, endpoint.address, None);
                let target = Target { instance: endpoint.instance.to_string(), port: 0 };
                agents.entry(endpoint.node.clone()).or_insert((key, target));
            }
        }
        let mut tests = Vec::new();
        for (node, (key, target)) in agents.into_iter().take(TESTS_MAX) {
            tests.push(async move { Some((node, self.test_agent(&key, target).await.err()?)) });
        }
        join_all(tests).await.into_iter().flatten().collect()
    }

    async fn test_agent(self: &Arc<Self>, key: &LinkKey, target: Target) -> Result<(), String> {
        let link = match self.get_link(key, &self.identities.node(), TEST_TIMEOUT).await {
            Ok((link, _)) => link,
            Err(RequestError::Connect(cause)) => return Err(reason_of(key, &cause)),
            Err(error) => return Err(error.to_string()),
        };
        let mut open = TcpOpen { target, fields: Fields::new() };
        open.fields.set(headers::PROBE, b"health");
        open.fields.set("x-mesh-padding", &[b'x'; TEST_BYTES]);
        let probing = async {
            link.wait_for_peer_settings().await;
            match link.has_peer_settings() {
                // An agent that knows no probes would connect to the application.
                true if !link.accepts_probes() => Ok(()),
                true => link.open_tcp(open)?.connected().await,
                false => Err(LinkError::PeerGone),
            }
        };
        match timeout(TEST_TIMEOUT, probing).await {
            Ok(Ok(()) | Err(LinkError::Reset(_))) => Ok(()),
            Ok(Err(error)) => Err(format!("the link ended after its handshake: {error}")),
            Err(_) => Err(AgentWarning::LARGE_PACKETS_LOST.to_owned()),
        }
    }
}

/// Returns the `cause` of a connection error without the address.
fn reason_of(key: &LinkKey, cause: &str) -> String {
    cause.strip_prefix(&format!("{}: ", key.address)).unwrap_or(cause).to_owned()
}
