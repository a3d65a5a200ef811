//! Instance registration: sends the servers the difference between the host's declared instances
//! and the registered ones, until none remains.
//!
//! What the servers hold can change without this agent: through a node policy, a restore, or a
//! clone of this host. They announce every change to the node, and the agent then compares again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{AddressRequest, AttributeSyncRequest, SyncRequest};
use mesh_core::api_routes::route;
use mesh_core::catalog::{Health, HostAddresses, InstanceAttributes, InstanceSpec};
use mesh_core::command::HealthChange;
use mesh_core::consul::labels;
use mesh_core::limits::INSTANCE_WEIGHT_MAX;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::revision::Revision;
use mesh_core::stream::NodeRecord1;
use mesh_net::client::{ClientError, ErrorKind, ReadOptions};
use mesh_net::telemetry::Chain;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::ApiClients;
use super::addresses::AddressWatch;
use super::advertise::AdvertiseAddress;
use crate::backoff;
use crate::health::{Report, follow_renames};
use crate::registry::AllowedServices;
use crate::registry::{Host, Instance};
use crate::status::StatusRegistry;

/// The interval between full comparisons when nothing changes.
const REGISTER_RECHECK: Duration = Duration::from_secs(300);

/// The delay before retrying a rejected registration, unless the servers announce a change first.
const RETRY_REFUSED: Duration = Duration::from_secs(15);

/// The minimum interval between comparisons that announced changes cause. It limits the writes of
/// two agents that share one identity, until the servers see both and stop announcing changes.
const RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(3);

/// A set of instances, either as registered or as desired.
pub type Specs = BTreeMap<InstanceId, InstanceSpec>;

/// The attributes of the instances that have any.
type Attributes = BTreeMap<InstanceId, InstanceAttributes>;

/// Returns the request that turns `acked` into `desired`. Pure.
///
/// Health is reported on the stream, which is faster. A difference in health alone causes no
/// update, but every update includes the current health.
pub fn diff(desired: &Specs, acked: &Specs) -> SyncRequest {
    let changed = |(id, spec): &(&InstanceId, &InstanceSpec)| {
        acked.get(*id).is_none_or(|known| !same_registration(spec, known))
    };
    let upsert = desired.iter().filter(changed).map(|(_, spec)| spec.clone()).collect();
    let remove = acked.keys().filter(|id| !desired.contains_key(*id)).cloned().collect();
    SyncRequest { upsert, remove }
}

fn same_registration(a: &InstanceSpec, b: &InstanceSpec) -> bool {
    a.service == b.service
        && a.port == b.port
        && a.weight == b.weight
        && a.meta == b.meta
        && a.upstreams == b.upstreams
}

/// Returns whether the servers have stale health for any instance.
fn is_health_stale(desired: &Specs, acked: &Specs) -> bool {
    let differs = |known: &InstanceSpec| {
        desired.get(&known.id).is_some_and(|spec| spec.health != known.health)
    };
    acked.values().any(differs)
}

/// Returns the instances of `host` to register, with their health.
pub(crate) fn desired(host: &Host, health: &Report) -> Specs {
    let spec = |(id, declared): (&InstanceId, &Arc<Instance>)| {
        let HealthChange { health, checks } =
            health.get(id).cloned().unwrap_or_else(|| unknown_health(declared));
        let spec = InstanceSpec {
            id: id.clone(),
            service: declared.service.clone(),
            port: declared.port,
            weight: declared.weight,
            meta: declared.meta.clone(),
            upstreams: declared.upstreams.iter().map(|up| up.service.clone()).collect(),
            health,
            checks,
        };
        (id.clone(), spec)
    };
    host.instances.iter().map(spec).collect()
}

