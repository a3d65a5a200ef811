//! Implements openraft's network traits for RPCs to the other members.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::Stream;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

use crate::backup::encode_cluster_backup;
use crate::coalesce::{Message, coalesce};
use crate::codec::{self, CodecError};
use crate::commit_times::{CommitProgress, Commits};
use crate::leader_lease::Quorum;
use crate::peers::{Peer, Peers};
use crate::replication_stream::ReplicationStream;
use crate::types::{RaftConfig, ServerNode};
use crate::wire::{self, Append, RequestVote, SnapshotHead, millis};

/// The minimum interval between snapshots to the same member.
const SNAPSHOTS_APART: Duration = Duration::from_secs(2);

/// Creates a `Network` for each peer.
pub(crate) struct NetworkFactory {
    peers: Arc<Peers>,
    quorum: Arc<Quorum>,
    commits: Arc<Commits>,
    /// The timeout of a message with entries. openraft's default of one heartbeat is less than a
    /// disk may need to sync, or a link to carry a large entry. Heartbeats use a separate client.
    append_timeout: Duration,
}

impl RaftNetworkFactory<RaftConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &ServerNode) -> Network {
        let peer = self.peers.get(target, node);
        let stream = Some(ReplicationStream::new(Arc::clone(&peer)));
        // The simulation carries requests itself and has no sockets.
        #[cfg(test)]
        let stream = stream.filter(|_| peer.me().port.is_none());
        Network { stream, ..self.network(peer, Some(self.append_timeout)) }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &ServerNode) -> Network {
        self.network(self.peers.get(target, node), None)
    }

    /// Uses a separate connection, so that bulk data never delays heartbeats.
    async fn new_snapshot_client(&mut self, target: u64, node: &ServerNode) -> Network {
        self.network(self.peers.dedicated(target, node), None)
    }
}

impl NetworkFactory {
    pub(crate) fn new(
        peers: &Arc<Peers>, quorum: &Arc<Quorum>, commits: &Arc<Commits>, append_timeout: Duration,
    ) -> Self {
        let (peers, quorum, commits) = (Arc::clone(peers), Arc::clone(quorum), Arc::clone(commits));
        Self { peers, quorum, commits, append_timeout }
    }

    fn network(&self, peer: Arc<Peer>, append_timeout: Option<Duration>) -> Network {
        let (quorum, commits) = (Arc::clone(&self.quorum), Arc::clone(&self.commits));
        Network {
            peer,
            quorum,
            commits,
            append_timeout,
            stream: None,
            commit_progress: CommitProgress::NoneSent,
            snapshot_at: None,
        }
    }
}

/// The openraft client for one peer.
pub(crate) struct Network {
    peer: Arc<Peer>,
    quorum: Arc<Quorum>,
    commits: Arc<Commits>,
    append_timeout: Option<Duration>,
    /// Only set on the client that sends entries.
    stream: Option<ReplicationStream>,
    commit_progress: CommitProgress,
    /// When the last snapshot transfer started.
    snapshot_at: Option<Instant>,
}

impl Network {
    async fn call<A: Serialize, B: DeserializeOwned>(
        &self, route: &str, message: &A, limit: Duration,
    ) -> Result<B, Unreachable<RaftConfig>> {
        let body = codec::encode(message).map_err(|e| Unreachable::new(&e))?;
        self.send(route, body.into(), limit).await
    }

    /// Dead, slow and rejecting peers are all reported to openraft as unreachable, which makes it
    /// back off.
    async fn send<B: DeserializeOwned>(
        &self, route: &str, body: Bytes, limit: Duration,
    ) -> Result<B, Unreachable<RaftConfig>> {
        let response = self.peer.call(route, body, wire::META_BYTES_MAX, limit).await;
        self.peer.absence.record(self.peer.name(), response.as_ref().err());
        let response = response.map_err(|e| Unreachable::new(&e))?;
        codec::decode(&response).map_err(|e| Unreachable::new(&e))
    }

    /// Sends a snapshot. Encoding one takes a pass over the whole state, and openraft retries five
    /// times a second on failure. This therefore connects first, and pauses between snapshots to a
    /// peer that rejects them. Cancel safe, because a partial snapshot is never installed.
    async fn send_snapshot(
        &mut self, vote: VoteOf<RaftConfig>, snapshot: SnapshotOf<RaftConfig, Arc<ClusterState>>,
        limit: Duration,
    ) -> Result<SnapshotResponse<RaftConfig>, Unreachable<RaftConfig>> {
        self.peer.ready().await.map_err(|e| Unreachable::new(&e))?;
        if let Some(last) = self.snapshot_at {
            sleep_until(last + SNAPSHOTS_APART).await;
        }
        self.snapshot_at = Some(Instant::now());
        let encode = tokio::task::spawn_blocking(move || encode_snapshot(vote, &snapshot));
        let body = encode.await.map_err(|e| Unreachable::new(&e))?;
        let body = body.map_err(Unreachable::<RaftConfig>::from_string)?;
        tracing::info!(peer = self.peer.id(), bytes = body.len(), "sending a snapshot");
        let limit = limit + wire::transfer_allowance(body.len());
        self.send(wire::SNAPSHOT, body, limit).await
    }
}

