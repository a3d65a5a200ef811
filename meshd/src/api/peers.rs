//! The handlers with which admins manage peers, and those that the servers of peers call.

use std::time::Duration;

use mesh_core::api::{
    AcceptPeerRequest, AddPeerRequest, AddPeerResponse, MovePeerRequest, PeerFetchRequest,
    PeerFetchResponse, WriteResponse,
};
use mesh_core::catalog::KeyHash;
use mesh_core::command::TableChange;
use mesh_core::diagnosis::{PeerEvidence, describe_observed_peers};
use mesh_core::feature::Feature;
use mesh_core::name::{Datacenter, ServiceName};
use mesh_core::peering::{Invitation, PeerChange, Peering};
use mesh_core::secret::SecretId;
use mesh_core::sso::Credential;
use mesh_core::state::ClusterState;
use mesh_core::trust::{Principal, Role, SealedKey};
use mesh_net::{clock, hash};
use tokio::time::{Instant, sleep, timeout_at};

use super::HandlerResponse;
use super::enrol::catch_up;
use super::error::{Failure, FailureKind};
use super::flows::run_blocking;
use super::node_lifecycle::NODES_FRESH_MAX;
use super::nodes::write_table;
use super::owners::{self, Excess};
use super::read::mesh;
use super::request::ApiRequest;
use crate::auth::tokens::{NoRandomness, secret_hash};
use crate::peering::token::PeerToken;
use crate::peering::{offer, proof, remote};

const TOKEN_SECONDS_DEFAULT: u64 = 3600;
const TOKEN_SECONDS_MAX: u64 = 30 * 86_400;

/// The least pause between two comparisons for one waiting request.
const COMPARE_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (server, now) = (&request.server, clock::now());
    let (conditions, recorded) =
        (server.liveness.all_conditions().await, server.recording.snapshot());
    let (state, mut evidence) = (server.node.cluster_state(), PeerEvidence::default());
    evidence.conditions = &conditions;
    // Recorded paths are not for the operators of other services.
    let sees_all = !matches!(request.principal.role(), Some(Role::Operator { .. }));
    evidence.requests = sees_all.then_some((&recorded.history, now));
    let peers = run_blocking(|| describe_observed_peers(&state, &evidence, now));
    HandlerResponse::json(&peers, state.revision)
}

pub(super) async fn create_token(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (name, body, state) = read_addition(request).await?;
    let seconds = body.ttl_seconds.unwrap_or(TOKEN_SECONDS_DEFAULT);
    if !(1..=TOKEN_SECONDS_MAX).contains(&seconds) || body.token.is_some() {
        return Err(Failure::field(
            "ttl_seconds",
            "expected a lifetime of 1 second to 30 days, and no token",
        ));
    }
    let mut response = unconfirmed(&state, &name, &body);
    if response.unconfirmed.is_empty() {
        let (mut secret, mesh) = ([0; 32], mesh(&state)?);
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| Failure::internal(&NoRandomness))?;
        let token = PeerToken {
            secret: hex::encode(secret),
            ca: KeyHash(hash::sha256(&mesh.ca.root.0)),
            datacenter: mesh.datacenter.clone(),
            trust_domain: mesh.trust_domain.clone(),
            addresses: offer::addresses(&state, &body.addresses),
        };
        let (now, ttl) = owners::validity(request, seconds, Excess::Shorten)?;
        let expires_at = now.plus(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        let invitation = Invitation::new(hash::key_hash(&secret), expires_at, body.addresses);
        write_table(request, TableChange::Peer(name.clone(), PeerChange::Invite(invitation)))
            .await?;
        owners::confirm(request, Credential::PeerToken(name)).await?;
        (response.token, response.expires_at) = (Some(token.to_text()), Some(expires_at));
    }
    HandlerResponse::json(&response, request.server.node.state().revision)
}

