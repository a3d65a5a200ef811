//! The certificate manager, which renews the node certificate and obtains and renews one for each
//! local service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{IssueRequest, RenewRequest};
use mesh_core::limits::RECONNECT_MS_MAX;
use mesh_core::name::ServiceName;
use mesh_core::snapshot::HostIdentity;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Bundle;
use mesh_net::client::ClientError;
use mesh_net::csr;
use mesh_net::telemetry::Chain;
use mesh_net::tls::Svid;
use mesh_proxy::state::identities::{Identities, Validity};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::revalidate::{CertAction, CertChecker};
use super::store::StoredSvid;
use super::{Enrolled, IdentityStore, StoreError, check_identity, parse_leaf, renew_at};
use crate::api_clients::{ApiClients, is_node_removed};
use crate::registry::Host;
use crate::status::{NODE_REMOVED, StatusRegistry};
use crate::{Clock, backoff};

const UNUSED_GRACE_MS: u64 = 10 * 60 * 1000;

/// The period over which hosts spread the renewal of certificates that no longer chain to a trusted
/// root CA.
const FOREIGN_MS_MAX: u64 = 5_000;
/// The failed attempt from which a service that is still not registered causes a warning.
const UNREGISTERED_WARN_ATTEMPT: u32 = 4;
const WAKE_INTERVAL_MIN: Duration = Duration::from_millis(50);
const WAKE_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The dependencies of the certificate manager.
pub(crate) struct CertManager {
    pub(crate) identities: Arc<Identities>,
    pub(crate) store: IdentityStore,
    pub(crate) enrolled: Enrolled,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    /// Changes when instances were registered, after which their services can get certificates.
    pub(crate) registered: watch::Receiver<u64>,
    /// Changes with the active config, and therefore with the trust bundle.
    pub(crate) config_changes: watch::Receiver<u64>,
    pub(crate) config: Arc<mesh_proxy::state::config_store::ConfigStore>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    pub(crate) clock: Clock,
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CertOwner {
    Node,
    Service(ServiceName),
}

/// The renewal schedule of one certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RenewalSlot {
    due: UnixMillis,
    /// Whether `due` comes from a backoff delay rather than from the certificate's validity.
    in_backoff: bool,
    /// Failures since the last success.
    attempt: u32,
    /// Whether a failure was logged since the last success.
    warned: bool,
    /// When the service lost its last local instance.
    unused_since: Option<UnixMillis>,
}

/// Keeps all certificates renewed until `shutdown`. A request in flight at that point is dropped,
/// which at worst wastes one certificate.
pub(crate) async fn run(mut manager: CertManager, shutdown: CancellationToken) {
    let (mut slots, mut checked_bundle) = (BTreeMap::new(), None);
    let node = manager.identities.node().current();
    slots.insert(CertOwner::Node, RenewalSlot::after(&node));
    for service in manager.identities.services() {
        let source = manager.identities.service(&service);
        slots
            .extend(source.map(|source| {
                (CertOwner::Service(service), RenewalSlot::after(&source.current()))
            }));
    }
    manager.publish_status();
    let (stopped, mut of_containers) = (shutdown.clone(), BTreeSet::new());
    let work = async {
        loop {
            let now = (manager.clock)();
            let forbidden = manager.status_registry.status().barred;
            let mut services = manager.host.borrow_and_update().services();
            services.retain(|service| !forbidden.contains(service));
            for service in manager.services_of_containers().filter(|it| !forbidden.contains(it)) {
                if of_containers.insert(service.clone()) && manager.load(&service, &mut slots, now)
                {
                    checked_bundle = None;
                }
            }
            sync_slots(&mut slots, &services, now);
            manager.schedule_outdated(&mut slots, now);
            cap_delays(&mut slots, now);
            manager.remove_unused(&mut slots, &forbidden, &of_containers, now);
            of_containers.retain(|it| slots.contains_key(&CertOwner::Service(it.clone())));
            manager.revalidate(&mut slots, &mut checked_bundle, now);
            let due: Vec<CertOwner> =
                slots.iter().filter(|(_, slot)| slot.due <= now).map(|(o, _)| o.clone()).collect();
            manager.save_servers().await;
            manager.renew_due(&mut slots, due).await;
            manager.publish_status();
            manager.wait(&mut slots, &forbidden).await;
        }
    };
    let _: Option<()> = stopped.run_until_cancelled(work).await;
}

