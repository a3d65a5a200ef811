//! Confirms the addresses that hosts claim, by a handshake in which the agent there must present
//! the service's certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::api::Condition;
use mesh_core::diagnosis::NOT_REDIRECTED;
use mesh_core::identity;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::remedy;
use mesh_net::tls::{self, Expected};
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use crate::state::model::ProxyConfig;
use crate::worker::Worker;

const CONCURRENT_MAX: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause after a first failure. It doubles, up to a limit that is higher for a further address,
/// which may well be in a network that this host cannot reach.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
const FURTHER_RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// After this many failures, about ten seconds, status names the host.
const REPORTED_AFTER: u32 = 7;

/// How long confirmations are collected before they are published, while further ones are under
/// way.
const PUBLISH_WITHIN: Duration = Duration::from_millis(200);

/// An address that is claimed for a service.
type Claim = (ServiceName, IpAddr);

/// The host that makes a claim.
#[derive(Clone, Debug)]
struct Claimant {
    node: NodeName,
    /// The port of its agent.
    port: u16,
    /// Whether this is its advertised address, and it is expected to respond there.
    is_expected: bool,
    is_advertised: bool,
}

/// The progress of a claim that is not confirmed yet.
#[derive(Debug)]
struct Attempts {
    claimant: Claimant,
    failures: u32,
    /// `None` while an attempt is in progress.
    due_at: Option<Instant>,
}

/// Confirms new claims and forgets withdrawn ones, for as long as it is polled.
pub(crate) async fn confirm_addresses(worker: Arc<Worker>) {
    let mut changed = worker.shared.config.changed();
    let (mut open, mut running) = (BTreeMap::<Claim, Attempts>::new(), FuturesUnordered::new());
    let (mut confirmed, mut publish_at) = (Vec::new(), None);
    let mut further = BTreeMap::new();
    update_claims(&worker, &mut open, &mut further, &[]);
    loop {
        let now = Instant::now();
        let due =
            open.iter_mut().filter(|(_, attempts)| attempts.due_at.is_some_and(|at| at <= now));
        for (claim, attempts) in due.take(CONCURRENT_MAX - running.len()) {
            attempts.due_at = None;
            running.push(attempt(&worker, claim.clone(), attempts.claimant.port));
        }
        let next = open.values().filter_map(|attempts| attempts.due_at).min();
        let next = next.filter(|_| running.len() < CONCURRENT_MAX);
        // Cancel safe: no branch consumes anything that it does not return.
        let is_changed = tokio::select! {
            Some((claim, result)) = running.next() => {
                match result {
                    Ok(()) => confirmed.push(claim),
                    Err(error) => record_failure(&worker, &mut open, &claim, &error),
                }
                let wait = if running.is_empty() { Duration::ZERO } else { PUBLISH_WITHIN };
                let at = (!confirmed.is_empty()).then(|| Instant::now() + wait);
                publish_at = publish_at.into_iter().chain(at).min();
                false
            }
            Ok(()) = changed.changed() => true,
            () = sleep_until(publish_at.unwrap_or(now)), if publish_at.is_some() => true,
            () = sleep_until(next.unwrap_or(now)), if next.is_some() => false,
            else => return,
        };
        if is_changed {
            update_claims(&worker, &mut open, &mut further, &std::mem::take(&mut confirmed));
            publish_at = None;
        }
    }
}

/// Publishes the claims that are `newly` confirmed, drops those that are withdrawn, and makes
/// `open` hold all others. `further` has the claimants of the addresses that may float.
fn update_claims(
    worker: &Worker, open: &mut BTreeMap<Claim, Attempts>, further: &mut BTreeMap<Claim, NodeName>,
    newly: &[Claim],
) {
    let store = &worker.shared.config;
    let (config, called) = (store.current(), store.called_services());
    let mut claims = claims(&config, &called);
    let floating = claims.iter().filter(|(_, claimant)| !claimant.is_advertised);
    let floating = floating.map(|(claim, claimant)| (claim.clone(), claimant.node.clone()));
    for (claim, holder) in std::mem::replace(further, floating.collect()) {
        if !claims.contains_key(&claim) {
            super::moved::note(store, &claim.0, claim.1, &holder);
        }
    }
    store.update_destinations(|local| {
        for claim @ (service, ip) in newly {
            local.confirmed.entry(service.clone()).or_default().insert(*ip);
            local.holders.extend(further.get(claim).map(|holder| (*ip, holder.clone())));
        }
        local.confirmed.retain(|service, addresses| {
            // Its configuration may be on the way.
            let is_awaited = called.contains(service) && !is_known(&config, service);
            addresses.retain(|ip| is_awaited || claims.contains_key(&(service.clone(), *ip)));
            !addresses.is_empty()
        });
        let claimed = claims.keys().map(|(_, ip)| ip).chain(local.confirmed.values().flatten());
        let claimed = BTreeSet::from_iter(claimed);
        local.holders.retain(|ip, _| claimed.contains(ip));
    });
    let local = store.destinations();
    claims.retain(|(service, ip), claimant| {
        let is_confirmed = local.confirmed.get(service).is_some_and(|all| all.contains(ip));
        let is_implied = !config.service(service).is_transparent() && claimant.is_expected;
        !is_confirmed && !is_implied && claimant.node != config.snapshot.host.node
    });
    let mut before = std::mem::take(open);
    for (claim, claimant) in claims {
        let (failures, due_at) = match before.remove(&claim) {
            // A host that has come back is asked at once.
            Some(old)
                if old.due_at.is_none() || old.claimant.is_expected == claimant.is_expected =>
            {
                (old.failures, old.due_at)
            }
            _ => (0, Some(Instant::now())),
        };
        open.insert(claim, Attempts { claimant, failures, due_at });
    }
}