/// Returns the attributes to register. Consul's DNS names need an instance's tags, and its address
/// if that is neither loopback nor the `node`'s.
fn attributes(host: &Host, node: Option<IpAddr>) -> Attributes {
    let of = |(id, declared): (&InstanceId, &Arc<Instance>)| {
        let mut all = declared.attributes.clone();
        let has_own_address =
            !declared.address.is_loopback() && node.is_some_and(|it| it != declared.address);
        if !declared.is_client_only()
            && (has_own_address || declared.meta.contains_key(labels::TAGS))
        {
            let consul = all.consul.get_or_insert_default();
            if has_own_address && consul.address.is_none() {
                consul.address = Some(declared.address.to_string());
            }
        }
        (!all.is_empty()).then(|| (id.clone(), all))
    };
    host.instances.iter().filter_map(of).collect()
}

/// Returns the health of an instance whose checks have not run yet. A pool's slot has just
/// passed them, and the pool itself has none.
fn unknown_health(declared: &Instance) -> HealthChange {
    let is_pooled = declared.pool_name().is_some();
    HealthChange {
        health: if is_pooled { Health::Passing } else { Health::Critical },
        checks: BTreeMap::new(),
    }
}

/// The dependencies of the registration task.
pub(crate) struct Registrar {
    /// Receives what the node is to adopt.
    pub(crate) adoption: Arc<crate::adoption::Adoption>,
    /// Receives whether the node is drained, which the health path of gateways reports.
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    /// Counts opened streams. Each new stream triggers a full comparison.
    pub(crate) connected: watch::Receiver<u64>,
    /// The servers' latest record of this node. Servers below feature level 4 send none.
    pub(crate) node_record: watch::Receiver<Option<NodeRecord1>>,
    /// Receives the node policy.
    pub(crate) allowed: watch::Sender<AllowedServices>,
    /// Counts registrations that changed something.
    pub(crate) registered: watch::Sender<u64>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    /// The advertise address. It is sent once per process, after a restore, and whenever it
    /// differs from the servers' record.
    pub(crate) advertise: AdvertiseAddress,
}

/// How long a registration may take before callers count as uninformed. A container's drain is longer.
const UNREGISTERED_AFTER: Duration = Duration::from_millis(500);

/// The state that the registrar carries between rounds.
#[derive(Default)]
struct SyncProgress {
    /// The instances that the servers have, or `None` until they are fetched.
    acked: Option<Specs>,
    /// The attributes that the servers have for them.
    acked_attributes: Attributes,
    /// The addresses that the servers have, or `None` if they store none.
    acked_addresses: Option<HostAddresses>,
    address_watch: AddressWatch,
    /// The instances that claim no address, because they are about to leave the mesh.
    withdrawn: BTreeSet<InstanceId>,
    /// The attributes that the host declares.
    attributes: Attributes,
    /// When the instances were last fetched.
    fetched_at: Option<Instant>,
    /// The revision at which they were fetched.
    fetched_revision: Revision,
    /// When to compare again, because the servers announced a change.
    resync_at: Option<Instant>,
    /// The last address sent and the epoch at that time. A restore may since have brought back an
    /// older address.
    last_sent_address: Option<(u64, AddressRequest)>,
    /// The revision at which that address was written.
    address_revision: Revision,
    /// Whether the address was detected rather than guessed.
    address_detected: bool,
    /// Whether a request with an unknown outcome may have registered something.
    outcome_unknown: bool,
    rejected: BTreeMap<InstanceId, RejectedInstance>,
    attempt: u32,
}

/// An instance whose registration the servers rejected.
#[derive(Clone, Debug)]
struct RejectedInstance {
    spec: InstanceSpec,
    retry_at: Instant,
    reason: String,
    /// Whether the node policy forbids this node to host the service.
    by_policy: bool,
}