/// Loads the previous process's certificates for `services`. Call this before the first connection,
/// because traffic from and to a service without a certificate is rejected.
pub(crate) fn restore(
    store: &IdentityStore, host: &HostIdentity, identities: &Identities, services: &[ServiceName],
    now: UnixMillis,
) {
    let stored =
        |service: &ServiceName| Some((service.clone(), stored_svid(store, host, service, now)?));
    identities.set_initial(services.iter().filter_map(stored));
}

fn stored_svid(
    store: &IdentityStore, host: &HostIdentity, service: &ServiceName, now: UnixMillis,
) -> Option<Svid> {
    let read = || -> Result<Option<Svid>, Box<dyn std::error::Error>> {
        let Some(stored) = store.svid(service)? else { return Ok(None) };
        let svid = Svid::from_kept(&stored.chain_pem, &stored.key_der)?;
        Ok(Some(check_identity(svid, &host.service_id(service))?))
    };
    match read() {
        Ok(Some(svid)) if svid.not_after > now => return Some(svid),
        Ok(Some(_)) => tracing::info!(%service, "stored certificate has expired"),
        Ok(None) => {}
        Err(error) => {
            tracing::warn!(%service, "ignoring the stored certificate: {}", Chain(&*error));
        }
    }
    None
}

impl RenewalSlot {
    fn new(due: UnixMillis) -> Self {
        Self { due, in_backoff: false, attempt: 0, warned: false, unused_since: None }
    }

    /// Returns the schedule for an existing certificate.
    fn after(svid: &Svid) -> Self {
        let at = renew_at(svid.not_before, svid.not_after, backoff::random_permille());
        // A certificate with an invalid validity period is renewed immediately.
        Self::new(at.unwrap_or_default())
    }

    /// Returns the schedule for a certificate issued at `now`. If it is already due or not yet
    /// valid, a clock is wrong, and a delay prevents a renewal loop.
    fn renewed(svid: &Svid, now: UnixMillis) -> Self {
        let mut slot = Self::after(svid);
        if slot.due <= now || now < svid.not_before {
            slot.pause_until(now.plus(RECONNECT_MS_MAX));
        }
        slot
    }

    fn pause_until(&mut self, due: UnixMillis) {
        (self.due, self.in_backoff) = (due, true);
    }
}

/// Returns the validity of each certificate that is being renewed. That of a service which has left
/// the host is only kept for a while, and its expiry is no fault.
pub(crate) fn used_leaves(identities: &Identities, host: &Host) -> BTreeMap<String, Validity> {
    let (services, mut leaves) = (host.services(), identities.leaves());
    for unused in identities.services().iter().filter(|one| services.binary_search(one).is_err()) {
        if let Some(source) = identities.service(unused) {
            leaves.remove(&source.current().id.to_string());
        }
    }
    leaves
}

/// Ensures that each of the sorted `services` has a slot, and marks all other services' slots as
/// unused.
fn sync_slots(
    slots: &mut BTreeMap<CertOwner, RenewalSlot>, services: &[ServiceName], now: UnixMillis,
) {
    for service in services {
        let slot =
            slots.entry(CertOwner::Service(service.clone())).or_insert(RenewalSlot::new(now));
        slot.unused_since = None;
    }
    for (owner, slot) in slots.iter_mut() {
        match owner {
            CertOwner::Service(service) if services.binary_search(service).is_err() => {
                slot.unused_since.get_or_insert(now);
                slot.due = UnixMillis(u64::MAX);
            }
            CertOwner::Service(_) if slot.due == UnixMillis(u64::MAX) => slot.due = now,
            CertOwner::Service(_) | CertOwner::Node => {}
        }
    }
}

/// Caps every backoff delay at the maximum, because the clock may have been ahead when it began and
/// set back since.
fn cap_delays(slots: &mut BTreeMap<CertOwner, RenewalSlot>, now: UnixMillis) {
    for slot in slots.values_mut().filter(|slot| slot.in_backoff && slot.unused_since.is_none()) {
        slot.due = slot.due.min(now.plus(RECONNECT_MS_MAX));
    }
}