fn is_known(config: &ProxyConfig, service: &ServiceName) -> bool {
    config.service(service).routes.is_some() && config.snapshot.endpoints.contains_key(service)
}

/// Returns the claims that matter to this host. Of several claimants, another host wins. Pure.
///
/// Every host of a service gets its endpoints, but only those that call it need its addresses.
fn claims(config: &ProxyConfig, called: &BTreeSet<ServiceName>) -> BTreeMap<Claim, Claimant> {
    let (mut all, snapshot) = (BTreeMap::new(), &config.snapshot);
    for (service, settings) in config.services().filter(|(_, settings)| settings.pins_addresses()) {
        let is_only_hosted = !called.contains(service) && snapshot.access.contains_key(service);
        if snapshot.is_import(service) || is_only_hosted && !settings.clustered {
            continue;
        }
        let endpoints = config.endpoints_of(service);
        for endpoint in
            endpoints.filter(|endpoint| !config.host_ports(service, endpoint).is_empty())
        {
            for ip in config.claimed_addresses(service, endpoint) {
                let is_advertised = ip == endpoint.address.ip();
                let is_expected = is_advertised && endpoint.state.usable();
                let (node, port) = (endpoint.node.clone(), endpoint.address.port());
                let claimant = Claimant { node, port, is_expected, is_advertised };
                let first = all.entry((service.clone(), ip)).or_insert_with(|| claimant.clone());
                if claimant.is_expected || first.node == snapshot.host.node {
                    *first = claimant;
                }
            }
        }
    }
    all
}

async fn attempt(worker: &Worker, claim: Claim, port: u16) -> (Claim, io::Result<()>) {
    let result = handshake(worker, &claim.0, (claim.1, port).into()).await;
    (claim, result)
}

/// Succeeds if the agent at `agent` presents the certificate of `service`.
pub(super) async fn handshake(
    worker: &Worker, service: &ServiceName, agent: SocketAddr,
) -> io::Result<()> {
    timeout(HANDSHAKE_TIMEOUT, connect(worker, service, agent)).await?
}

async fn connect(worker: &Worker, service: &ServiceName, agent: SocketAddr) -> io::Result<()> {
    let (host, identities) = (worker.load().host.clone(), &worker.shared.identities);
    let name = identity::server_name(&host.trust_domain, &host.datacenter, service);
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let (own, expected) = (Some(identities.node()), Expected::Id(host.service_id(service)));
    let config = tls::client_config(own, identities.trust(), expected, &[mesh_link::ALPN]);
    let mut tcp = TcpStream::connect(agent).await?;
    // Another host may have claimed an address that this one has too, such as that of Docker's
    // bridge.
    if tcp.local_addr()?.ip() == agent.ip() {
        return Err(io::Error::other("this host has that address"));
    }
    mesh_link::tls::connect(&mut tcp, config.map_err(io::Error::other)?, name).await?;
    // Closing with unread data would reset the connection before the other agent has finished.
    tcp.shutdown().await?;
    let _ended = tokio::io::copy(&mut tcp, &mut tokio::io::sink()).await;
    Ok(())
}

fn record_failure(
    worker: &Worker, open: &mut BTreeMap<Claim, Attempts>, claim: &Claim, error: &io::Error,
) {
    let Some(Attempts { claimant, failures, due_at }) = open.get_mut(claim) else { return };
    let longest = if claimant.is_expected { RETRY_PAUSE_MAX } else { FURTHER_RETRY_PAUSE_MAX };
    let pause = RETRY_PAUSE.saturating_mul(2_u32.saturating_pow(*failures)).min(longest);
    (*failures, *due_at) = (failures.saturating_add(1), Some(Instant::now() + pause));
    if claimant.is_expected && *failures >= REPORTED_AFTER {
        let ((service, ip), Claimant { node, port, .. }) = (claim, &*claimant);
        let message = format!(
            "calls to {service} at {ip} go directly, without the mesh, because the agent of {node} \
             cannot be reached: {}",
            tls::describe(error)
        );
        let fix = remedy::open_agent_port(node, port).into();
        let condition = Condition::warning(NOT_REDIRECTED, Some(service.clone()), message, fix);
        worker.shared.members.report(
            &format!("unconfirmed {node}"),
            2 * RETRY_PAUSE_MAX,
            condition,
        );
    }
}
