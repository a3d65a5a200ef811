//! The leader's loop that keeps the trust, the users and the imported services of each peer current.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use mesh_core::api::{PeerFetchRequest, PeerFetchResponse};
use mesh_core::command::TableChange;
use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::name::{Datacenter, ServiceName};
use mesh_core::peering::{PeerChange, PeerMesh, Peering, SealedUserUpdate, UserPartId, UserUpdate};
use mesh_core::secret::{SECRET_BYTES_MAX, SecretId, SecretValue};
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_net::tls::describe;
use tokio::time::sleep;

use super::offer;
use super::remote::CachedRemote;
use super::report::PeerReports;
use crate::credentials::Credentials;
use crate::secrets;

const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The pause after a response, and the further pause for each endpoint in it. They limit how fast a
/// peer can make this mesh write.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_PER_ITEM: Duration = Duration::from_micros(250);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long fetching fails before the peer counts as stale. A restart or an election is shorter.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// How often the reason of a lasting failure is stored.
const RESTATE_EVERY: Duration = Duration::from_secs(20);

const PROPOSE_MAX: Duration = Duration::from_secs(5);

/// Runs until `stop`.
pub(crate) async fn run(reports: Arc<PeerReports>, mut stop: Stop) -> Result<(), Infallible> {
    let (node, credentials) = (&reports.credentials.node, &reports.credentials);
    let followed = || {
        let (state, is_leader) = (node.cluster_state(), node.is_leader());
        let peers = state.peers().iter().filter(|_| is_leader);
        peers.map(|(name, peer)| (name.clone(), peer.since)).collect::<Vec<_>>()
    };
    loop {
        let peers = followed();
        let loops = peers
            .iter()
            .map(|(name, _)| join(Follower::new(credentials, name).run(), reports.send(name)));
        // An interrupted step is derived again from the state.
        tokio::select! {
            _ = join_all(loops), if !peers.is_empty() => {}
            () = until(|| followed() != peers) => {}
            () = stop.requested() => return Ok(()),
        }
    }
}

async fn until(is_done: impl Fn() -> bool) {
    while !is_done() {
        sleep(CHECK_EVERY).await;
    }
}

/// Fetches from one peer. State kind: *ephemeral*.
struct Follower<'a> {
    credentials: &'a Credentials,
    name: &'a Datacenter,
    remote: CachedRemote,
    /// Whether the last fetch worked, so that the next one may wait for a change.
    is_current: bool,
    failing_since: Option<(Instant, UnixMillis)>,
    health_stored_at: Option<Instant>,
}

impl<'a> Follower<'a> {
    fn new(credentials: &'a Credentials, name: &'a Datacenter) -> Self {
        Self {
            credentials,
            name,
            remote: CachedRemote::default(),
            is_current: false,
            failing_since: None,
            health_stored_at: None,
        }
    }

    async fn run(mut self) -> Infallible {
        let node = &self.credentials.node;
        loop {
            let (state, started) = (node.cluster_state(), (Instant::now(), clock::now()));
            let Some(peer) = state.peers().get(self.name) else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            // New imports and addresses must not wait for the peer's next change.
            let is_outdated = || {
                let now = node.cluster_state();
                let has_moved = now.peers().get(self.name).is_none_or(|it| it.mesh != peer.mesh);
                has_moved
                    || now.policy.version != state.policy.version
                        && wanted(&now, self.name) != wanted(&state, self.name)
            };
            let is_outdated = until(is_outdated);
            let fetched = tokio::select! {
                fetched = Self::fetch(self.credentials, &mut self.remote, (&state, self.name, peer), self.is_current) => fetched,
                () = is_outdated => continue,
            };
            let is_clock_off = fetched.as_ref().ok().map(|response| {
                response.now.since(clock::now()).max(started.1.since(response.now))
                    > CLOCK_OFF_MS_MAX
            });
            let result = match fetched {
                Ok(response) => self.store(peer, response).await,
                Err(error) => Err(error),
            };
            self.is_current = result.is_ok();
            self.failing_since = self.failing_since.or(Some(started)).filter(|_| result.is_err());
            self.store_health(peer, result.as_ref().err(), is_clock_off).await;
            sleep(result.map_or(RETRY_PAUSE, |items| PAUSE + PAUSE_PER_ITEM * items)).await;
        }
    }

    async fn fetch(
        credentials: &Credentials, remote: &mut CachedRemote,
        (state, name, peer): (&ClusterState, &Datacenter, &Peering), waits: bool,
    ) -> Result<PeerFetchResponse, String> {
        let mut request = wanted(state, name);
        (request.waits, request.mesh) = (waits, peer.mesh.digest);
        if request.services.len() > PeerMesh::SERVICES_MAX {
            return Err(format!(
                "policy imports more than {} services from it",
                PeerMesh::SERVICES_MAX
            ));
        }
        let (services, has_users) = (request.services.clone(), request.users.is_some());
        let mut response = remote.call(credentials, state, peer, request).await?;
        response.services.retain(|service, _| services.contains_key(service));
        response.users.retain(|_| has_users);
        Ok(response)
    }