impl CertManager {
    fn certificate_of(&self, owner: &CertOwner) -> Option<Arc<Svid>> {
        match owner {
            CertOwner::Node => Some(self.identities.node().current()),
            CertOwner::Service(service) => Some(self.identities.service(service)?.current()),
        }
    }

    /// Makes the certificates due that were issued while the clocks were ahead, or whose DNS names
    /// are not those of policy.
    fn schedule_outdated(&self, slots: &mut BTreeMap<CertOwner, RenewalSlot>, now: UnixMillis) {
        let waiting =
            slots.iter_mut().filter(|(_, it)| !it.in_backoff && it.unused_since.is_none());
        let config = self.config.current();
        for (owner, slot) in waiting {
            let Some(svid) = self.certificate_of(owner) else { continue };
            if now < svid.not_before {
                slot.due = now;
            } else if let CertOwner::Service(service) = owner
                && config.snapshot.routes.contains_key(service)
                && config.service(service).dns_names != svid.dns_names()
            {
                // The pause bounds the renewals while this host's policy is behind the servers'.
                slot.pause_until(slot.due.min(now.plus(FOREIGN_MS_MAX)));
            }
        }
    }

    fn services_of_containers(&self) -> impl Iterator<Item = ServiceName> + use<> {
        let host = self.host.borrow();
        let contained = host.instances.values().filter(|instance| instance.container.is_some());
        let all = contained.map(|instance| instance.service.clone());
        BTreeSet::from_iter(all).into_iter()
    }

    /// Loads the stored certificate of a container that has started after the agent, if it lacks one.
    fn load(
        &self, service: &ServiceName, slots: &mut BTreeMap<CertOwner, RenewalSlot>, now: UnixMillis,
    ) -> bool {
        let stored = || stored_svid(&self.store, &self.enrolled.host, service, now);
        let Some(svid) = self.identities.service(service).is_none().then(stored).flatten() else {
            return false;
        };
        slots.insert(CertOwner::Service(service.clone()), RenewalSlot::after(&svid));
        self.identities.put(service, svid);
        true
    }

    /// Removes certificates that have been unused for the grace period, which keeps a rewritten
    /// host file from costing a service its certificate. Those of `forbidden` services are removed
    /// immediately, so that nothing on this host can act as them. Those `of_containers` stay until they
    /// expire, so that a job can run again while the servers are down.
    fn remove_unused(
        &self, slots: &mut BTreeMap<CertOwner, RenewalSlot>, forbidden: &BTreeSet<ServiceName>,
        of_containers: &BTreeSet<ServiceName>, now: UnixMillis,
    ) {
        slots.retain(|owner, slot| {
            let CertOwner::Service(service) = owner else { return true };
            let is_recent =
                slot.unused_since.is_none_or(|since| now.since(since) < UNUSED_GRACE_MS);
            let is_valid =
                || self.identities.service(service).is_some_and(|it| it.current().not_after > now);
            let is_wanted = is_recent || of_containers.contains(service) && is_valid();
            let keep = is_wanted && !forbidden.contains(service);
            if !keep {
                self.identities.remove(service);
                self.store.remove_svid(service);
            }
            keep
        });
    }

