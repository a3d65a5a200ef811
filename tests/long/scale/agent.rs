//! A simulated agent. It uses the real agent's session, config and registration code on real
//! connections, but has no proxy and no disk.

mod phase_hooks;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_agent::backoff;
use mesh_agent::control::register::{Specs, diff};
use mesh_agent::control::session::{Session, SessionEvent};
use mesh_core::api::{AddressRequest, EnrolRequest, IssueRequest};
use mesh_core::catalog::{Health, InstanceSpec};
use mesh_core::command::HealthChange;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::resource::{Endpoint, EndpointState, Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_core::stream::{Ack1, AgentHello1, HealthReport1, Heartbeat1, Nack1, Redirect1, ToServer};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Bundle;
use mesh_net::client::{Client, ClientBuilder, ReadOptions, StreamReceiver, StreamSender, Trust};
use mesh_net::csr;
use mesh_net::telemetry::Chain;
use mesh_net::tls::{Svid, SvidSource, TrustStore, roots_from_pem};
use mesh_net::token::JoinToken;
use mesh_proxy::state::config_store::{ConfigStore, MeshBatch};
use mesh_sys::sync::Unpoisoned;
pub(super) use phase_hooks::PendingChange;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// The configuration of a simulated agent.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) node: NodeName,
    pub(super) service: ServiceName,
    /// The other services that it hosts. Only the health of `service` ever changes.
    pub(super) others: Vec<ServiceName>,
    /// The upstreams of `service`.
    pub(super) upstreams: Vec<ServiceName>,
    pub(super) address: AddressRequest,
    /// The API addresses, in order of preference.
    pub(super) servers: Vec<String>,
}

/// An enrolled agent.
pub(super) struct Agent {
    pub(super) plan: Plan,
    pub(super) live: Arc<ConfigStore>,
    client: Client,
    trust: Arc<TrustStore>,
    wanted: BTreeSet<ResourceKey>,
    health: watch::Sender<Health>,
    /// How many times the test has dropped its stream.
    losses: watch::Sender<usize>,
    /// The resource that it subscribes to while it has stopped reading.
    stalled: watch::Sender<Option<ResourceKey>>,
    /// The number of local instances of its first service.
    instances: AtomicUsize,
    flows_due: Notify,
    /// The numbers of the last report of flows, and of the last that a server has taken.
    flows_sent: AtomicU64,
    flows_taken: AtomicU64,
    seen: Mutex<Observations>,
}

impl Plan {
    /// Returns all services that the agent hosts.
    pub(super) fn hosted(&self) -> impl Iterator<Item = &ServiceName> {
        [&self.service].into_iter().chain(&self.others)
    }
}

/// An agent's observations.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// The server of the open stream.
    pub(super) server: Option<String>,
    /// When the last server hello arrived.
    pub(super) greeted: Option<Instant>,
    /// Whether the instances are registered as last requested, and their services have
    /// certificates.
    pub(super) registered: bool,
    /// The revisions applied and acknowledged, with their times.
    pub(super) acks: Vec<(Revision, Instant)>,
    /// Protocol violations.
    pub(super) faults: Vec<String>,
    /// The reasons why streams closed.
    pub(super) ends: Vec<String>,
    /// The number of redirects that said to retry later, and to use another server.
    pub(super) redirects: [usize; 2],
    /// The number of endpoints received in the state `Gone`.
    pub(super) gone: usize,
    /// The number of endpoints received in the state `Suspect`, which means that many nodes missed
    /// heartbeats at once.
    pub(super) suspect: usize,
    /// Timed changes that have not been applied yet.
    pub(super) awaited: Vec<PendingChange>,
    /// The propagation delays of the timed changes that were applied.
    pub(super) delays: Vec<Duration>,
    /// The bytes that were waiting in a stream that it had stopped reading.
    pub(super) unread: Option<usize>,
    /// The reports of exchanges that were shed, and those that were taken.
    pub(super) reports: [usize; 2],
    leaves: BTreeMap<String, UnixMillis>,
}

/// The reason why a registration or stream failed.
type FailureReason = String;

