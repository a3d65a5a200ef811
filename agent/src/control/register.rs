//! Registration: tells the servers the difference between what the host declares and what they
//! know, again and again until there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{AddressRequest, SyncRequest};
use mesh_core::catalog::{Health, InstanceSpec};
use mesh_core::command::HealthChange;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_net::client::{ClientError, ErrorKind, ReadOptions};
use mesh_net::telemetry::Chain;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Clients;
use super::advertise::Place;
use crate::backoff;
use crate::health::Report;
use crate::registry::{Declared, HostState};
use crate::status::Board;

/// Time between comparisons when nothing changes.
const REGISTER_RECHECK: Duration = Duration::from_secs(300);

/// What servers refuse is tried again after this: an operator may have changed what the node may host.
const RETRY_REFUSED: Duration = Duration::from_secs(15);

/// Instances as registered, or as they should be.
pub type Specs = BTreeMap<InstanceId, InstanceSpec>;

/// What makes `acked` into `desired`. Pure.
///
/// Health is left to the stream, which is faster: a difference in it alone is none, but what is
/// sent carries it.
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

/// Whether servers take an instance for better or worse than it is.
fn is_health_old(desired: &Specs, acked: &Specs) -> bool {
    let differs = |known: &InstanceSpec| {
        desired.get(&known.id).is_some_and(|spec| spec.health != known.health)
    };
    acked.values().any(differs)
}

/// What is to be registered of `host`, with its health.
pub(crate) fn desired(host: &HostState, health: &Report) -> Specs {
    let spec = |(id, declared): (&InstanceId, &Arc<Declared>)| {
        let HealthChange { health, checks } = health.get(id).cloned().unwrap_or_else(unknown);
        let file = &declared.file;
        let spec = InstanceSpec {
            id: id.clone(),
            service: file.service.clone(),
            port: file.port,
            weight: file.weight,
            meta: file.meta.clone(),
            upstreams: file.upstreams.iter().map(|up| up.service.clone()).collect(),
            health,
            checks,
        };
        (id.clone(), spec)
    };
    host.instances.iter().map(spec).collect()
}

/// The health of an instance whose checks are not known yet.
fn unknown() -> HealthChange {
    HealthChange { health: Health::Critical, checks: BTreeMap::new() }
}

/// What registration works with.
pub(crate) struct Registrar {
    pub(crate) clients: Arc<Clients>,
    pub(crate) host: watch::Receiver<Arc<HostState>>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    /// Counts streams: after each new one everything is compared again.
    pub(crate) connected: watch::Receiver<u64>,
    /// Counts registrations that changed something.
    pub(crate) registered: watch::Sender<u64>,
    pub(crate) board: Arc<Board>,
    /// Where this agent is dialled; told once a process, after a restore, and when the host has moved.
    pub(crate) place: Place,
}

/// What the registrar knows between its rounds.
#[derive(Default)]
struct Progress {
    /// What servers know; `None` until they are asked.
    acked: Option<Specs>,
    /// When they were asked last.
    asked: Option<Instant>,
    /// The address told, and in which epoch: a backup may have brought back another one since.
    address_told: Option<(u64, AddressRequest)>,
    /// Whether the address was found, and not only guessed.
    address_found: bool,
    /// Whether something may be registered without our knowing.
    unsure: bool,
    refused: BTreeMap<InstanceId, Refusal>,
    attempt: u32,
}

/// An instance that servers will not have.
#[derive(Clone, Debug)]
struct Refusal {
    spec: InstanceSpec,
    retry_at: Instant,
    why: String,
    /// Whether the node may not host its service.
    by_policy: bool,
}

/// Keeps the servers' list what the host declares, until `shutdown`.
pub(crate) async fn run(mut registrar: Registrar, shutdown: CancellationToken) {
    let mut progress = Progress::default();
    let work = async {
        loop {
            // Nothing can be told before the first stream, nor need it be.
            if *registrar.connected.borrow_and_update() > 0 {
                registrar.round(&mut progress).await;
            }
            let wait = match progress.attempt {
                0 if progress.refused.is_empty() => REGISTER_RECHECK,
                0 => RETRY_REFUSED,
                attempt => backoff::wait_before(attempt, backoff::random_permille()),
            };
            // Cancel safe: nothing is taken.
            tokio::select! {
                () = tokio::time::sleep(wait) => {
                    let asked = progress.asked.filter(|asked| asked.elapsed() < REGISTER_RECHECK);
                    progress.acked = progress.acked.take().filter(|_| asked.is_some());
                }
                changed = registrar.host.changed() => if changed.is_err() { return },
                changed = registrar.connected.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    progress.acked = None;
                }
            }
        }
    };
    let _: Option<()> = shutdown.run_until_cancelled(work).await;
}

impl Registrar {
    async fn round(&mut self, progress: &mut Progress) {
        let host = self.host.borrow_and_update().clone();
        let desired = desired(&host, &self.health.borrow().clone());
        progress.refused.retain(|id, refusal| {
            desired.get(id).is_some_and(|spec| same_registration(spec, &refusal.spec))
        });
        let result = self.settle(progress, desired).await;
        if let Err(why) = &result {
            progress.attempt = progress.attempt.saturating_add(1);
            if progress.attempt == 1 {
                tracing::warn!("cannot register what the host declares: {}", Chain(why));
            }
        } else {
            progress.attempt = 0;
        }
        self.board.update(|status| {
            status.register_error = result.err().map(|why| Chain(&why).to_string());
            let refused = progress.refused.iter();
            status.refused =
                refused.map(|(id, refusal)| (id.clone(), refusal.why.clone())).collect();
            status.barred = barred(&progress.refused, &host);
        });
    }