    /// Schedules the replacement of certificates that are no longer valid, whenever the trust
    /// bundle has changed.
    fn revalidate(
        &mut self, slots: &mut BTreeMap<CertOwner, RenewalSlot>,
        checked_bundle: &mut Option<Arc<Bundle>>, now: UnixMillis,
    ) {
        self.config_changes.mark_unchanged();
        let (trust, bundle) = (self.identities.trust(), self.identities.trust().bundle());
        if checked_bundle.as_ref().is_some_and(|known| Arc::ptr_eq(known, &bundle)) {
            return;
        }
        *checked_bundle = Some(bundle);
        let mut checker = CertChecker::new(&trust, now);
        for (owner, slot) in slots.iter_mut().filter(|(_, slot)| slot.unused_since.is_none()) {
            let Some(svid) = self.certificate_of(owner) else { continue };
            let wait = match checker.action_for(&svid) {
                CertAction::Keep => continue,
                CertAction::Unrenewable => {
                    let (name, reason) = (owner.name(), NODE_CERT_REVOKED.to_owned());
                    self.status_registry
                        .update(|status| drop(status.identity_errors.insert(name, reason)));
                    continue;
                }
                CertAction::ReplaceNow => 0,
                // Add jitter, because every host does this at the same time.
                CertAction::ReplaceSoon => {
                    u64::from(backoff::random_permille()) * FOREIGN_MS_MAX / 1000
                }
            };
            tracing::warn!(id = %svid.id, serial = svid.serial, "certificate is no longer trusted; replacing it");
            slot.pause_until(slot.due.min(now.plus(wait)));
        }
    }

    /// Renews the certificates that are due. If no server is reachable for one, the rest back off
    /// with it.
    async fn renew_due(
        &mut self, slots: &mut BTreeMap<CertOwner, RenewalSlot>, due: Vec<CertOwner>,
    ) {
        let mut due = due.into_iter();
        while let Some(owner) = due.next() {
            let Err(IssueFailure { reached: false, .. }) = self.attempt(slots, &owner).await else {
                continue;
            };
            let retry_at = slots.get(&owner).map(|slot| slot.due).unwrap_or_default();
            for other in due.by_ref() {
                slots.entry(other).and_modify(|slot| slot.pause_until(retry_at));
            }
        }
    }

    async fn attempt(
        &mut self, slots: &mut BTreeMap<CertOwner, RenewalSlot>, owner: &CertOwner,
    ) -> Result<(), IssueFailure> {
        let renewed = match owner {
            CertOwner::Node => self.renew_node().await,
            CertOwner::Service(service) => self.issue(service).await,
        };
        let Some(slot) = slots.get_mut(owner) else { return Ok(()) };
        let name = owner.name();
        match renewed {
            Ok(svid) => {
                *slot = RenewalSlot::renewed(&svid, (self.clock)());
                tracing::info!(id = %svid.id, until = %svid.not_after, "certificate issued");
                self.status_registry.update(|status| drop(status.identity_errors.remove(&name)));
                Ok(())
            }
            Err(failure) => {
                slot.attempt = slot.attempt.saturating_add(1);
                let wait = backoff::wait_before(slot.attempt, backoff::random_permille());
                let wait = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
                slot.pause_until((self.clock)().plus(wait));
                let reason = failure.reason.clone();
                // A new service is normally registered a moment after the first attempt.
                let warn_at = if failure.not_registered { UNREGISTERED_WARN_ATTEMPT } else { 1 };
                if slot.attempt >= warn_at && !std::mem::replace(&mut slot.warned, true) {
                    tracing::warn!(of = %name, "cannot obtain or renew certificate: {reason}");
                }
                self.status_registry
                    .update(|status| drop(status.identity_errors.insert(name, reason)));
                Err(failure)
            }
        }
    }

    /// Stores the servers' addresses as soon as they change, because the configured ones may all be
    /// gone by the next start.
    async fn save_servers(&mut self) {
        let servers = self.clients.addresses();
        if servers != self.enrolled.servers {
            self.enrolled.servers = servers;
            let (store, enrolled) = (self.store.clone(), self.enrolled.clone());
            save_to_disk(move || store.put_enrolled(&enrolled)).await;
        }
    }

    async fn renew_node(&mut self) -> Result<Arc<Svid>, IssueFailure> {
        let key = self
            .store
            .node_key()?
            .ok_or_else(|| IssueFailure::local("the node's key is missing"))?;
        let csr_pem = csr::csr_for(&key)?;
        // Renewal uses its own client, because a connection opened with an expired certificate
        // stays bound to it.
        let response = self.clients.fresh()?.renew(&RenewRequest { csr_pem }).await?;
        let svid = parse_leaf(&response.chain_pem, &key, &self.enrolled.host.node_id())?;
        let now = (self.clock)();
        if svid.not_after <= now && now < self.identities.node().current().not_after {
            return Err(IssueFailure::local("the new one has expired: check the servers' clocks"));
        }
        self.enrolled.chain_pem = response.chain_pem;
        self.enrolled.roots_pem = response.roots_pem;
        let (store, enrolled) = (self.store.clone(), self.enrolled.clone());
        self.identities.node().swap(svid);
        save_to_disk(move || store.put_enrolled(&enrolled)).await;
        self.clients.renew();
        Ok(self.identities.node().current())
    }