impl SyncProgress {
    /// Schedules a full comparison if `record` shows a change that the agent has not seen.
    fn note_record(&mut self, record: NodeRecord1, now: Instant) {
        let sent = self.last_sent_address.as_ref();
        let sent = sent.map(|(_, sent)| SocketAddr::new(sent.address, sent.port));
        let is_overwritten = record.modified > self.address_revision
            && sent.is_some_and(|sent| sent != record.address);
        if is_overwritten {
            tracing::warn!(
                registered = %record.address,
                "the servers have another address for this node, so registering this host's again; if this repeats, a clone of this host is running with the same keys"
            );
            self.last_sent_address = None;
        }
        if is_overwritten || record.modified > self.fetched_revision {
            let earliest = self.fetched_at.map_or(now, |at| at + RESYNC_INTERVAL_MIN);
            self.resync_at = Some(earliest.max(now));
        }
    }

    /// Discards what the agent knows about the servers' state, including their rejections.
    fn start_over(&mut self) {
        let now = Instant::now();
        (self.acked, self.resync_at) = (None, None);
        self.rejected.values_mut().for_each(|rejection| rejection.retry_at = now);
    }
}

/// Keeps the registered instances in sync with the host's declarations until `shutdown`.
pub(crate) async fn run(mut registrar: Registrar, shutdown: CancellationToken) {
    let mut progress = SyncProgress { address_watch: AddressWatch::open(), ..Default::default() };
    registrar.config_store.set_unregistered(true);
    let work = async {
        loop {
            // Registration is neither possible nor needed before the first stream opens.
            if *registrar.connected.borrow_and_update() > 0 {
                registrar.sync_once(&mut progress).await;
            }
            let wait = match progress.attempt {
                0 if progress.rejected.is_empty() => REGISTER_RECHECK,
                0 => RETRY_REFUSED,
                attempt => backoff::wait_before(attempt, backoff::random_permille()),
            };
            if registrar.wait_for_work(&mut progress, Instant::now() + wait).await.is_err() {
                return;
            }
        }
    };
    let _: Option<()> = shutdown.run_until_cancelled(work).await;
}

impl Registrar {
    /// Waits until `deadline`, or until the host or the servers' record of it changes. Fails if the
    /// agent is stopping.
    async fn wait_for_work(
        &mut self, progress: &mut SyncProgress, deadline: Instant,
    ) -> Result<(), watch::error::RecvError> {
        let mut config = self.config_store.changed();
        loop {
            let withdrawn = self.withdrawn_instances();
            if withdrawn != progress.withdrawn {
                progress.withdrawn = withdrawn;
                return Ok(());
            }
            let resync_at = progress.resync_at;
            // Cancel safe: no branch consumes anything.
            tokio::select! {
                () = sleep_until(deadline) => {
                    if progress.fetched_at.is_none_or(|at| at.elapsed() >= REGISTER_RECHECK) {
                        progress.acked = None;
                    }
                    return Ok(());
                }
                () = sleep_until(resync_at.unwrap_or(deadline)), if resync_at.is_some() => {
                    progress.start_over();
                    return Ok(());
                }
                () = progress.address_watch.changed() => return Ok(()),
                changed = config.changed() => changed?,
                changed = self.host.changed() => return changed,
                changed = self.connected.changed() => {
                    progress.start_over();
                    return changed;
                }
                changed = self.node_record.changed() => {
                    changed?;
                    let record = *self.node_record.borrow_and_update();
                    if let Some(record) = record {
                        progress.note_record(record, Instant::now());
                    }
                }
            }
        }
    }

    fn withdrawn_instances(&self) -> BTreeSet<InstanceId> {
        let (host, local) = (self.host.borrow(), self.config_store.destinations());
        // An adopted port opens first.
        let is_direct = |service| local.is_withdrawn(service) && !local.is_closed(service);
        let all = host.instances.values().filter(|instance| is_direct(&instance.service));
        all.map(|instance| instance.id.clone()).collect()
    }

