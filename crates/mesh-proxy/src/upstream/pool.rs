//! The pool of links to other agents, keyed by source identity, destination identity, agent address
//! and worker.
//!
//! A request uses an existing link, borrowing one from another worker if its own has none, and only
//! waits for a handshake as a last resort. Links are opened in advance where requests are expected,
//! and replaced before their certificates expire. A second link is added while the first is
//! saturated. Links are closed when they are idle or when the pool needs their slot.

mod choose;
mod connect;
mod lifetime;
mod metrics;
pub(crate) mod prewarm;
mod single_flight;
mod slots;

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use choose::LINKS_PER_KEY_MAX;
use connect::Making;
use lifetime::{Life, Stage};
use mesh_core::identity::SpiffeId;
use mesh_core::time::UnixMillis;
use mesh_link::{LinkClient, LinkServer, Role};
use mesh_net::tls::SvidSource;
pub(crate) use metrics::LinkMetrics;
use metrics::{Made, Retired};
use rustix::net::sockopt;
use single_flight::found_or_made;
pub(crate) use slots::Host;
use slots::{Found, Slot};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::connection::tracker::Connections;
use crate::error::Refusal;
use crate::state::identities::Identities;

/// How long data sent to another agent may stay unacknowledged.
pub(crate) const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

/// The TCP keepalive idle time for clients without an agent.
const CLIENT_SILENCE: Duration = Duration::from_secs(60);

/// The interval between those keepalive probes.
const CLIENT_ASKED_EVERY: Duration = Duration::from_secs(10);

/// The number of those keepalive probes.
const CLIENT_ASKED: u32 = 6;

/// Maximum number of pooled links across all workers. Beyond it, idle ones are closed.
const LINKS_MAX: usize = 4_096;

/// The age after which a link accepts no new requests.
const LINK_AGE_MAX: Duration = Duration::from_secs(6 * 3600);

/// The idle timeout of a link.
const LINK_IDLE: Duration = Duration::from_secs(600);

/// The pool key. A link serves exactly one source identity and one destination identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkKey {
    /// The identity whose certificate this side presents.
    pub(crate) source: SpiffeId,
    /// The identity that the peer must present.
    pub(crate) destination: SpiffeId,
    /// The address of the other agent.
    pub(crate) address: SocketAddr,
}

/// The limits on a host's links.
#[derive(Clone, Copy, Debug)]
pub struct LinkLimits {
    /// The maximum number of open links across all workers. Beyond it, idle links are closed.
    pub max: usize,
    /// The maximum age at which a link accepts new requests.
    pub age: Duration,
    /// A link that is unused for this long is closed.
    pub idle: Duration,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self { max: LINKS_MAX, age: LINK_AGE_MAX, idle: LINK_IDLE }
    }
}

/// One worker's handle to the link pool.
#[derive(Debug)]
pub(crate) struct Links {
    pub(crate) host: Arc<Host>,
    pub(crate) here: usize,
    pub(crate) identities: Arc<Identities>,
    /// Tracks each link, so that revoking the peer's certificate closes it.
    pub(crate) connections: Arc<Connections>,
    pub(crate) limits: LinkLimits,
    pub(crate) handshake_timeout: Duration,
    /// The worker's runtime, which drives the links that this pool opens.
    pub(crate) runtime: Handle,
    /// Cancelled at shutdown; stops background connection attempts.
    pub(crate) closing: CancellationToken,
}

impl Links {
    /// Tells every link to finish its streams and close, including links that are opened later.
    pub(crate) fn close_gracefully(&self) {
        self.host.stop();
        self.host.retire_all(self.here, Retired::Stopped, |_, _| true);
    }

    /// Closes idle links to addresses that are not in `wanted`.
    pub(crate) fn reconcile(&self, wanted: &HashSet<SocketAddr>) {
        self.host.retire_all(self.here, Retired::Unwanted, |key, kept| {
            !wanted.contains(&key.address) && kept.link.load().streams == 0
        });
        self.host.forget(self.here, wanted);
    }