    /// Returns `update` with its secret sealed for the gateway that uses it.
    fn sealed(&self, update: UserUpdate) -> Result<SealedUserUpdate, String> {
        let (UserUpdate { id, part, secret, .. }, state) =
            (update, self.credentials.node.cluster_state());
        let target = match &id {
            UserPartId::Login(site) => state.peer_login_secret(self.name, site),
            _ => None,
        };
        let seal = |(value, (gateway, id)): (SecretValue, (&ServiceName, SecretId))| {
            let kek = self.credentials.sealing_kek().filter(|_| value.0.len() <= SECRET_BYTES_MAX);
            let sealed = kek.and_then(|kek| secrets::seal(&kek, gateway, &id, &value.0).ok());
            Ok((gateway.clone(), sealed.ok_or("this server cannot encrypt its login keys")?))
        };
        let secret = secret.zip(target).map(seal).transpose().map_err(str::to_owned)?;
        Ok(UserUpdate::new(id, part, secret))
    }

    /// Stores `response`, and returns a measure of its size.
    async fn store(&self, peer: &Peering, response: PeerFetchResponse) -> Result<u32, String> {
        let mut items: usize =
            response.services.values().flatten().map(|service| service.items()).sum();
        // Revocations come first, so that no fault in the services holds them up.
        if let Some(mesh) = response.mesh {
            items += mesh.trust.keys.len()
                + mesh.trust.serials.len()
                + mesh.trust.identities.len()
                + mesh.exports.len();
            self.propose(PeerChange::SetMesh(offer::checked(mesh)?)).await?;
        }
        if items > 8 * offer::ITEMS_MAX {
            return Err("it sends too many endpoints at once".to_owned());
        }
        if !response.users.is_empty() {
            let parts = response.users.iter().filter_map(|update| update.part.as_ref());
            items += parts.map(|part| part.items()).sum::<usize>() / 8;
            let updates = response.users.into_iter().map(|update| self.sealed(update));
            self.propose(PeerChange::SetUsers(peer.since, updates.collect::<Result<_, _>>()?))
                .await?;
        }
        if !response.services.is_empty() {
            self.propose(PeerChange::SetServices(peer.since, response.services)).await?;
        }
        Ok(u32::try_from(items).unwrap_or(u32::MAX))
    }

    async fn store_health(
        &mut self, peer: &Peering, error: Option<&String>, is_clock_off: Option<bool>,
    ) {
        let (mut health, old) = (peer.health.clone(), &peer.health.fault);
        health.is_clock_off = is_clock_off.unwrap_or(health.is_clock_off);
        match error.zip(self.failing_since) {
            None => health.fault = None,
            Some((error, (at, since))) if at.elapsed() >= STALE_AFTER => {
                health.fault =
                    Some((old.as_ref().map_or(since, |(since, _)| *since), error.clone()));
            }
            Some(_) => {}
        }
        let is_urgent = health.fault.is_some() != old.is_some();
        if health != peer.health
            && (is_urgent || self.health_stored_at.is_none_or(|at| at.elapsed() >= RESTATE_EVERY))
        {
            tracing::info!(peer = %self.name, error, "the state of a peer has changed");
            if self.propose(PeerChange::SetHealth(health)).await.is_ok() {
                self.health_stored_at = Some(Instant::now());
            }
        }
    }

    async fn propose(&self, change: PeerChange) -> Result<(), String> {
        let node = &self.credentials.node;
        let entry = TableChange::Peer(self.name.clone(), change)
            .proposed_by(Principal::Server(node.name().clone()), None);
        let outcome = node.propose_entry_as_leader(entry, PROPOSE_MAX).await;
        outcome
            .map(drop)
            .map_err(|error| format!("cannot store what it sends: {}", describe(&error)))
    }
}

/// Returns a request for the imports and the users of `peer`, with the digests of what is stored.
fn wanted(state: &ClusterState, peer: &Datacenter) -> PeerFetchRequest {
    let mut request = PeerFetchRequest::default();
    let imports = state.all_imports().into_iter().map(|(_, import)| import);
    // A member that no longer lists a service must still be asked, in order to forget that.
    for import in imports.chain(state.peers().imported().cloned()).filter(|it| it.peer == *peer) {
        let digest = state.peers().service(&import).map_or(0, |known| known.digest);
        request.services.insert(import.service, digest);
    }
    request.users = state.trusts_any_users_of(peer).then(|| state.user_digests(peer));
    request
}