    async fn sync_once(&mut self, progress: &mut SyncProgress) {
        let health = self.health.borrow().clone();
        let host = self.host.borrow_and_update().clone();
        let mut desired = desired(&host, &follow_renames(health, &host));
        for (id, spec) in &mut desired {
            if host.instances.get(id).is_some_and(|instance| instance.attributes.egress_gateway) {
                spec.port = InstanceAttributes::EGRESS_GATEWAY_PORT;
            }
        }
        let attributes = attributes(&host, *self.advertise.address().borrow());
        let before = std::mem::replace(&mut progress.attributes, attributes);
        progress.rejected.retain(|id, rejection| {
            desired.get(id).is_some_and(|spec| same_registration(spec, &rejection.spec))
                && before.get(id) == progress.attributes.get(id)
        });
        let note_delay = async {
            tokio::time::sleep(UNREGISTERED_AFTER).await;
            self.config_store.set_unregistered(true);
            std::future::pending().await
        };
        let result = tokio::select! {
            result = self.reconcile(progress, &host, desired) => result,
            never = note_delay => never,
        };
        if let Err(error) = &result {
            progress.attempt = progress.attempt.saturating_add(1);
            if progress.attempt == 1 {
                tracing::warn!("cannot register this host's instances: {}", Chain(error));
            }
        } else {
            progress.attempt = 0;
        }
        self.config_store.set_unregistered(result.is_err());
        self.status_registry.update(|status| {
            status.register_error = result.err().map(|error| Chain(&error).to_string());
            let rejected = progress.rejected.iter();
            status.refused =
                rejected.map(|(id, rejection)| (id.clone(), rejection.reason.clone())).collect();
            status.barred = forbidden_services(&progress.rejected, &host);
        });
    }

    async fn reconcile(
        &self, progress: &mut SyncProgress, host: &Host, mut desired: Specs,
    ) -> Result<(), ClientError> {
        let mut acked = match progress.acked.take() {
            Some(acked) => acked,
            None => self.fetch_registered(progress, &desired).await?,
        };
        // First, so that callers never take an instance to have addresses that it lacks.
        self.report_addresses(progress, host, &acked).await?;
        let now = Instant::now();
        let is_backing_off = |rejection: &RejectedInstance| rejection.retry_at > now;
        // A rejected instance stays as the servers have it, which may be an older version.
        for (id, _) in progress.rejected.iter().filter(|(_, rejection)| is_backing_off(rejection)) {
            match acked.get(id) {
                Some(known) => drop(desired.insert(id.clone(), known.clone())),
                None => drop(desired.remove(id)),
            }
        }
        let is_current = |id: &InstanceId| {
            progress.attributes.get(id) == progress.acked_attributes.get(id)
                || progress.rejected.get(id).is_some_and(is_backing_off)
                || !desired.contains_key(id)
        };
        let current = acked.iter().filter(|(id, _)| is_current(id));
        let request =
            diff(&desired, &current.map(|(id, spec)| (id.clone(), spec.clone())).collect());
        let sent = self.send(progress, &mut acked, request).await;
        // After an unknown outcome, fetch the registered instances again.
        progress.outcome_unknown = sent.is_err();
        progress.acked = sent.is_ok().then_some(acked);
        sent
    }

    async fn report_addresses(
        &self, progress: &mut SyncProgress, host: &Host, registered: &Specs,
    ) -> Result<(), ClientError> {
        let advertised = *self.advertise.address().borrow();
        let (Some(acked), Some(advertised)) = (&mut progress.acked_addresses, advertised) else {
            return Ok(());
        };
        let mut claims = progress.address_watch.claims(host, advertised).await;
        claims.instances.extend(progress.withdrawn.iter().map(|id| (id.clone(), BTreeSet::new())));
        // Without its entry, a removed instance would have all addresses until it is deregistered.
        for (id, addresses) in &acked.instances {
            if registered.contains_key(id) && !host.instances.contains_key(id) {
                claims.instances.insert(id.clone(), addresses & &claims.host);
            }
        }
        if claims != *acked {
            let client = self.clients.current();
            client.route::<route::ReportAddresses>().idempotent().send(&claims).await?;
            *acked = claims;
        }
        Ok(())
    }