    async fn issue(&self, service: &ServiceName) -> Result<Arc<Svid>, IssueFailure> {
        let (key, csr_pem) = csr::generate()?;
        let request = IssueRequest { service: service.clone(), csr_pem };
        let response = self.clients.current().issue(&request).await?;
        let svid = parse_leaf(&response.chain_pem, &key, &self.enrolled.host.service_id(service))?;
        let stored = StoredSvid { chain_pem: response.chain_pem, key_der: key.to_vec() };
        let (store, name) = (self.store.clone(), service.clone());
        self.identities.put(service, svid);
        save_to_disk(move || store.put_svid(&name, &stored)).await;
        let source = self.identities.service(service);
        source.map(|s| s.current()).ok_or_else(|| IssueFailure::local("the identity was removed"))
    }

    /// Waits until a renewal is due or an input changes, including the set of `forbidden` services.
    async fn wait(
        &mut self, slots: &mut BTreeMap<CertOwner, RenewalSlot>, forbidden: &BTreeSet<ServiceName>,
    ) {
        let now = (self.clock)();
        let next = slots.values().map(|slot| slot.due.since(now)).min().unwrap_or(u64::MAX);
        // Wake up periodically, because the wall clock may jump.
        let next = Duration::from_millis(next).clamp(WAKE_INTERVAL_MIN, WAKE_INTERVAL_MAX);
        let mut status_changes = self.status_registry.changed();
        let policy =
            async { drop(status_changes.wait_for(|status| status.barred != *forbidden).await) };
        // Cancel safe: no branch consumes anything. A closed channel means that the agent is
        // stopping.
        tokio::select! {
            () = tokio::time::sleep(next) => {}
            () = policy => {}
            () = self.clients.renewal_demanded.notified() => {
                let slot = slots.get_mut(&CertOwner::Node).filter(|slot| !slot.in_backoff);
                slot.into_iter().for_each(|slot| slot.due = now);
            }
            () = self.clients.addresses_differ_from(&self.enrolled.servers) => {}
            changed = self.host.changed() => if changed.is_err() {
                std::future::pending::<()>().await;
            },
            changed = self.config_changes.changed() => if changed.is_err() {
                std::future::pending::<()>().await;
            },
            changed = self.registered.changed() => {
                if changed.is_err() {
                    std::future::pending::<()>().await;
                }
                let missing = |owner: &CertOwner| match owner {
                    CertOwner::Service(service) => self.identities.service(service).is_none(),
                    CertOwner::Node => false,
                };
                for (_, slot) in slots.iter_mut().filter(|(o, s)| missing(o) && s.unused_since.is_none()) {
                    slot.due = now;
                }
            }
        }
    }

    fn publish_status(&self) {
        let leaves = used_leaves(&self.identities, &self.host.borrow());
        let names = self.identities_wanted();
        self.status_registry.update(|status| {
            status.leaves = leaves;
            status.identity_errors.retain(|name, _| names.contains(name));
        });
    }

    fn identities_wanted(&self) -> BTreeSet<String> {
        let services = self.host.borrow().services();
        std::iter::once(CertOwner::Node)
            .chain(services.into_iter().map(CertOwner::Service))
            .map(|owner| owner.name())
            .collect()
    }
}

/// The status message for a revoked node certificate.
const NODE_CERT_REVOKED: &str =
    "its certificate is on the deny list, so no server will renew it: this host must join again";

/// Why a certificate could not be obtained.
struct IssueFailure {
    reason: String,
    /// `false` only if the failure was that no server could be reached.
    reached: bool,
    /// Whether the servers have no instance of the service on this node yet.
    not_registered: bool,
}

impl IssueFailure {
    fn local(reason: &str) -> Self {
        Self { reason: reason.to_owned(), reached: true, not_registered: false }
    }
}