    async fn settle(&self, progress: &mut Progress, mut desired: Specs) -> Result<(), ClientError> {
        let mut acked = match progress.acked.take() {
            Some(acked) => acked,
            None => self.ask(progress, &desired).await?,
        };
        let now = Instant::now();
        let waits = |refusal: &Refusal| refusal.retry_at > now;
        // What is refused stays as the servers have it, which may be an older version of it.
        for (id, _) in progress.refused.iter().filter(|(_, refusal)| waits(refusal)) {
            match acked.get(id) {
                Some(known) => drop(desired.insert(id.clone(), known.clone())),
                None => drop(desired.remove(id)),
            }
        }
        let request = diff(&desired, &acked);
        let sent = self.send(progress, &mut acked, request).await;
        // After an unknown outcome the servers are asked again.
        progress.unsure = sent.is_err();
        progress.acked = sent.is_ok().then_some(acked);
        sent
    }

    /// Asks what servers know. They are told again where this agent is, if that may be lost, and by the
    /// stream how its instances are.
    async fn ask(&self, progress: &mut Progress, desired: &Specs) -> Result<Specs, ClientError> {
        let client = self.clients.current();
        let own = client.own_instances(ReadOptions::consistent()).await?;
        let epoch = own.revision.epoch;
        // While it is not known, servers go by what they were told before.
        if let Some(address) = self.place.look(&mut progress.address_found).await {
            let next = Some((epoch, address.clone()));
            if progress.address_told != next {
                client.set_address(&address).await?;
                progress.address_told = next;
            }
        }
        progress.asked = Some(Instant::now());
        let known = own.value.into_iter().map(|known| (known.spec.id.clone(), known.spec));
        let acked: Specs = known.collect();
        // What was told of its health before it was registered went unheard.
        if std::mem::take(&mut progress.unsure) || is_health_old(desired, &acked) {
            self.registered.send_modify(|count| *count += 1);
        }
        Ok(acked)
    }

    /// Sends the whole difference; if that is refused, one instance at a time, so that none
    /// stands in another's way.
    async fn send(
        &self, progress: &mut Progress, acked: &mut Specs, request: SyncRequest,
    ) -> Result<(), ClientError> {
        if request.upsert.is_empty() && request.remove.is_empty() {
            return Ok(());
        }
        match self.sync(acked, &request).await {
            Ok(()) => {
                request.upsert.iter().for_each(|spec| drop(progress.refused.remove(&spec.id)));
                return Ok(());
            }
            Err(why) if is_refusal(&why) => {}
            Err(why) => return Err(why),
        }
        for part in split(request) {
            match self.sync(acked, &part).await {
                Ok(()) => {
                    part.upsert.iter().for_each(|spec| drop(progress.refused.remove(&spec.id)))
                }
                Err(why) if is_refusal(&why) => note_refusal(progress, &part, &why),
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }

    async fn sync(&self, acked: &mut Specs, request: &SyncRequest) -> Result<(), ClientError> {
        self.clients.current().sync_instances(request).await?;
        request.remove.iter().for_each(|id| drop(acked.remove(id)));
        acked.extend(request.upsert.iter().map(|spec| (spec.id.clone(), spec.clone())));
        self.registered.send_modify(|count| *count += 1);
        Ok(())
    }
}

fn note_refusal(progress: &mut Progress, part: &SyncRequest, why: &ClientError) {
    let Some(spec) = part.upsert.first() else {
        tracing::warn!("instances cannot be taken back: {}", Chain(why));
        return;
    };
    let by_policy = why.has_code("node_policy");
    let why = Chain(why).to_string();
    if progress.refused.get(&spec.id).is_none_or(|known| known.why != why) {
        tracing::error!(instance = %spec.id, service = %spec.service, "registration refused: {why}");
    }
    let retry_at = Instant::now() + RETRY_REFUSED;
    let refusal = Refusal { spec: spec.clone(), retry_at, why, by_policy };
    progress.refused.insert(spec.id.clone(), refusal);
}

/// The services that the node policy keeps from `host`. Pure.
///
/// Not those with an instance that is not refused for it: the policy may have changed since the other
/// was.
fn barred(refused: &BTreeMap<InstanceId, Refusal>, host: &HostState) -> BTreeSet<ServiceName> {
    let is_barred = |id: &InstanceId| refused.get(id).is_some_and(|refusal| refusal.by_policy);
    // as what they were refused, which a host file may have changed meanwhile
    let by_policy = refused.values().filter(|refusal| refusal.by_policy);
    let mut services: BTreeSet<_> = by_policy.map(|refusal| refusal.spec.service.clone()).collect();
    for (_, declared) in host.instances.iter().filter(|(id, _)| !is_barred(id)) {
        services.remove(&declared.file.service);
    }
    services
}

/// The removals, then each instance alone.
fn split(request: SyncRequest) -> Vec<SyncRequest> {
    let mut parts = Vec::with_capacity(request.upsert.len() + 1);
    if !request.remove.is_empty() {
        parts.push(SyncRequest { upsert: Vec::new(), remove: request.remove });
    }
    let alone = |spec| SyncRequest { upsert: vec![spec], remove: Vec::new() };
    parts.extend(request.upsert.into_iter().map(alone));
    parts
}

/// Whether a server will say the same again to the same request.
fn is_refusal(why: &ClientError) -> bool {
    match why.kind() {
        ErrorKind::Invalid | ErrorKind::Forbidden | ErrorKind::Conflict | ErrorKind::NotFound => {
            why.api().is_some()
        }
        ErrorKind::Unavailable | ErrorKind::Unknown => false,
    }
}

#[cfg(test)]
mod tests;