impl Message for AppendEntriesRequest<RaftConfig> {
    fn is_bare(&self) -> bool {
        self.entries.is_empty()
    }

    fn awaits_commit(&self) -> bool {
        self.entries.last().is_some_and(|last| Some(last.log_id) > self.leader_commit)
    }

    fn clear_commit(&mut self) {
        self.leader_commit = None;
    }
}

/// Large enough for most entries.
const ENTRY_SIZE: usize = 640;

fn encode_append(
    append: &Append<&AppendEntriesRequest<RaftConfig>>,
) -> Result<Vec<u8>, CodecError> {
    let mut body = Vec::with_capacity((append.rpc.entries.len() + 1) * ENTRY_SIZE);
    mesh_net::msgpack::to_buffer(&mut body, append)?;
    Ok(body)
}

/// The stream of a follower's responses, one per message.
type Responses<'s> = BoxStream<'s, Result<AppendResult<RaftConfig>, RPCError<RaftConfig>>>;

impl RaftNetworkV2<RaftConfig> for Network {
    type SnapshotData = Arc<ClusterState>;

    async fn append_entries(
        &mut self, rpc: AppendEntriesRequest<RaftConfig>, option: RPCOption,
    ) -> Result<AppendResult<RaftConfig>, RPCError<RaftConfig>> {
        let limit = self.append_timeout.unwrap_or(option.hard_ttl());
        let quorum_ms = self.quorum.age().map(millis);
        let committed = self.commit_progress.next(rpc.leader_commit.map(|last| last.index));
        let committed = committed.and_then(|index| self.commits.at(index));
        let commit_us = committed.and_then(|at| at.elapsed().as_micros().try_into().ok());
        let body = encode_append(&Append { quorum_ms, commit_us, rpc: &rpc })
            .map_err(|e| Unreachable::new(&e))?;
        let deadline = Instant::now() + limit;
        let response = if let Some(stream) = &mut self.stream
            && let Some(response) =
                stream.append(&body, deadline).await.map_err(|e| Unreachable::new(&e))?
        {
            response
        } else {
            let remaining = deadline.saturating_duration_since(Instant::now());
            self.send(wire::APPEND, body.into(), remaining).await?
        };
        let result = response.into_result(rpc.prev_log_id, rpc.last_log_id());
        Ok(result.ok_or_else(|| Unreachable::from_string("conflict at the start of the log"))?)
    }