impl<E: std::error::Error + 'static> From<E> for IssueFailure {
    fn from(error: E) -> Self {
        let error: &(dyn std::error::Error + 'static) = &error;
        let client = error.downcast_ref::<ClientError>();
        let reached = client.is_none_or(|client| client.api().is_some());
        let not_registered = client.is_some_and(|client| client.has_code("not_registered"));
        let reason = match client.is_some_and(is_node_removed) {
            true => NODE_REMOVED.to_owned(),
            false => Chain(error).to_string(),
        };
        Self { reason, reached, not_registered }
    }
}

/// Saves an active certificate for the next start, on the blocking pool. Failure is not fatal, so
/// that a full disk does not cut the host off: the next start uses the last saved certificate and
/// renews it.
async fn save_to_disk(write: impl FnOnce() -> Result<(), StoreError> + Send + 'static) {
    let error = match tokio::task::spawn_blocking(write).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => Chain(&error).to_string(),
        Err(error) => Chain(&error).to_string(),
    };
    tracing::warn!(
        "a certificate or the list of servers is in use, but could not be saved to disk: {error}"
    );
}

impl CertOwner {
    fn name(&self) -> String {
        match self {
            Self::Node => "node".to_owned(),
            Self::Service(service) => format!("service {service}"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn slots_track_local_services() {
        let service = |name: &str| name.parse::<ServiceName>().unwrap();
        let owner = |name: &str| CertOwner::Service(service(name));
        let mut slots = BTreeMap::from([(CertOwner::Node, RenewalSlot::new(UnixMillis(9_000)))]);
        sync_slots(&mut slots, &[service("web")], UnixMillis(10));
        assert_eq!(slots[&owner("web")].due, UnixMillis(10), "at once");
        slots.get_mut(&owner("web")).unwrap().due = UnixMillis(5_000);
        sync_slots(&mut slots, &[service("web")], UnixMillis(20));
        assert_eq!(slots[&owner("web")].due, UnixMillis(5_000), "stays");

        sync_slots(&mut slots, &[], UnixMillis(30));
        sync_slots(&mut slots, &[], UnixMillis(40));
        let gone = slots[&owner("web")];
        assert_eq!((gone.unused_since, gone.due), (Some(UnixMillis(30)), UnixMillis(u64::MAX)));
        sync_slots(&mut slots, &[service("web")], UnixMillis(50));
        let back = slots[&owner("web")];
        assert_eq!((back.unused_since, back.due), (None, UnixMillis(50)), "looked at again");
        assert_eq!(slots[&CertOwner::Node].due, UnixMillis(9_000));
    }

    #[test]
    fn clock_set_back_does_not_delay_retry() {
        let owner = |name: &str| CertOwner::Service(name.parse().unwrap());
        let (ahead, now) = (UnixMillis(90_000_000), UnixMillis(50_000_000));
        let dated = RenewalSlot::new(UnixMillis(60_000_000));
        let mut failed = dated;
        failed.pause_until(ahead.plus(4_000));
        let mut slots = BTreeMap::from([(owner("dated"), dated), (owner("failed"), failed)]);
        cap_delays(&mut slots, ahead);
        assert_eq!(slots[&owner("failed")].due, ahead.plus(4_000), "in time");
        cap_delays(&mut slots, now);
        assert_eq!(slots[&owner("failed")].due, now.plus(RECONNECT_MS_MAX));
        assert_eq!(slots[&owner("dated")], dated, "its certificate says when");
    }

    #[test]
    fn clock_ahead_does_not_cause_renewal_loop() {
        let ca = mesh_net::testing::TestCa::new("td.example");
        let (svid, now) = (ca.svid(&ca.service_id("web")), mesh_net::clock::now());
        let slot = RenewalSlot::renewed(&svid, now);
        assert!(slot.due > now.plus(3_600_000) && !slot.in_backoff, "{slot:?}");
        let ahead = svid.not_after;
        let slot = RenewalSlot::renewed(&svid, ahead);
        assert!(slot.due == ahead.plus(RECONNECT_MS_MAX) && slot.in_backoff, "{slot:?}");
    }
}
