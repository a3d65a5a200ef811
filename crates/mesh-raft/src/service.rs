//! Handles requests on the Raft port.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServerName;
use mesh_net::body::read_whole;
use mesh_net::tls::PeerIdentity;
use openraft::EntryPayload;
use openraft::alias::SnapshotOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::vote::RaftLeaderId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::backup::decode_cluster_backup;
use crate::clones;
use crate::cluster::Cluster;
use crate::codec::{self, CodecError};
use crate::peers::describe;
use crate::state_machine::LevelUnknown;
use crate::types::{Payload, RaftConfig};
use crate::wire::{self, Appended, Caller, ProposeReply, ReadReply, RequestVote, SnapshotHead};

pub(crate) const SERVICE_BODY_MAX: Duration = Duration::from_secs(60);

/// Handles the RPCs that are not Raft's own, such as agent heartbeats and joining.
pub trait AppHandler: Send + Sync {
    /// Handles the RPC `name` from the authenticated server `from`.
    ///
    /// The text of an error is sent to the caller.
    fn call<'a>(
        &'a self, from: ServerName, name: &'a str, body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>>;
}

/// The request handler of the Raft port.
pub(crate) struct Service {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) app: Arc<OnceLock<Arc<dyn AppHandler>>>,
}

/// A request body from any source.
pub(crate) type Body = UnsyncBoxBody<Bytes, hyper::Error>;

type Append = wire::Append<AppendEntriesRequest<RaftConfig>>;