pub(super) async fn join(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (name, body, state) = read_addition(request).await?;
    if body.ttl_seconds.is_some() {
        return Err(Failure::field("ttl_seconds", "only a new token has a lifetime"));
    }
    let token = body.token.as_deref().unwrap_or_default().trim().parse::<PeerToken>();
    let token = token.map_err(|error| Failure::field("token", error))?;
    // Whatever can fail here is checked before the other mesh uses up the token.
    state.check_new_peer(&name, (&token.trust_domain, &token.datacenter))?;
    let response = unconfirmed(&state, &name, &body);
    if response.unconfirmed.is_empty() {
        let own = offer::identity(&state, &body.addresses).ok_or_else(Failure::not_initialised)?;
        let failed = |error: String| {
            Failure::new(
                FailureKind::Conflict,
                "peer_failed",
                format!("cannot peer with {name}: {error}"),
            )
        };
        let peer = remote::join(&token, own).await.and_then(offer::checked).map_err(failed)?;
        write_table(request, TableChange::Peer(name, PeerChange::Join(peer, body.addresses)))
            .await?;
    }
    HandlerResponse::json(&response, request.server.node.state().revision)
}

pub(super) async fn remove(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write_table(request, TableChange::Peer(request.name()?, PeerChange::Remove)).await
}

pub(super) async fn relocate(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (name, MovePeerRequest { addresses, .. }) = (request.name()?, request.json()?);
    remote::check_addresses(&addresses).map_err(|error| Failure::field("addresses", error))?;
    let node = &request.server.node;
    if node.state().supports(Feature::PeerMoves) {
        return write_table(request, TableChange::Peer(name, PeerChange::MoveByAdmin(addresses)))
            .await;
    }
    propose(request, &name, PeerChange::Move(addresses)).await?;
    let revision = node.state().revision;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

async fn read_addition(
    request: &ApiRequest,
) -> Result<(Datacenter, AddPeerRequest, ClusterState), Failure> {
    let (name, body, node) =
        (request.name()?, request.json::<AddPeerRequest>()?, &request.server.node);
    Feature::Peers.require(node.state().feature_level)?;
    node.linearizable(NODES_FRESH_MAX).await?;
    let state = ClusterState::clone(&node.cluster_state());
    state.check_peer_name(&name)?;
    state.check_no_service_named_after(&name)?;
    remote::check_addresses(&offer::addresses(&state, &body.addresses))
        .map_err(|error| Failure::field("addresses", error))?;
    Ok((name, body, state))
}

/// Lists all grants to `name`, unless the admin has confirmed each of them.
fn unconfirmed(state: &ClusterState, name: &Datacenter, body: &AddPeerRequest) -> AddPeerResponse {
    let (mut response, grants) = (AddPeerResponse::default(), state.grants_to(name));
    if grants.iter().any(|grant| !body.confirmed.contains(grant)) {
        response.unconfirmed = grants;
    }
    response
}

pub(super) async fn accept(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (AcceptPeerRequest { secret, mesh, .. }, server) = (request.json()?, &request.server);
    server.attempt_limits.take_guess(request.address())?;
    server.node.linearizable(NODES_FRESH_MAX).await?;
    let (state, secret) = (server.node.cluster_state(), secret_hash(&secret));
    let is_its =
        |invitation: &Invitation| secret.is_some_and(|it| hash::equal(&it.0, &invitation.secret.0));
    let Some((name, invitation)) = state.peers().invitations().find(|(_, one)| is_its(one)) else {
        let text = "the token is unknown there, or a newer one has replaced it: create another with `mesh peer token`";
        return Err(Failure::new(FailureKind::Unauthenticated, "token_invalid", text));
    };
    server.attempt_limits.refund_guess(request.address());
    // The joining mesh repeats a request whose response it has lost. It has then never fetched.
    let is_same = |peer: &Peering| {
        peer.mesh.digest == 0
            && (&peer.mesh.trust, &peer.mesh.servers) == (&mesh.trust, &mesh.servers)
    };
    if !state.peers().get(name).is_some_and(is_same) {
        let mesh = offer::checked(mesh).map_err(|error| Failure::field("mesh", error))?;
        let accepted = propose(request, name, PeerChange::Accept(invitation.secret, mesh)).await;
        accepted.map_err(|failure| Failure {
            message: failure.message.replace("mesh token create", "mesh peer token"),
            ..failure
        })?;
    }
    let own =
        offer::identity(&state, &invitation.advertise).ok_or_else(Failure::not_initialised)?;
    HandlerResponse::json(&own, server.node.state().revision)
}

pub(super) async fn fetch(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (mut body, server) = (request.json::<PeerFetchRequest>()?, &request.server);
    let report = body.report.take();
    let rejected = |text: String| Failure::new(FailureKind::Forbidden, "peer_rejected", text);
    let verify =
        || proof::verify(&server.node.cluster_state(), &body, clock::now()).map_err(rejected);
    let (name, key) = verify()?;
    // A server that lags must not take the peer back in time.
    server.node.linearizable(NODES_FRESH_MAX).await?;
    check_caller(&server.node.cluster_state(), &name, (&key, &body.addresses))?;
    if let Some(report) = report {
        let received = server.peer_reports.receive(&name, report).await;
        received.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))?;
        return HandlerResponse::json(&PeerFetchResponse::default(), server.node.state().revision);
    }
    let open = |service: &ServiceName, id: &SecretId, sealed: &SealedKey| {
        crate::secrets::open(&server.credentials.kek, service, id, sealed).ok()
    };
    let (deadline, mut changed) = (Instant::now() + remote::WAIT_MAX, server.node.changed());
    loop {
        changed.borrow_and_update();
        let older = server.older_agents.list(&server.liveness).await;
        let (state, started_at) = (server.node.cluster_state(), Instant::now());
        let changes = run_blocking(|| offer::changes(&state, &name, &body, &older, &open));
        let mut response =
            changes.ok_or_else(|| rejected("it has removed this peer".to_owned()))?;
        let pause = COMPARE_PAUSE.max(started_at.elapsed() * 2);
        let next_change = async {
            sleep(pause).await;
            server.stop.run_until_cancelled(changed.changed()).await
        };
        let waits = body.waits && response == PeerFetchResponse::default();
        if !waits || !matches!(timeout_at(deadline, next_change).await, Ok(Some(Ok(())))) {
            response.now = clock::now();
            return HandlerResponse::json(&response, state.revision);
        }
    }
}