enum StreamEnd {
    Why(FailureReason),
    Redirect(Redirect1),
}

impl From<FailureReason> for StreamEnd {
    fn from(reason: FailureReason) -> Self {
        Self::Why(reason)
    }
}

fn chained(reason: &(impl std::error::Error + 'static)) -> FailureReason {
    Chain(reason).to_string()
}

impl Agent {
    /// Enrolls with `token`, registers the instances and obtains their certificates.
    ///
    /// # Errors
    /// Returns the cause. Unavailable servers are not retried.
    pub(super) async fn enrol(plan: Plan, token: &str) -> Result<Arc<Self>, FailureReason> {
        let token = JoinToken::from_str(token).map_err(|error| chained(&error))?;
        let (key, csr_pem) = csr::generate().map_err(|error| chained(&error))?;
        let pinned = ClientBuilder::new(plan.servers.clone()).trust(Trust::Pin(token.ca));
        let pinned = pinned.build().map_err(|error| chained(&error))?;
        let AddressRequest { address, port, .. } = plan.address;
        let secret = token.secret_hex().to_string();
        let node = plan.node.clone();
        let request =
            EnrolRequest { token: token.id.clone(), secret, node, address, port, csr_pem };
        let answer = pinned.enrol(&request).await.map_err(|error| chained(&error))?;
        let svid = Svid::from_pem(&answer.chain_pem, &key).map_err(|error| chained(&error))?;
        let roots = roots_from_pem(&answer.roots_pem).map_err(|error| chained(&error))?;
        let host = HostIdentity {
            trust_domain: answer.trust_domain.clone(),
            datacenter: answer.datacenter,
            node: plan.node.clone(),
        };
        let bundle = Bundle { trust_domain: answer.trust_domain, roots, revoked: Vec::new() };
        let agent = Self::new(plan, host, bundle, svid)?;
        agent.try_register().await?;
        Ok(agent)
    }

    fn new(
        plan: Plan, host: HostIdentity, bundle: Bundle, svid: Svid,
    ) -> Result<Arc<Self>, FailureReason> {
        let trust = TrustStore::new(&bundle).map_err(|error| chained(&error))?;
        let leaves = BTreeMap::from([(svid.id.to_string(), svid.not_after)]);
        let client = ClientBuilder::new(plan.servers.clone())
            .trust(Trust::Store(trust.clone()))
            .identity(SvidSource::new(svid))
            .build()
            .map_err(|error| chained(&error))?;
        let first = (&plan.service, plan.upstreams.as_slice());
        let others = plan.others.iter().map(|service| (service, &[][..]));
        let hosted = [first].into_iter().chain(others);
        Ok(Arc::new(Self {
            wanted: ProxySnapshot::wanted(hosted).into_iter().collect(),
            live: ConfigStore::new(ProxySnapshot::empty(host, bundle)),
            client,
            trust,
            health: watch::Sender::new(Health::Passing),
            losses: watch::Sender::new(0),
            stalled: watch::Sender::new(None),
            instances: AtomicUsize::new(1),
            flows_due: Notify::new(),
            flows_sent: AtomicU64::new(0),
            flows_taken: AtomicU64::new(0),
            seen: Mutex::new(Observations { leaves, ..Observations::default() }),
            plan,
        }))
    }

    /// Returns the observations so far.
    pub(super) fn seen(&self) -> MutexGuard<'_, Observations> {
        self.seen.lock().unpoisoned()
    }

    /// Changes the health of its instance.
    pub(super) fn set_health(&self, health: Health) {
        self.health.send_replace(health);
    }

    /// Drops the stream, so that the agent reconnects on a new connection.
    pub(super) fn lose_stream(&self) {
        // Applying a bundle, even an unchanged one, makes the client open new connections.
        if let Err(error) = self.trust.update(&self.trust.bundle()) {
            self.fault(chained(&error));
        }
        self.losses.send_modify(|count| *count += 1);
    }

    /// Returns whether the agent is registered and has all subscribed resources.
    pub(super) fn is_synced(&self) -> bool {
        let held = self.live.load().held();
        self.seen().registered && self.wanted.iter().all(|key| held.contains_key(key))
    }

    /// Whether it subscribes to `key`.
    pub(super) fn wants(&self, key: &ResourceKey) -> bool {
        self.wanted.contains(key)
    }

    /// Describes the agent's status for diagnostics.
    pub(super) fn describe(&self) -> String {
        let (seen, held) = (self.seen(), self.live.load().held());
        let missing = self.wanted.iter().filter(|key| !held.contains_key(key)).count();
        format!(
            "{}: server {:?}, registered {}, revision {}, {missing} resources missing, ended by {:?}",
            self.plan.node,
            seen.server,
            seen.registered,
            self.live.load().revision,
            seen.ends.last(),
        )
    }

    /// Maintains a stream to a server, as the real agent does, until dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let mut attempt: u32 = 0;
        loop {
            let before = self.seen().greeted;
            let Err(ended) = self.run_stream().await;
            let (greeted, jitter) = (self.seen().greeted != before, backoff::random_permille());
            self.seen().server = None;
            let wait = match ended {
                StreamEnd::Redirect(Redirect1 { server: Some(server), .. }) => {
                    self.seen().redirects[1] += 1;
                    self.client.prefer(&server);
                    continue;
                }
                StreamEnd::Redirect(Redirect1 { pause_ms, .. }) => {
                    self.seen().redirects[0] += 1;
                    backoff::server_requested_delay(pause_ms, jitter)
                }
                StreamEnd::Why(reason) => {
                    self.seen().ends.push(reason);
                    self.client.prefer_next();
                    attempt = if greeted { 1 } else { attempt.saturating_add(1) };
                    backoff::wait_before(attempt, jitter)
                }
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Opens a stream and serves it until it ends.
    async fn run_stream(&self) -> Result<std::convert::Infallible, StreamEnd> {
        let opened = timeout(OPEN, self.client.stream(self.hello())).await;
        let opened = opened.map_err(|_| "not opened in time".to_owned())?;
        let (sender, mut receiver) = opened.map_err(|error| chained(&error))?;
        let mut session = Session::default();
        let first = timeout(OPEN, self.next(&mut session, &mut receiver)).await;
        let hello = match first.map_err(|_| "not greeted in time".to_owned())?? {
            SessionEvent::Hello(hello) => hello,
            SessionEvent::Redirect(redirect) => return Err(StreamEnd::Redirect(redirect)),
            _ => return Err("server did not greet".to_owned().into()),
        };
        {
            let mut seen = self.seen();
            seen.server = Some(receiver.server().to_owned());
            seen.greeted = Some(Instant::now());
        }
        let mut heartbeat = tokio::time::interval(Duration::from_millis(hello.heartbeat_ms));
        let (mut health, mut losses) = (self.health.subscribe(), self.losses.subscribe());
        let mut stalled = self.stalled.subscribe();
        self.flows_taken.store(self.flows_sent.load(Ordering::Relaxed), Ordering::Relaxed);
        let registering = self.register();
        tokio::pin!(registering);
        let mut registered = false;
        loop {
            // Cancel safe: `next` keeps partial input, and the other branches consume nothing or
            // are pinned.
            tokio::select! {
                event = self.next(&mut session, &mut receiver) => match event? {
                    SessionEvent::Batch(batch) => self.apply(&sender, &batch).await?,
                    SessionEvent::FlowsTaken(taken) => {
                        self.flows_taken.fetch_max(taken.number, Ordering::Relaxed);
                    }
                    SessionEvent::Servers(_)
                    | SessionEvent::Shares(_) | SessionEvent::Reply(_)
                    | SessionEvent::Left(_)
                    | SessionEvent::NodeRecord(_)
                    | SessionEvent::Drained(_) => {}
                    // Ignore queries. They time out for the requester.
                    SessionEvent::Ask(_) | SessionEvent::Unask(_) => {}
                    SessionEvent::Redirect(redirect) => return Err(StreamEnd::Redirect(redirect)),
                    SessionEvent::Goodbye(reason) => return Err(format!("goodbye: {reason}").into()),
                    SessionEvent::Hello(_) => return Err("a second hello".to_owned().into()),
                },
                _ = heartbeat.tick() => {
                    let (applied, leaves) = (self.live.load().revision, self.seen().leaves.clone());
                    let beat = Heartbeat1 { applied, leaves, ..Heartbeat1::default() };
                    send(&sender, ToServer::Heartbeat(beat)).await?;
                }
                () = self.flows_due.notified() => if let Some(report) = self.flows() {
                    send(&sender, ToServer::Flows(report)).await?;
                },
                Ok(()) = health.changed() => {
                    let health = *health.borrow_and_update();
                    let change = HealthChange { health, checks: BTreeMap::new() };
                    let changes = self.first_specs().map(|one| (one.id, change.clone())).collect();
                    send(&sender, ToServer::Health(HealthReport1 { changes })).await?;
                }
                Ok(()) = losses.changed() => return Err("lost by the test".to_owned().into()),
                Ok(()) = stalled.changed() => {
                    self.stall(&sender, &mut receiver).await;
                    return Err(Self::STALLED.to_owned().into());
                }
                () = &mut registering, if !registered => registered = true,
            }
        }
    }

    fn hello(&self) -> AgentHello1 {
        let now = self.live.load();
        let held = now.held();
        let revision = |key: &ResourceKey| held.get(key).copied().unwrap_or(Revision::ZERO);
        AgentHello1 {
            node: self.plan.node.clone(),
            generation: 1,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            applied: now.revision,
            subscriptions: self.wanted.iter().map(|key| (key.clone(), revision(key))).collect(),
        }
    }

    async fn next(
        &self, session: &mut Session, receiver: &mut StreamReceiver,
    ) -> Result<SessionEvent, FailureReason> {
        loop {
            let message = receiver.recv().await.map_err(|error| chained(&error))?;
            let message = message.ok_or_else(|| "server ended the stream".to_owned())?;
            let taken = session.take(message).inspect_err(|error| self.fault(error.to_string()));
            if let Some(event) = taken.map_err(|error| error.to_string())? {
                return Ok(event);
            }
        }
    }

    /// Applies and acknowledges a batch. A rejected batch is a violation, because servers must
    /// never send one.
    async fn apply(&self, sender: &StreamSender, batch: &MeshBatch) -> Result<(), FailureReason> {
        self.inspect(batch);
        let revision = batch.revision;
        if let Err(cause) = self.live.publish_mesh(batch, &self.wanted) {
            self.fault(cause.to_string());
            let error = cause.to_string();
            return send(sender, ToServer::Nack(Nack1 { revision, error })).await;
        }
        self.time_awaited();
        let sent = send(sender, ToServer::Ack(Ack1 { revision })).await;
        self.seen().acks.push((revision, Instant::now()));
        sent
    }

    /// Checks a batch for unsubscribed resources and revisions that go backwards.
    fn inspect(&self, batch: &MeshBatch) {
        let held = self.live.load().held();
        let whole = batch.resources.iter().map(|resource| (resource.key(), revision_of(resource)));
        let deltas = batch
            .deltas
            .iter()
            .map(|delta| (ResourceKey::Endpoints(delta.service.clone()), Some(delta.revision)));
        for (key, revision) in whole.chain(deltas) {
            if !self.wanted.contains(&key) {
                self.fault(format!("{key:?} was not subscribed to"));
            }
            let before = held.get(&key).copied().filter(|_| !batch.full);
            if let (Some(before), Some(revision)) = (before, revision)
                && revision < before
            {
                self.fault(format!("{key:?} fell from {before} to {revision}"));
            }
        }
        for resource in &batch.resources {
            match resource {
                Resource::Bundle(bundle) => {
                    if let Err(error) = self.trust.update(bundle) {
                        self.fault(chained(&error));
                    }
                }
                Resource::Endpoints(of) => self.count_lapsed(&of.endpoints),
                Resource::Routes(_)
                | Resource::Access(_)
                | Resource::Options(_)
                | Resource::Edge(_) => {}
            }
        }
        batch.deltas.iter().for_each(|delta| self.count_lapsed(&delta.changed));
    }

    fn count_lapsed(&self, endpoints: &[Endpoint]) {
        let count = |state| endpoints.iter().filter(|one| one.state == state).count();
        let mut seen = self.seen();
        seen.gone += count(EndpointState::Gone);
        seen.suspect += count(EndpointState::Suspect);
    }

    fn fault(&self, what: String) {
        self.seen().faults.push(format!("{}: {what}", self.plan.node));
    }

    /// Reconciles the instances with the servers, as after each new stream. The first time, also
    /// obtains the service certificates.
    async fn register(&self) {
        let mut attempt = 0;
        while let Err(error) = self.try_register().await {
            attempt += 1;
            self.seen().ends.push(format!("registration: {error}"));
            tokio::time::sleep(backoff::wait_before(attempt, backoff::random_permille())).await;
        }
        self.seen().registered = true;
    }

    async fn try_register(&self) -> Result<(), FailureReason> {
        // The node's own certificate comes from enrollment.
        let first = self.seen().leaves.len() < 2;
        if first {
            self.client.set_address(&self.plan.address).await.map_err(|error| chained(&error))?;
        }
        let known = self.client.own_instances(ReadOptions::consistent()).await;
        let known = known.map_err(|error| chained(&error))?.value;
        let known: Specs = known.into_iter().map(|i| (i.spec.id.clone(), i.spec)).collect();
        let specs = self.specs();
        let request = diff(&specs, &known);
        if !request.upsert.is_empty() || !request.remove.is_empty() {
            self.client.sync_instances(&request).await.map_err(|error| chained(&error))?;
        }
        // There is one certificate per hosted service, plus the node's own.
        let certified = self.seen().leaves.len() - 1;
        for service in self.plan.hosted().skip(certified) {
            let (key, csr_pem) = csr::generate().map_err(|error| chained(&error))?;
            let request = IssueRequest { service: service.clone(), csr_pem };
            let answer = self.client.issue(&request).await.map_err(|error| chained(&error))?;
            let svid = Svid::from_pem(&answer.chain_pem, &key).map_err(|error| chained(&error))?;
            self.seen().leaves.insert(svid.id.to_string(), svid.not_after);
        }
        Ok(())
    }

    fn specs(&self) -> Specs {
        let others = self.plan.others.iter().map(|service| spec(&self.plan, service, 1));
        self.first_specs().chain(others).map(|spec| (spec.id.clone(), spec)).collect()
    }
}

fn spec(plan: &Plan, service: &ServiceName, number: usize) -> InstanceSpec {
    let upstreams = if *service == plan.service { plan.upstreams.clone() } else { Vec::new() };
    InstanceSpec {
        id: format!("{service}-{number}").parse().expect("an instance's name"),
        service: service.clone(),
        port: 8080,
        weight: InstanceSpec::WEIGHT,
        meta: BTreeMap::new(),
        upstreams,
        health: Health::Passing,
        checks: BTreeMap::new(),
    }
}

/// Returns a placeholder address for the agents, which nothing connects to.
pub(super) fn address(ip: IpAddr) -> AddressRequest {
    AddressRequest { address: ip, port: 7443, zone: None }
}

async fn send(sender: &StreamSender, message: ToServer) -> Result<(), FailureReason> {
    let sent = timeout(SEND, sender.send(&message)).await;
    sent.map_err(|_| "not sent in time".to_owned())?.map_err(|error| chained(&error))
}

/// The revision that a resource carries; the bundle carries none.
fn revision_of(resource: &Resource) -> Option<Revision> {
    match resource {
        Resource::Bundle(_) => None,
        Resource::Routes(routes) => Some(routes.revision),
        Resource::Endpoints(endpoints) => Some(endpoints.revision),
        Resource::Access(access) => Some(access.revision),
        Resource::Options(_) | Resource::Edge(_) => None,
    }
}

const OPEN: Duration = Duration::from_secs(15);
const SEND: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests;