/// The leader's entries were written by another release.
#[derive(Debug, thiserror::Error)]
#[error(
    "the leader's entries cannot be read by this release: install the release that the leader runs, or a newer one, and start this server again; its log is unchanged"
)]
struct AppendUnreadable(#[source] CodecError);

/// The reason why a request failed: `Rejected` before it had any effect, or `Failed` possibly after.
pub(crate) enum RpcFailure {
    Rejected(StatusCode, String),
    Failed(String),
}

impl Service {
    pub(crate) async fn handle(
        &self, peer: &PeerIdentity, request: Request<Body>,
    ) -> Response<Full<Bytes>> {
        let (status, body) = match self.route(peer, request).await {
            Ok(body) => (StatusCode::OK, body),
            Err(RpcFailure::Rejected(status, reason)) => (status, reason.into()),
            Err(RpcFailure::Failed(reason)) => (StatusCode::INTERNAL_SERVER_ERROR, reason.into()),
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        response
    }

    async fn route(
        &self, peer: &PeerIdentity, request: Request<Body>,
    ) -> Result<Bytes, RpcFailure> {
        let (head, body) = request.into_parts();
        if head.method != Method::POST {
            return Err(RpcFailure::Rejected(
                StatusCode::METHOD_NOT_ALLOWED,
                "expected POST".to_owned(),
            ));
        }
        let is_raft = head.uri.path().starts_with(wire::RAFT);
        let from = self.authorize(peer, &caller(&head.headers)?, is_raft)?;
        let raft = &self.cluster.raft;
        match head.uri.path() {
            wire::APPEND => {
                write(&self.append(&read_body(body, wire::APPEND_BYTES_MAX).await?).await?)
            }
            wire::VOTE => write(&raft.vote(self.read_vote(body).await?).await.map_err(failed)?),
            wire::PRE_VOTE => {
                write(&raft.pre_vote(self.read_vote(body).await?).await.map_err(failed)?)
            }
            wire::TRANSFER => {
                let rpc = read(body, wire::META_BYTES_MAX).await?;
                write(&raft.handle_transfer_leader(rpc).await.map_err(failed)?)
            }
            wire::SNAPSHOT => self.snapshot(read_body(body, wire::SNAPSHOT_BYTES_MAX).await?).await,
            route @ (wire::PROPOSE | wire::PROPOSE_ENTRY) => {
                let body = read_body(body, wire::COMMAND_BYTES_MAX).await?;
                let (entry, timeout_ms) =
                    wire::decode_proposal(route, &body).map_err(|e| unreadable(&e))?;
                write::<ProposeReply>(&self.cluster.propose_here(entry, limit(timeout_ms)).await)
            }
            wire::READ_INDEX => {
                let wire::ReadIndex { timeout_ms } = read(body, wire::META_BYTES_MAX).await?;
                write::<ReadReply>(&self.cluster.read_index_here(limit(timeout_ms)).await)
            }
            clones::ROUTE => {
                Ok(clones::respond(&self.cluster, &read_body(body, wire::META_BYTES_MAX).await?))
            }
            wire::MEMBERS => {
                let change = read(body, wire::META_BYTES_MAX).await?;
                write(&self.cluster.change_here(change).await)
            }
            path => match path.strip_prefix(wire::CALL) {
                Some(name) => self.call(from, name, body).await,
                None => {
                    Err(RpcFailure::Rejected(StatusCode::NOT_FOUND, format!("no route {path:?}")))
                }
            },
        }
    }

    /// Decodes the leader's append. An entry that this release cannot read halts the server, which
    /// would otherwise silently fall behind.
    fn read_append(&self, message: &[u8]) -> Result<Append, RpcFailure> {
        let append: Append = codec::decode(message).map_err(|source| {
            let error = AppendUnreadable(source);
            self.cluster.published.halt(&error);
            bad_request(describe(&error))
        })?;
        for entry in &append.rpc.entries {
            if let EntryPayload::Normal(Payload(command)) = &entry.payload {
                let what = format_args!("entry {} of the leader", entry.log_id.index);
                let supported = LevelUnknown::check(self.cluster.level, command.level(), &what);
                supported.map_err(|error| {
                    self.cluster.published.halt(&error);
                    bad_request(describe(&error))
                })?;
            }
        }
        Ok(append)
    }

    /// Handles an encoded `wire::Append` from an authorized peer. Cancel safe, although the entries
    /// may still be appended.
    pub(crate) async fn append(&self, message: &[u8]) -> Result<Appended, RpcFailure> {
        let wire::Append { quorum_ms, commit_us, rpc } = self.read_append(message)?;
        let (at, leader) = (Instant::now(), *rpc.vote.leader_id().node_id());
        let committed = commit_us.and_then(|age| at.checked_sub(Duration::from_micros(age)));
        if let Some((last, committed)) = rpc.leader_commit.zip(committed) {
            self.cluster.commits.note(last.index, committed);
        }
        let response = self.cluster.raft.append_entries(rpc).await.map_err(failed)?.into();
        let followed = !matches!(response, Appended::HigherVote(_));
        if let Some(age) = quorum_ms.filter(|_| followed) {
            self.cluster.quorum.record_report(leader, at, Duration::from_millis(age));
        }
        Ok(response)
    }

    async fn read_vote(&self, body: Body) -> Result<VoteRequest<RaftConfig>, RpcFailure> {
        let request: RequestVote = read(body, wire::META_BYTES_MAX).await?;
        let metrics = self.cluster.raft.metrics();
        let own = metrics.borrow_watched().vote;
        Ok(request.into_request(own))
    }

    async fn call(&self, from: ServerName, name: &str, body: Body) -> Result<Bytes, RpcFailure> {
        let app = self.app.get().ok_or_else(|| {
            RpcFailure::Rejected(
                StatusCode::SERVICE_UNAVAILABLE,
                "the server is starting".to_owned(),
            )
        })?;
        let body = read_body(body, wire::CALL_BYTES_MAX).await?;
        let response = timeout(wire::FORWARD_MAX, app.call(from, name, body)).await;
        let response = response.map_err(|_| RpcFailure::Failed("the RPC timed out".to_owned()))?;
        response.map_err(RpcFailure::Failed)
    }

    async fn snapshot(&self, mut body: Bytes) -> Result<Bytes, RpcFailure> {
        let truncated = || bad_request("the snapshot is truncated");
        let len = usize::try_from(body.try_get_u32().map_err(|_| truncated())?)
            .map_err(|_| truncated())?;
        if len > body.len() {
            return Err(truncated());
        }
        let head = body.split_to(len);
        let SnapshotHead { vote, meta } =
            codec::decode(&head).map_err(|e| bad_request(describe(&e)))?;
        tracing::info!(bytes = body.len(), "received a snapshot");
        let decode = tokio::task::spawn_blocking(move || decode_cluster_backup(&body));
        let state = decode.await.map_err(failed)?.map_err(|e| bad_request(describe(&e)))?;
        let snapshot = SnapshotOf::<RaftConfig, _> { meta, snapshot: Arc::new(state) };
        write(&self.cluster.raft.install_full_snapshot(vote, snapshot).await.map_err(failed)?)
    }

    /// Returns the caller's name if it is a server of this cluster and the request is addressed to
    /// this server.
    ///
    /// This is checked on every request, because connections outlive membership. `is_raft` is set
    /// for Raft's own RPCs.
    pub(crate) fn authorize(
        &self, peer: &PeerIdentity, caller: &Caller, is_raft: bool,
    ) -> Result<ServerName, RpcFailure> {
        let (me, &Caller { ref cluster, to, from }) = (self.cluster.peers.me(), caller);
        let refuse = |reason: String| RpcFailure::Rejected(StatusCode::FORBIDDEN, reason);
        if me.is_cut() {
            return Err(refuse("cut off by a test".to_owned()));
        }
        if cluster != me.trust_domain.as_str() {
            return Err(refuse(format!("cluster is {}, found {cluster:?}", me.trust_domain)));
        }
        if to != me.id {
            return Err(refuse(format!("this is server {} with id {}, not {to}", me.name, me.id)));
        }
        if mesh_net::clock::now() > peer.not_after {
            return Err(refuse("certificate has expired".to_owned()));
        }
        if me.trust.is_named(&peer.id, &peer.key, &peer.serial) {
            return Err(refuse("certificate is on the deny list".to_owned()));
        }
        let name =
            peer.id.as_server().ok_or_else(|| refuse(format!("{} is not a server", peer.id)))?;
        // The certificate's issuer may have been revoked since. In that case only a recorded key is
        // accepted.
        if me.trust.is_revoked(peer) && !self.is_on_record(name, peer) {
            return Err(refuse("the issuer of the certificate is on the deny list".to_owned()));
        }
        if peer.id != SpiffeId::server(&me.trust_domain, &me.datacenter, name) {
            return Err(refuse(format!("{} belongs to another datacenter", peer.id)));
        }
        let newcomer = is_raft && self.is_newer_than_us(from);
        if !newcomer && !self.is_known(name, from) {
            return Err(refuse(format!("server {name} with id {from} is not a member")));
        }
        Ok(name.clone())
    }

    fn is_on_record(&self, name: &ServerName, peer: &PeerIdentity) -> bool {
        let state = self.cluster.published.load();
        state.servers.get(name).is_some_and(|record| record.key == peer.key)
    }

    fn is_known(&self, name: &ServerName, id: u64) -> bool {
        let state = self.cluster.published.load();
        if state.servers.get(name).is_some_and(|record| record.id == id) {
            return true;
        }
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.get_node(&id).is_some_and(|node| node.name == *name)
    }

    /// Returns whether that server joined after this server's state was last updated. It may then
    /// be the leader without this server knowing, so its requests must be accepted, though only
    /// Raft's own. A removed server has an ID that this server has seen assigned.
    fn is_newer_than_us(&self, id: u64) -> bool {
        id > self.cluster.published.load().server_id_last
    }
}

async fn read_body(body: Body, max: usize) -> Result<Bytes, RpcFailure> {
    let limit = SERVICE_BODY_MAX + wire::transfer_allowance(max);
    let collected = timeout(limit, read_whole(body, max)).await;
    let collected = collected.map_err(|_| bad_request(format!("no body within {limit:?}")))?;
    collected.map_err(|e| bad_request(e.to_string()))
}

async fn read<T: DeserializeOwned>(body: Body, max: usize) -> Result<T, RpcFailure> {
    let body = read_body(body, max).await?;
    codec::decode(&body).map_err(|error| unreadable(&error))
}

fn unreadable(error: &CodecError) -> RpcFailure {
    let reason = describe(error);
    tracing::error!(why = reason, "a member sent a message that this release cannot read");
    bad_request(reason)
}

fn write<T: Serialize>(response: &T) -> Result<Bytes, RpcFailure> {
    codec::encode(response).map(Bytes::from).map_err(failed)
}

fn caller(headers: &HeaderMap) -> Result<Caller, RpcFailure> {
    let id = |name| {
        header(headers, name)?.parse().map_err(|_| bad_request(format!("{name} is not a valid id")))
    };
    let cluster = header(headers, wire::CLUSTER)?.to_owned();
    Ok(Caller { cluster, to: id(wire::TO)?, from: id(wire::FROM)? })
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, RpcFailure> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.ok_or_else(|| bad_request(format!("no {name}")))
}

fn limit(timeout_ms: u64) -> Duration {
    Duration::from_millis(timeout_ms).min(wire::FORWARD_MAX)
}

fn bad_request(reason: impl Into<String>) -> RpcFailure {
    RpcFailure::Rejected(StatusCode::BAD_REQUEST, reason.into())
}

fn failed(error: impl std::error::Error + 'static) -> RpcFailure {
    RpcFailure::Failed(describe(&error))
}