    /// Fetches the registered instances. Also resends the advertise address if it may have been
    /// lost, and triggers a health report if the servers' health is stale.
    async fn fetch_registered(
        &self, progress: &mut SyncProgress, desired: &Specs,
    ) -> Result<Specs, ClientError> {
        let client = self.clients.current();
        let own = client.own_instances(ReadOptions::consistent()).await?;
        let attributes = client.route::<route::OwnAttributes>().options(ReadOptions::consistent());
        let mut allowed = AllowedServices::Any;
        progress.acked_attributes = match attributes.send(&()).await {
            Ok(response) => {
                allowed = response.value.services.map_or(allowed, AllowedServices::Only);
                self.config_store.set_node_drained(response.value.drained);
                self.config_store.set_node_callees(&response.value.callees);
                self.adoption.set_plan(response.value.adoption);
                progress.acked_addresses = response.value.addresses;
                response.value.attributes.into_iter().map(|(id, of)| (id, of.into())).collect()
            }
            // Older servers store none.
            Err(error) if error.kind() == ErrorKind::NotFound => Attributes::new(),
            Err(error) => return Err(error),
        };
        if *self.allowed.borrow() != allowed {
            self.allowed.send_replace(allowed);
        }
        let epoch = own.revision.epoch;
        // While the address is unknown, the servers keep using the previous one.
        if let Some(address) = self.advertise.refresh(&mut progress.address_detected).await {
            let next = Some((epoch, address.clone()));
            if progress.last_sent_address != next {
                progress.address_revision = client.set_address(&address).await?.revision;
                progress.last_sent_address = next;
            }
        }
        (progress.fetched_at, progress.fetched_revision) = (Some(Instant::now()), own.revision);
        let known = own.value.into_iter().map(|known| (known.spec.id.clone(), known.spec));
        let acked: Specs = known.collect();
        // Servers ignore health that was reported before the instance was registered.
        if std::mem::take(&mut progress.outcome_unknown) || is_health_stale(desired, &acked) {
            self.registered.send_modify(|count| *count += 1);
        }
        Ok(acked)
    }

