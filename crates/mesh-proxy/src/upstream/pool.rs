//! The pool of links to other agents, keyed by source identity, destination identity, agent address
//! and worker.
//!
//! A request uses an existing link, borrowing one from another worker if its own has none, and only
//! waits for a handshake as a last resort. Links are opened in advance where requests are expected,
//! and replaced before their certificates expire. A replaced link keeps its streams for as long as
//! both sides prove renewed certificates. A second link is added while the first is
//! saturated. Links are closed when they are idle or when the pool needs their slot.

mod choose;
mod connect;
mod lifetime;
mod metrics;
pub(crate) mod prewarm;
mod reachability;
mod renewal;
mod segments;
mod session;
mod single_flight;
mod slots;

use std::collections::HashSet;
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use choose::LINKS_PER_KEY_MAX;
use connect::ConnectParams;
use lifetime::{LinkLifetime, LinkStage};
use mesh_core::identity::SpiffeId;
use mesh_core::time::UnixMillis;
use mesh_link::tls::Session;
use mesh_link::{Config, Driver, Limits, LinkClient, LinkServer, Role};
use mesh_net::tls::SvidSource;
pub(crate) use metrics::LinkMetrics;
use metrics::{OpenReason, RetireReason};
pub use reachability::UnreachableAgent;
pub(crate) use renewal::{CertChain, LinkCredentials, LocalCertificate};
use rustix::net::sockopt;
pub(crate) use session::LinkSession;
use single_flight::get_or_connect;
pub(crate) use slots::LinkPool;
use slots::{LinkLookup, LinkSlot};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::connection::tracker::ConnectionTracker;
use crate::error::RequestError;
use crate::state::config_store::ConfigStore;
use crate::state::identities::Identities;
use crate::state::members::HostPath;

/// How long data of a handshake with another agent may stay unacknowledged.
pub(crate) const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

/// From this round trip on, the time in which a window grows is worth more than memory.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(2);

/// How long a client that was told to switch to another link may still open streams.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The TCP keepalive idle time for clients without an agent.
const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// The interval between those keepalive probes.
const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of those keepalive probes.
const CLIENT_KEEPALIVE_PROBES: u32 = 6;

/// The most bytes that wait in a link's socket. The rest waits in the link, which interleaves its
/// streams, so that a bulk transfer on a slow network does not delay a heartbeat.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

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
    /// The identity that the peer must present. For another mesh, it is the local ID.
    pub(crate) destination: SpiffeId,
    /// The address of the other agent.
    pub(crate) address: SocketAddr,
    /// The address to connect from, if the caller has chosen one.
    pub(crate) local: Option<IpAddr>,
}

impl LinkKey {
    /// Creates the key of a link to the `agent` of an endpoint, along the caller's `path` if it has
    /// one.
    pub(crate) fn new(
        source: SpiffeId, destination: SpiffeId, agent: SocketAddr, path: Option<HostPath>,
    ) -> Self {
        let address = path.map_or(agent, |path| SocketAddr::new(path.dialed, agent.port()));
        Self { source, destination, address, local: path.and_then(|path| path.source) }
    }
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
pub(crate) struct WorkerLinks {
    pub(crate) pool: Arc<LinkPool>,
    pub(crate) worker: usize,
    pub(crate) identities: Arc<Identities>,
    pub(crate) config: Arc<ConfigStore>,
    /// Tracks each link, so that revoking the peer's certificate closes it.
    pub(crate) connections: Arc<ConnectionTracker>,
    pub(crate) limits: LinkLimits,
    pub(crate) handshake_timeout: Duration,
    /// The worker's runtime, which drives the links that this pool opens.
    pub(crate) runtime: Handle,
    /// Cancelled at shutdown; stops background connection attempts.
    pub(crate) closing: CancellationToken,
}

impl WorkerLinks {
    /// Tells every link to finish its streams and close, including links that are opened later.
    pub(crate) fn close_gracefully(&self) {
        self.pool.stop();
        self.pool.retire_all(self.worker, RetireReason::Stopped, |_, _| true);
    }

    /// Closes idle links to addresses that are not in `wanted`.
    pub(crate) fn reconcile(&self, wanted: &HashSet<SocketAddr>) {
        self.pool.retire_all(self.worker, RetireReason::Unwanted, |key, pooled| {
            !wanted.contains(&key.address) && pooled.link.load().streams == 0
        });
        self.pool.forget(self.worker, wanted);
    }

    /// Tells the client of `link` to switch to another link, in good time before the first of the
    /// handshake's certificates expires at `end`, or when the proxy stops.
    pub(crate) async fn drain_when_due(&self, link: &LinkServer, end: UnixMillis) -> Infallible {
        let now = mesh_net::clock::now();
        let lifetime = LinkLifetime::new(Role::Server, now, end, self.limits.age, random_u64());
        let aged = async {
            while lifetime.stage(mesh_net::clock::now()) != LinkStage::Draining {
                tokio::time::sleep(lifetime.until_next_check(mesh_net::clock::now())).await;
            }
        };
        self.closing.run_until_cancelled(aged).await;
        link.close_gracefully();
        tokio::time::sleep(SWITCH_TIMEOUT).await;
        link.refuse_new_streams();
        std::future::pending().await
    }

    /// Returns an open link for `key`, authenticated with `svid`, and whether the caller had to
    /// wait for it. If there is none, opens one `within` the given time.
    pub(crate) async fn get_link(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, within: Duration,
    ) -> Result<(LinkClient, bool), RequestError> {
        let (pool, worker) = (&self.pool, &self.worker);
        let slot = pool.slot(*worker, key);
        match slot.find(pool.now()) {
            LinkLookup::Link(link) => return Ok((link, false)),
            LinkLookup::Saturated(link, reason) => {
                self.open_link_in_background(key, svid, &slot, OpenReason::Saturated(reason), None);
                return Ok((link, false));
            }
            LinkLookup::Miss => {}
        }
        // Boxed, because most requests find an open link.
        let result = Box::pin(self.borrow_or_open_link(key, svid, &slot, within)).await;
        result.map(|link| (link, true))
    }