/// Refuses servers that this mesh does not follow. A copy of a peer can sign whatever the original
/// can, so only an admin can tell that the peer has really moved.
fn check_caller(
    state: &ClusterState, name: &Datacenter, (key, addresses): (&KeyHash, &[String]),
) -> Result<(), Failure> {
    let Some(peer) = state.peers().get(name) else { return Ok(()) };
    let is_at_known_address = addresses.iter().any(|one| peer.mesh.addresses.contains(one));
    let text = match &peer.health.fault {
        None if !peer.mesh.servers.contains(key) => {
            "it is a peer of other servers with this mesh's identity, so this mesh is a clone: run `mesh peer remove` here".to_owned()
        }
        Some(_) if !is_at_known_address => {
            remote::check_addresses(addresses).map_err(|error| Failure::field("addresses", error))?;
            format!(
                "it knows this mesh at other addresses; unless this is a copy, run `mesh peer move {name} --api-address {}` there",
                addresses.join(",")
            )
        }
        None | Some(_) => return Ok(()),
    };
    Err(Failure::new(FailureKind::Conflict, "peer_clone", text))
}

async fn propose(
    request: &ApiRequest, name: &Datacenter, change: PeerChange,
) -> Result<(), Failure> {
    let node = &request.server.node;
    let entry = TableChange::Peer(name.clone(), change)
        .proposed_by(Principal::Server(node.name().clone()), request.id());
    catch_up(request, node.propose_entry(entry).await?.revision()?).await;
    Ok(())
}
