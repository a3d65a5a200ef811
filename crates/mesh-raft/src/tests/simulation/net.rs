//! The network between simulated servers. It delays, loses and reorders their RPCs, and drops all
//! of them on cut links.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use mesh_net::tls::{PeerIdentity, peer_identity};
use tokio::time::sleep;

use super::invariants::Ledger;
use super::*;
use crate::peers::LocalPeer;
use crate::service::Service;
use crate::wal::sim::Rng;
use crate::wire;

/// The simulated network.
pub(super) struct Net {
    ledger: Arc<Ledger>,
    state: Mutex<NetState>,
}

struct NetState {
    rng: Rng,
    ends: BTreeMap<u64, NetEndpoint>,
    /// The directed links, as (from, to), that drop all messages.
    cut: BTreeSet<(u64, u64)>,
    weather: LinkQuality,
    snapshots: Snapshots,
}

/// The outcomes of the snapshots that arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Snapshots {
    /// The number of snapshots that were interrupted.
    pub(super) lost: usize,
    pub(super) taken: usize,
    /// Whether to interrupt the next snapshot.
    is_awaited: bool,
}

/// A reachable server.
#[derive(Clone)]
struct NetEndpoint {
    host: Host,
    service: Arc<Service>,
    identity: Arc<PeerIdentity>,
}

/// The loss and delay on links that are not cut.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkQuality {
    /// The percentage of messages that are lost.
    pub(super) loss: u64,
    /// The maximum delay in milliseconds.
    pub(super) delay: u64,
}

impl LinkQuality {
    pub(super) const FAIR: Self = Self { loss: 0, delay: 3 };
}

impl Net {
    pub(super) fn new(seed: u64, ledger: Arc<Ledger>) -> Self {
        let (ends, cut, snapshots) = Default::default();
        let state = NetState { rng: Rng(seed), ends, cut, weather: LinkQuality::FAIR, snapshots };
        Self { ledger, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, NetState> {
        self.state.lock().unwrap()
    }

    pub(super) fn set_link_quality(&self, weather: LinkQuality) {
        self.state().weather = weather;
    }

    /// Cuts or restores the links in `ways`.
    pub(super) fn cut(&self, ways: &[(u64, u64)], cut: bool) {
        let mut state = self.state();
        for way in ways {
            if cut {
                state.cut.insert(*way);
            } else {
                state.cut.remove(way);
            }
        }
    }

    /// Restores all links.
    pub(super) fn heal(&self) {
        self.state().cut.clear();
    }

    /// Partitions the sender of the next snapshot at the moment when it arrives.
    pub(super) fn interrupt_next_snapshot(&self) {
        self.state().snapshots.is_awaited = true;
    }

    pub(super) fn snapshots(&self) -> Snapshots {
        self.state().snapshots
    }

    /// Partitions the sender of an arriving snapshot if that was requested, and returns whether it
    /// did.
    fn maybe_interrupt(&self, from: u64) -> bool {
        let mut state = self.state();
        let NetState { ends, cut, snapshots, .. } = &mut *state;
        let wanted = std::mem::take(&mut snapshots.is_awaited);
        if wanted {
            snapshots.lost += 1;
            cut.extend(ends.keys().flat_map(|other| [(from, *other), (*other, from)]));
        }
        wanted
    }

    /// Delivers a message from one server to another. Never completes if the message is lost.
    async fn travel(&self, from: u64, to: u64) {
        let drawn = {
            let mut state = self.state();
            let LinkQuality { loss, delay } = state.weather;
            let lost = state.rng.draw(100) < loss;
            // Most messages are fast, so that some overtake others.
            let most = if state.rng.draw(4) == 0 { delay } else { delay.div_ceil(4) };
            let delay = Duration::from_millis(state.rng.draw(most + 1));
            (!lost).then_some(delay)
        };
        if let Some(delay) = drawn {
            sleep(delay).await;
        }
        if drawn.is_none() || self.state().cut.contains(&(from, to)) {
            std::future::pending::<()>().await;
        }
    }
}

/// A server's attachment to the network, for the lifetime of one process.
#[derive(Clone)]
pub(crate) struct Port {
    pub(super) net: Arc<Net>,
    pub(super) id: u64,
    pub(super) host: Host,
}

impl std::fmt::Debug for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Port").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Port {
    /// Routes messages for this server to `service`.
    pub(crate) fn attach(&self, me: &LocalPeer, service: &Arc<Service>) {
        let identity = peer_identity(Some(&me.identity.current().chain)).unwrap().unwrap();
        let (host, service) = (self.host.clone(), Arc::clone(service));
        let end = NetEndpoint { host, service, identity: Arc::new(identity) };
        self.net.state().ends.insert(self.id, end);
    }

    /// Sends `request` to the server `to` and returns a future for the response. Fails immediately
    /// if that server is down.
    pub(crate) fn carry(
        &self, to: u64, request: Request<Full<Bytes>>,
    ) -> Result<impl Future<Output = Result<(StatusCode, Bytes), String>> + Send + use<>, String>
    {
        let (net, from) = (Arc::clone(&self.net), self.id);
        let end = |id| net.state().ends.get(&id).filter(|end| !end.host.is_dead()).cloned();
        let (me, there) =
            (end(from).ok_or("it is starting")?, end(to).ok_or("nothing is listening")?);
        Ok(async move {
            net.travel(from, to).await;
            let (head, body) = request.into_parts();
            let path = head.uri.path().to_owned();
            let is_snapshot = path == wire::SNAPSHOT;
            let sent = whole(body).await;
            net.ledger.record_request(from, &path, &sent);
            let body = Full::new(sent.clone()).map_err(|never| match never {}).boxed_unsync();
            let request = Request::from_parts(head, body);
            let NetEndpoint { host, service, .. } = there;
            // The work continues even if the caller gives up.
            let ambush = is_snapshot.then(|| Arc::clone(&net));
            let answer = host.spawn(async move {
                if ambush.is_some_and(|net| net.maybe_interrupt(from)) {
                    std::future::pending::<()>().await;
                }
                service.handle(&me.identity, request).await
            });
            let (head, body) = answer.await.map_err(|error| error.to_string())?.into_parts();
            let body = whole(body).await;
            if head.status == StatusCode::OK {
                net.ledger.record_response(from, to, &path, &sent, &body);
                net.state().snapshots.taken += usize::from(is_snapshot);
            }
            net.travel(to, from).await;
            Ok((head.status, body))
        })
    }
}

async fn whole(body: Full<Bytes>) -> Bytes {
    body.collect().await.map_or_else(|never| match never {}, |body| body.to_bytes())
}