    fn stream_append<'s, S>(
        &'s mut self, input: S, option: RPCOption,
    ) -> BoxFuture<'s, Result<Responses<'s>, RPCError<RaftConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<RaftConfig>> + Send + Unpin + 'static,
    {
        let input = Box::pin(coalesce(input));
        stream_append_sequential(self, input, option)
    }

    async fn vote(
        &mut self, rpc: VoteRequest<RaftConfig>, option: RPCOption,
    ) -> Result<VoteResponse<RaftConfig>, RPCError<RaftConfig>> {
        Ok(self.call(wire::VOTE, &RequestVote::from(rpc), option.hard_ttl()).await?)
    }

    async fn pre_vote(
        &mut self, rpc: VoteRequest<RaftConfig>, option: RPCOption,
    ) -> Result<VoteResponse<RaftConfig>, RPCError<RaftConfig>> {
        Ok(self.call(wire::PRE_VOTE, &RequestVote::from(rpc), option.hard_ttl()).await?)
    }

    async fn full_snapshot(
        &mut self, vote: VoteOf<RaftConfig>, snapshot: SnapshotOf<RaftConfig, Self::SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static, option: RPCOption,
    ) -> Result<SnapshotResponse<RaftConfig>, StreamingError<RaftConfig>> {
        // Both branches are cancel safe.
        tokio::select! {
            response = self.send_snapshot(vote, snapshot, option.hard_ttl()) => Ok(response?),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self, request: TransferLeaderRequest<RaftConfig>, option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftConfig>, RPCError<RaftConfig>> {
        Ok(self.call(wire::TRANSFER, &request, option.hard_ttl()).await?)
    }
}

fn encode_snapshot(
    vote: VoteOf<RaftConfig>, snapshot: &SnapshotOf<RaftConfig, Arc<ClusterState>>,
) -> Result<Bytes, String> {
    let head = codec::encode(&SnapshotHead { vote, meta: snapshot.meta.clone() });
    let head = head.map_err(|e| e.to_string())?;
    let len = u32::try_from(head.len()).map_err(|e| e.to_string())?;
    let state = encode_cluster_backup(&snapshot.snapshot, UnixMillis::default());
    let state = state.map_err(|e| e.to_string())?;
    let mut body = BytesMut::with_capacity(4 + head.len() + state.len());
    body.put_u32(len);
    body.put_slice(&head);
    body.put_slice(&state);
    Ok(body.freeze())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::future::pending;
    use std::net::SocketAddr;
    use std::sync::mpsc;

    use mesh_net::testing::TestCa;
    use openraft::alias::LeaderIdOf;
    use openraft::raft::AppendError;
    use openraft::vote::{RaftLeaderId, RaftVote};
    use tokio::io::copy_bidirectional;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::task::AbortOnDropHandle;

    use super::*;
    use crate::Options;
    use crate::peers::LocalPeer;
    use crate::tests::TestCluster;
    use crate::tests::replication_streams::stale_append;
    use crate::types::{SnapshotMeta, Vote};

    /// Returns the network factory of server `s1`.
    fn factory() -> NetworkFactory {
        let ca = TestCa::new("abc.mesh.internal");
        let me = LocalPeer {
            id: 1,
            name: "s1".parse().unwrap(),
            trust_domain: ca.trust_domain.clone(),
            datacenter: ca.datacenter.clone(),
            identity: ca.source(&ca.server_id("s1")),
            trust: ca.trust(),
            partitioned: Arc::default(),
            port: None,
        };
        let second = Duration::from_secs(1);
        NetworkFactory {
            peers: Peers::new(me),
            quorum: Arc::new(Quorum::new(second)),
            commits: Arc::default(),
            append_timeout: second,
        }
    }

    /// Returns a server with an address on which nothing listens.
    fn down() -> ServerNode {
        let (raft_address, api_address) = ("127.0.0.1:1".to_owned(), String::new());
        ServerNode { name: "s2".parse().unwrap(), raft_address, api_address }
    }

    /// Returns whether a message to the only server of `world`, at `address`, uses a replication
    /// stream.
    async fn uses_replication_stream(world: &TestCluster, address: SocketAddr) -> bool {
        let mut factory = factory();
        let identity = world.ca.source(&world.ca.server_id("s1"));
        let me = LocalPeer { identity, trust: world.ca.trust(), ..factory.peers.me().clone() };
        (factory.peers, factory.append_timeout) = (Peers::new(me), Duration::from_secs(20));
        let (name, raft_address) = ("s1".parse().unwrap(), address.to_string());
        let mut network = factory.new_client(1, &ServerNode { name, raft_address, ..down() }).await;
        let response = network.append_entries(stale_append(), RPCOption::new(Duration::ZERO)).await;
        assert!(matches!(response, Ok(Err(AppendError::HigherVote(_)))), "{response:?}");
        network.stream.is_some_and(|stream| stream.is_open())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn entries_fall_back_to_http2_when_connect_fails() {
        let world = TestCluster::new(Options::default()).await;
        let address = world.machines[&1].address;
        assert!(uses_replication_stream(&world, address).await);
        let once = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let front = once.local_addr().unwrap();
        let _relay = AbortOnDropHandle::new(tokio::spawn(async move {
            let (mut near, _) = once.accept().await?;
            drop(once);
            copy_bidirectional(&mut near, &mut TcpStream::connect(address).await?).await
        }));
        assert!(!uses_replication_stream(&world, front).await);
        world.end().await;
    }

    /// The only thread that could encode a snapshot is kept busy.
    #[test]
    fn no_snapshot_is_encoded_for_unreachable_member() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (deadline, ended) = mpsc::channel::<()>();
            let thread = tokio::task::spawn_blocking(move || ended.recv());
            let mut network = factory().new_snapshot_client(2, &down()).await;
            let vote = Vote::from_leader_id(LeaderIdOf::<RaftConfig>::new(1, 1), true);
            let (meta, state) = (SnapshotMeta::default(), Arc::<ClusterState>::default());
            let snapshot = SnapshotOf::<RaftConfig, _> { meta, snapshot: state };
            let option = RPCOption::new(Duration::from_secs(1));
            let sent = network.full_snapshot(vote, snapshot, pending(), option);
            let sent = tokio::time::timeout(Duration::from_secs(30), sent).await.unwrap();
            assert!(matches!(sent, Err(StreamingError::Unreachable(_))), "{sent:?}");
            drop(deadline);
            assert!(thread.await.unwrap().is_err());
        });
    }
}