    /// Manages the server side of a link whose certificates expire in `left`. Tells the client in
    /// good time to switch to another link, and completes when this one must close.
    pub(crate) async fn outlive(&self, link: &LinkServer, left: Duration) {
        let now = mesh_net::clock::now();
        let end = now.plus(u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
        let life = Life::of(Role::Server, now, end, self.limits.age, jitter());
        loop {
            let now = mesh_net::clock::now();
            match life.stage(now) {
                Stage::Over => return,
                Stage::Draining => link.close_gracefully(),
                Stage::Serving | Stage::Aging => {}
            }
            tokio::time::sleep(life.until_look(now)).await;
        }
    }

    /// Returns an open link for `key`, authenticated with `svid`, and whether the caller had to
    /// wait for it. If there is none, opens one `within` the given time.
    pub(crate) async fn link(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, within: Duration,
    ) -> Result<(LinkClient, bool), Refusal> {
        let (host, here) = (&self.host, &self.here);
        let slot = host.slot(*here, key);
        match slot.find(host.now()) {
            Found::Link(link) => return Ok((link, false)),
            Found::Crowded(link, why) => {
                self.make_aside(key, svid, &slot, Made::Beside(why), None);
                return Ok((link, false));
            }
            Found::Nothing => {}
        }
        // Boxed, because most requests find an open link.
        let made = Box::pin(self.link_made(key, svid, &slot, within)).await;
        made.map(|link| (link, true))
    }

    /// Borrows a link from another worker, or waits for a new one.
    async fn link_made(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, slot: &Arc<Slot>, within: Duration,
    ) -> Result<LinkClient, Refusal> {
        let (host, here) = (&self.host, &self.here);
        let found = host.borrow(*here, key);
        let is_crowded = matches!(found, Found::Crowded(..));
        if let Found::Link(link) | Found::Crowded(link, _) = found {
            if slot.borrowed(host.now()) || is_crowded {
                self.make_aside(key, svid, slot, Made::Shared, None);
            }
            return Ok(link);
        }
        let find = || match slot.find(host.now()) {
            Found::Link(link) | Found::Crowded(link, _) => Some(link),
            Found::Nothing => None,
        };
        let make = || {
            let pool = Arc::clone(self);
            let (key, svid, slot) = (key.clone(), Arc::clone(svid), Arc::clone(slot));
            async move {
                let making = Making { key: &key, svid: &svid, slot: &slot, why: Made::Call };
                pool.make(making).await.map(|kept| kept.link.clone())
            }
        };
        let limit = self.handshake_timeout;
        let linked = found_or_made(&slot.connecting, &self.runtime, limit, find, make);
        let timed_out = |_| Refusal::Connect(format!("{} (too slow)", key.address));
        timeout(within, linked).await.map_err(timed_out)?
    }

    /// Opens a link in the background, unless an attempt is in progress or has just failed. The
    /// permit `place` is held meanwhile.
    fn make_aside(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, slot: &Arc<Slot>, why: Made,
        place: Option<OwnedSemaphorePermit>,
    ) {
        let host = &self.host;
        if !slot.opening(host.now()) {
            return;
        }
        let (pool, key, svid, slot) =
            (Arc::clone(self), key.clone(), Arc::clone(svid), Arc::clone(slot));
        self.runtime.spawn(async move {
            let making = async {
                let _turn = slot.connecting.lock().await;
                // A request may have opened one in the meantime.
                let enough = if matches!(why, Made::Beside(_)) { LINKS_PER_KEY_MAX } else { 1 };
                if slot.lasting() >= enough {
                    return true;
                }
                let making = Making { key: &key, svid: &svid, slot: &slot, why };
                pool.make(making).await.is_ok()
            };
            let made = tokio::select! {
                made = timeout(pool.handshake_timeout, making) => made == Ok(true),
                () = pool.closing.cancelled() => true,
            };
            let host = &pool.host;
            slot.opened(host.now(), made);
            host.changed.notify_one();
            drop(place);
        });
    }
}

/// Configures a socket between agents so that a lost connection is abandoned quickly. Otherwise the
/// kernel would retransmit at ever longer intervals, and requests would keep waiting long after the
/// network has recovered.
pub(crate) fn prepare(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    let limit = u32::try_from(UNACKNOWLEDGED_MAX.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(tcp, limit)?)
}

/// Reconfigures a socket from `configure_link_socket` for a peer that is not an agent. Such a
/// client may read as slowly as it likes, but must answer keepalive probes.
pub(crate) fn be_patient(tcp: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_user_timeout(tcp, 0)?;
    sockopt::set_tcp_keepidle(tcp, CLIENT_SILENCE)?;
    sockopt::set_tcp_keepintvl(tcp, CLIENT_ASKED_EVERY)?;
    sockopt::set_tcp_keepcnt(tcp, CLIENT_ASKED)?;
    Ok(sockopt::set_socket_keepalive(tcp, true)?)
}

/// Returns the time until `end`, or zero if it has passed.
pub(crate) fn remaining(end: UnixMillis) -> Duration {
    Duration::from_millis(end.since(mesh_net::clock::now()))
}

/// Returns a random number for jitter. It is not suitable for secrets.
fn jitter() -> u64 {
    RandomState::new().hash_one(())
}