    /// Sends the whole difference. If that is rejected, sends one instance at a time, so that a bad
    /// instance does not block the others.
    async fn send(
        &self, progress: &mut SyncProgress, acked: &mut Specs, request: SyncRequest,
    ) -> Result<(), ClientError> {
        if request.upsert.is_empty() && request.remove.is_empty() {
            return Ok(());
        }
        match self.sync(progress, acked, &request).await {
            Ok(()) => {
                request.upsert.iter().for_each(|spec| drop(progress.rejected.remove(&spec.id)));
                return Ok(());
            }
            Err(error) if is_rejection(&error) => {}
            Err(error) => return Err(error),
        }
        for part in split(request) {
            match self.sync(progress, acked, &part).await {
                Ok(()) => {
                    part.upsert.iter().for_each(|spec| drop(progress.rejected.remove(&spec.id)))
                }
                Err(error) if is_rejection(&error) => record_rejection(progress, &part, &error),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn sync(
        &self, progress: &mut SyncProgress, acked: &mut Specs, request: &SyncRequest,
    ) -> Result<(), ClientError> {
        let ids = || request.upsert.iter().map(|spec| &spec.id);
        let attributes =
            ids().filter_map(|id| Some((id.clone(), progress.attributes.get(id)?.clone())));
        let mut attributes: Attributes = attributes.collect();
        match self.put(request, &attributes).await {
            // Older servers take the instances without what only Consul's API shows.
            Err(error)
                if (error.has_code("no_route") || error.has_code("feature_level"))
                    && attributes.values().any(|one| one.consul.is_some()) =>
            {
                attributes.values_mut().for_each(|one| one.consul = None);
                attributes.retain(|_, one| !one.is_empty());
                let mut lowered = request.clone();
                for spec in &mut lowered.upsert {
                    spec.weight = spec.weight.min(INSTANCE_WEIGHT_MAX);
                }
                self.put(&lowered, &attributes).await?;
            }
            other => other?,
        }
        ids().chain(&request.remove).for_each(|id| drop(progress.acked_attributes.remove(id)));
        progress.acked_attributes.extend(attributes);
        request.remove.iter().for_each(|id| drop(acked.remove(id)));
        acked.extend(request.upsert.iter().map(|spec| (spec.id.clone(), spec.clone())));
        self.registered.send_modify(|count| *count += 1);
        Ok(())
    }

    async fn put(&self, request: &SyncRequest, attributes: &Attributes) -> Result<(), ClientError> {
        let client = self.clients.current();
        if attributes.is_empty() {
            return client.sync_instances(request).await.map(drop);
        }
        let request = AttributeSyncRequest::new(request.clone(), attributes.clone());
        client.route::<route::SyncAttributes>().idempotent().send(&request).await.map(drop)
    }
}

fn record_rejection(progress: &mut SyncProgress, part: &SyncRequest, reason: &ClientError) {
    let Some(spec) = part.upsert.first() else {
        tracing::warn!("cannot deregister instances: {}", Chain(reason));
        return;
    };
    let by_policy = reason.has_code("node_policy");
    let reason = match reason.has_code("no_route") {
        true => "ports, member_ports, socket, transparent and egress need newer control servers: \
            upgrade them, or remove these keys"
            .to_owned(),
        false => Chain(reason).to_string(),
    };
    if progress.rejected.get(&spec.id).is_none_or(|known| known.reason != reason) {
        tracing::error!(reported = true, instance = %spec.id, service = %spec.service, "registration refused: {reason}");
    }
    let retry_at = Instant::now() + RETRY_REFUSED;
    let rejection = RejectedInstance { spec: spec.clone(), retry_at, reason, by_policy };
    progress.rejected.insert(spec.id.clone(), rejection);
}

/// Returns the services that the node policy forbids on `host`. Pure.
///
/// A service is excluded if any of its instances was not rejected by the policy, because the policy
/// may have changed since the other rejections.
fn forbidden_services(
    rejected: &BTreeMap<InstanceId, RejectedInstance>, host: &Host,
) -> BTreeSet<ServiceName> {
    let is_forbidden =
        |id: &InstanceId| rejected.get(id).is_some_and(|rejection| rejection.by_policy);
    // Use the service name that was rejected, because the host file may have changed since.
    let by_policy = rejected.values().filter(|rejection| rejection.by_policy);
    let mut services: BTreeSet<_> =
        by_policy.map(|rejection| rejection.spec.service.clone()).collect();
    for (_, declared) in host.instances.iter().filter(|(id, _)| !is_forbidden(id)) {
        services.remove(&declared.service);
    }
    services
}

/// Splits a request into one for the removals and one per instance.
fn split(request: SyncRequest) -> Vec<SyncRequest> {
    let mut parts = Vec::with_capacity(request.upsert.len() + 1);
    if !request.remove.is_empty() {
        parts.push(SyncRequest { upsert: Vec::new(), remove: request.remove });
    }
    let single = |spec| SyncRequest { upsert: vec![spec], remove: Vec::new() };
    parts.extend(request.upsert.into_iter().map(single));
    parts
}

/// Returns whether the error is a definite rejection, which a retry of the same request would get
/// again.
fn is_rejection(error: &ClientError) -> bool {
    match error.kind() {
        ErrorKind::Invalid | ErrorKind::Forbidden | ErrorKind::Conflict | ErrorKind::NotFound => {
            error.api().is_some()
        }
        ErrorKind::Unavailable | ErrorKind::Unknown => false,
    }
}

#[cfg(test)]
mod tests;
