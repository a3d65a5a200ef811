//! The network between simulated servers: carries their calls with delay and loss, out of order, and
//! not at all where it is cut.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use mesh_net::tls::{PeerIdentity, peer_identity};
use tokio::time::sleep;

use super::invariants::Ledger;
use super::*;
use crate::peers::Me;
use crate::service::Service;
use crate::wal::sim::Rng;
use crate::wire;

/// See the module.
pub(super) struct Net {
    ledger: Arc<Ledger>,
    state: Mutex<State>,
}

struct State {
    rng: Rng,
    ends: BTreeMap<u64, End>,
    /// From whom to whom nothing comes through.
    cut: BTreeSet<(u64, u64)>,
    weather: Weather,
    snapshots: Snapshots,
}

/// What became of the snapshots that came through.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Snapshots {
    /// Those that were cut short.
    pub(super) lost: usize,
    pub(super) taken: usize,
    /// Whether the next one is to be cut short.
    is_awaited: bool,
}

/// A server that can be reached.
#[derive(Clone)]
struct End {
    host: Host,
    service: Arc<Service>,
    identity: Arc<PeerIdentity>,
}

/// How messages fare where nothing is cut.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weather {
    /// Of a hundred messages, how many are lost.
    pub(super) loss: u64,
    /// The longest that one takes, in milliseconds.
    pub(super) delay: u64,
}

impl Weather {
    pub(super) const FAIR: Self = Self { loss: 0, delay: 3 };
}

impl Net {
    pub(super) fn new(seed: u64, ledger: Arc<Ledger>) -> Self {
        let (ends, cut, snapshots) = Default::default();
        let state = State { rng: Rng(seed), ends, cut, weather: Weather::FAIR, snapshots };
        Self { ledger, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn set_weather(&self, weather: Weather) {
        self.state().weather = weather;
    }

    /// Cuts the ways `ways`, or mends them.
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

    /// Mends all ways.
    pub(super) fn mend(&self) {
        self.state().cut.clear();
    }

    /// Has whoever sends the next snapshot be cut off as it arrives.
    pub(super) fn ambush_snapshot(&self) {
        self.state().snapshots.is_awaited = true;
    }

    pub(super) fn snapshots(&self) -> Snapshots {
        self.state().snapshots
    }

    /// Cuts off who sent a snapshot that arrives, if that is wanted; whether it is.
    fn cuts_short(&self, from: u64) -> bool {
        let mut state = self.state();
        let State { ends, cut, snapshots, .. } = &mut *state;
        let wanted = std::mem::take(&mut snapshots.is_awaited);
        if wanted {
            snapshots.lost += 1;
            cut.extend(ends.keys().flat_map(|other| [(from, *other), (*other, from)]));
        }
        wanted
    }

    /// A message goes from one server to the other; one that is lost never ends.
    async fn travel(&self, from: u64, to: u64) {
        let drawn = {
            let mut state = self.state();
            let Weather { loss, delay } = state.weather;
            let lost = state.rng.draw(100) < loss;
            // most are quick, so that some overtake others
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

/// A server's place in the network, for one life.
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
    /// Has `service` answer what is sent to this server.
    pub(crate) fn attach(&self, me: &Me, service: &Arc<Service>) {
        let identity = peer_identity(Some(&me.identity.current().chain)).unwrap().unwrap();
        let (host, service) = (self.host.clone(), Arc::clone(service));
        let end = End { host, service, identity: Arc::new(identity) };
        self.net.state().ends.insert(self.id, end);
    }

    /// Sends `request` to the server `to`; the answer, if it comes. Refused if nobody is there.
    pub(crate) fn carry(
        &self, to: u64, request: Request<Full<Bytes>>,
    ) -> Result<impl Future<Output = Result<(StatusCode, Bytes), String>> + Send + use<>, String>
    {
        let (net, from) = (Arc::clone(&self.net), self.id);
        let end = |id| net.state().ends.get(&id).filter(|end| !end.host.is_dead()).cloned();
        let (me, there) = (end(from).ok_or("it is starting")?, end(to).ok_or("nobody listens")?);
        Ok(async move {
            net.travel(from, to).await;
            let (head, body) = request.into_parts();
            let path = head.uri.path().to_owned();
            let is_snapshot = path == wire::SNAPSHOT;
            let sent = whole(body).await;
            net.ledger.asked(from, &path, &sent);
            let body = Full::new(sent.clone()).map_err(|never| match never {}).boxed_unsync();
            let request = Request::from_parts(head, body);
            let End { host, service, .. } = there;
            // whoever asked may give up, and the work goes on
            let ambush = is_snapshot.then(|| Arc::clone(&net));
            let answer = host.spawn(async move {
                if ambush.is_some_and(|net| net.cuts_short(from)) {
                    std::future::pending::<()>().await;
                }
                service.answer(&me.identity, request).await
            });
            let (head, body) = answer.await.map_err(|error| error.to_string())?.into_parts();
            let body = whole(body).await;
            if head.status == StatusCode::OK {
                net.ledger.answered(from, to, &path, &sent, &body);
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
