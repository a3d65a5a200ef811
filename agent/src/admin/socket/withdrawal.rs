//! Socket requests that move the calls of a service, or of the whole host, off the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::intercept::Plaintext;
use mesh_core::name::ServiceName;
use mesh_core::why::{WhyCaller, WhyHttp, WhyQuery};
use mesh_net::local_app::probe_port_with;
use mesh_net::telemetry::Chain;
use mesh_proxy::Withdrawal;
use serde::Serialize;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::SocketService;

/// Long enough for a lost SYN to be repeated.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// How many paths to each callee are probed.
const PROBES_PER_SERVICE_MAX: usize = 32;

/// The response to `CheckWithdrawal`.
#[derive(Debug, Serialize)]
pub(super) struct WithdrawalCheck {
    /// Whether any call is redirected for a transparent service.
    is_needed: bool,
    /// Why redirected calls would fail without the mesh, each with its remedy.
    obstacles: BTreeSet<String>,
    /// The same for services that are not transparent, whose callers must move anyway.
    warnings: BTreeSet<String>,
}

/// The response to `Withdraw`.
#[derive(Debug, Serialize)]
pub(super) struct WithdrawalProgress {
    /// Whether the servers tell the callers to connect directly.
    is_announced: bool,
    /// The number of open connections, by a description of their ends.
    open: BTreeMap<String, u64>,
}

impl SocketService {
    pub(super) async fn check_withdrawal(&self, service: Option<&ServiceName>) -> WithdrawalCheck {
        let withdrawal = Withdrawal::new(&self.config_store, service);
        let (claimed, shared) = (withdrawal.claimed_services(), withdrawal.shared_callees());
        let direct = withdrawal.direct_addresses();
        let by_callee = direct.chunk_by(|first, second| first.0 == second.0);
        let probes = join_all(by_callee.map(check_direct_calls));
        let rules = join_all(shared.iter().map(|callee| self.check_calls_as_node(callee)));
        let (closed, denied, open) = tokio::join!(probes, rules, self.open_connections(service));
        let mut check = WithdrawalCheck {
            is_needed: claimed.len() + shared.len() + direct.len() + open.len() > 0,
            obstacles: closed.into_iter().flatten().chain(denied.into_iter().flatten()).collect(),
            warnings: BTreeSet::new(),
        };
        for instance in self.host.borrow().instances.values() {
            let is_leaving = service.is_none_or(|service| *service == instance.service);
            if !is_leaving || instance.plaintext != Some(Plaintext::Strict) {
                continue;
            }
            let text = format!(
                "port {} of {} stays closed to direct calls; remove `plaintext` from its service \
                 file, and run `mesh agent intercept apply`",
                instance.port, instance.service
            );
            match claimed.contains(&instance.service) {
                true => check.obstacles.insert(text),
                false => instance.network().is_none() && check.warnings.insert(text),
            };
        }
        check
    }

    pub(super) async fn withdraw(&self, service: Option<&ServiceName>) -> WithdrawalProgress {
        let withdrawal = Withdrawal::new(&self.config_store, service);
        withdrawal.renew();
        let is_announced = withdrawal.claimed_services().is_empty();
        WithdrawalProgress { is_announced, open: self.open_connections(service).await }
    }

    async fn open_connections(&self, service: Option<&ServiceName>) -> BTreeMap<String, u64> {
        let in_old = self.in_flight.old.redirected_connections(service).await;
        let in_old = (in_old > 0).then(|| ("from before the agent's reload".to_owned(), in_old));
        let own = self.links.iter().flat_map(|viewer| viewer.redirected_connections(service));
        own.chain(in_old).collect()
    }

    /// Returns an obstacle unless the rules of `callee` allow this node.
    async fn check_calls_as_node(&self, callee: &ServiceName) -> Option<String> {
        let config = self.config_store.current();
        let node = &config.snapshot.host.node;
        let protocol = config.snapshot.routes.get(callee).and_then(|routes| routes.protocol);
        let http = protocol.is_some_and(|protocol| protocol.is_http()).then(|| WhyHttp {
            method: "GET".to_owned(),
            path: "/".to_owned(),
            headers: Vec::new(),
        });
        let query = WhyQuery { from: WhyCaller::Node(node.clone()), to: callee.clone(), http };
        match self.client().node_why(&query).await {
            Ok(why) if why.value.backends.iter().all(|backend| backend.decision.allowed) => None,
            Ok(_) => Some(format!(
                "calls to {callee} would be denied, because this host goes on redirecting them for \
                 another service; add \"node:{node}\" to `from` in [[allow.{callee}]]"
            )),
            Err(error) => Some(format!("cannot check the rules of {callee}: {}", Chain(&error))),
        }
    }
}

/// Returns an obstacle for each of the `paths` to a callee that takes no direct connection.
async fn check_direct_calls(paths: &[(ServiceName, SocketAddr, Option<IpAddr>)]) -> Vec<String> {
    let checks =
        paths.iter().take(PROBES_PER_SERVICE_MAX).map(async |(callee, address, source)| {
            let is_open =
                matches!(timeout(PROBE_TIMEOUT, probe(*address, *source)).await, Ok(Ok(())));
            let client = source.map_or("this host".to_owned(), |source| source.to_string());
            (!is_open).then(|| {
                format!(
                    "{callee} takes no direct calls at {address}; open that port to {client}, with \
                 `except_from` if it is strict, or in the firewall"
                )
            })
        });
    join_all(checks).await.into_iter().flatten().collect()
}

/// The agent's own connections are never redirected.
async fn probe(address: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    match source.map_or(Ok(()), |source| socket.bind((source, 0).into())) {
        // The host no longer has that address.
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
        _ => probe_port_with(socket, address).await,
    }
}