    /// Returns the open link for `key` that a request would use, if there is one.
    pub(crate) fn find_link(&self, key: &LinkKey) -> Option<LinkClient> {
        let open = |found| match found {
            LinkLookup::Link(link) | LinkLookup::Saturated(link, _) => Some(link),
            LinkLookup::Miss => None,
        };
        open(self.pool.slot(self.worker, key).find(self.pool.now()))
            .or_else(|| open(self.pool.borrow(self.worker, key)))
    }

    /// Borrows a link from another worker, or waits for a new one.
    async fn borrow_or_open_link(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, slot: &Arc<LinkSlot>,
        within: Duration,
    ) -> Result<LinkClient, RequestError> {
        let (host, worker) = (&self.pool, &self.worker);
        let found = host.borrow(*worker, key);
        let is_saturated = matches!(found, LinkLookup::Saturated(..));
        if let LinkLookup::Link(link) | LinkLookup::Saturated(link, _) = found {
            if slot.record_borrow(host.now()) || is_saturated {
                self.open_link_in_background(key, svid, slot, OpenReason::Shared, None);
            }
            return Ok(link);
        }
        let find = || match slot.find(host.now()) {
            LinkLookup::Link(link) | LinkLookup::Saturated(link, _) => Some(link),
            LinkLookup::Miss => None,
        };
        let connect = || {
            let pool = Arc::clone(self);
            let (key, svid, slot) = (key.clone(), Arc::clone(svid), Arc::clone(slot));
            async move {
                let params = ConnectParams {
                    key: &key,
                    svid: &svid,
                    slot: &slot,
                    reason: OpenReason::Request,
                };
                pool.connect_link(params).await.map(|pooled| pooled.link.clone())
            }
        };
        let limit = self.handshake_timeout;
        let linked = get_or_connect(&slot.connecting, &self.runtime, limit, find, connect);
        timeout(within, linked).await.map_err(|_| host.suspects.timed_out(key))?
    }

    /// Opens a link in the background, unless an attempt is in progress or has just failed. The
    /// permit `permit` is held meanwhile.
    fn open_link_in_background(
        self: &Arc<Self>, key: &LinkKey, svid: &Arc<SvidSource>, slot: &Arc<LinkSlot>,
        reason: OpenReason, permit: Option<OwnedSemaphorePermit>,
    ) {
        let host = &self.pool;
        if !slot.try_start_opening(host.now()) {
            return;
        }
        let (pool, key, svid, slot) =
            (Arc::clone(self), key.clone(), Arc::clone(svid), Arc::clone(slot));
        self.runtime.spawn(async move {
            let making = async {
                let _turn = slot.connecting.lock().await;
                // A request may have opened one in the meantime.
                let wanted_links =
                    if matches!(reason, OpenReason::Saturated(_)) { LINKS_PER_KEY_MAX } else { 1 };
                if slot.fresh_links() >= wanted_links {
                    return true;
                }
                let making = ConnectParams { key: &key, svid: &svid, slot: &slot, reason };
                pool.connect_link(making).await.is_ok()
            };
            let succeeded = tokio::select! {
                succeeded = timeout(pool.handshake_timeout, making) => succeeded == Ok(true),
                () = pool.closing.cancelled() => true,
            };
            let host = &pool.pool;
            slot.finish_opening(host.now(), succeeded);
            host.changed.notify_one();
            drop(permit);
        });
    }
}

/// Starts one side of a link, with the windows that suit its path.
pub(crate) fn start_link<H>(
    session: Session<TcpStream>,
    start: impl FnOnce(Session<TcpStream>, Config) -> (H, Driver<Session<TcpStream>>),
) -> (H, Driver<Session<TcpStream>>) {
    // Without the limit, the link only delays its other streams more.
    let _unsupported = SockRef::from(session.get_ref()).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    let round_trip = mesh_sys::tcp_info::round_trip(session.get_ref()).ok().flatten();
    if round_trip.is_none_or(|time| time < LONG_ROUND_TRIP) {
        let (handle, mut driver) = start(session, Config::default());
        driver.adapt_to_round_trip();
        return (handle, driver);
    }
    let (handle, mut driver) =
        start(session, Config { limits: Limits::long_distance(), ..Config::default() });
    driver.grant_early_credit();
    (handle, driver)
}

/// Configures a socket between agents for its handshake, which is abandoned quickly if it is lost.
pub(crate) fn configure_link_socket(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    let limit = u32::try_from(UNACKNOWLEDGED_MAX.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(tcp, limit)?)
}

/// Reconfigures a socket from `configure_link_socket` for a peer that is not an agent. Such a
/// client may read as slowly as it likes, but must answer keepalive probes.
pub(crate) fn configure_client_socket(tcp: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_user_timeout(tcp, 0)?;
    sockopt::set_tcp_keepidle(tcp, CLIENT_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, CLIENT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(tcp, CLIENT_KEEPALIVE_PROBES)?;
    Ok(sockopt::set_socket_keepalive(tcp, true)?)
}

/// Returns the time until `end`, or zero if it has passed.
pub(crate) fn remaining(end: UnixMillis) -> Duration {
    Duration::from_millis(end.since(mesh_net::clock::now()))
}

/// Returns a random number for jitter. It is not suitable for secrets.
fn random_u64() -> u64 {
    RandomState::new().hash_one(())
}
