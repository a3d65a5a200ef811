//! Links to other agents: by source identity, destination identity, agent and worker.
//!
//! A call takes a link that is there, of another worker if its own has none, and only else waits
//! for a handshake ([`wait`]). Links are made ahead where calls are to be expected ([`warm`]), replaced
//! before their certificates end ([`life`]), doubled while one is crowded ([`choose`]), and closed
//! when nobody uses them or others need their place ([`slots`]).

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

/// How long what was sent to another agent may stay unacknowledged.
pub(crate) const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

/// After how long a silence a client that is no agent is asked whether it is still there, ...
const CLIENT_SILENCE: Duration = Duration::from_secs(60);

/// ... how often again, ...
const CLIENT_ASKED_EVERY: Duration = Duration::from_secs(10);

/// ... and how often at all.
const CLIENT_ASKED: u32 = 6;

/// Links kept at most, by all workers together; beyond it idle ones are closed.
const LINKS_MAX: usize = 4_096;

/// A link takes new calls for no longer.
const LINK_AGE_MAX: Duration = Duration::from_secs(6 * 3600);

/// A link that nobody used for this long is closed.
const LINK_IDLE: Duration = Duration::from_secs(600);

/// A connection speaks for exactly one source and one destination.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkKey {
    /// Whose certificate is shown.
    pub(crate) source: SpiffeId,
    /// Who must answer.
    pub(crate) destination: SpiffeId,
    /// The other agent.
    pub(crate) address: SocketAddr,
}

/// What bounds the links of a host.
#[derive(Clone, Copy, Debug)]
pub struct LinkLimits {
    /// Open at most, by all workers together; beyond it idle ones are closed.
    pub max: usize,
    /// A link takes new calls for no longer.
    pub age: Duration,
    /// One that nobody used for this long is closed.
    pub idle: Duration,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self { max: LINKS_MAX, age: LINK_AGE_MAX, idle: LINK_IDLE }
    }
}

/// The links of one worker.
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
    /// Tells every link to finish what it has and close, those too that are made later.
    pub(crate) fn close_gracefully(&self) {
        self.host.stop();
        self.host.retire_all(self.here, Retired::Stopped, |_, _| true);
    }

    /// Closes idle links to where none of `wanted` is any more.
    pub(crate) fn reconcile(&self, wanted: &HashSet<SocketAddr>) {
        self.host.retire_all(self.here, Retired::Unwanted, |key, kept| {
            !wanted.contains(&key.address) && kept.link.load().streams == 0
        });
        self.host.forget(self.here, wanted);
    }

    /// The callee's side of a link whose certificates last for `left`: tells the client to take
    /// another one in time, and resolves when the link must end.
    pub(crate) async fn outlive(&self, link: &LinkServer, left: Duration) {
        let now = mesh_net::clock::now();
        let end = now.plus(u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
        let life = Life::of(Role::Server, now, end, pool.limits.age, jitter());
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

    /// An open link for `key`, shown by `svid`, and whether it was waited for: it is made now if there is
    /// none, `within` this time.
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
        // boxed, for most calls find one
        let made = Box::pin(self.link_made(key, svid, &slot, within)).await;
        made.map(|link| (link, true))
    }

    /// Borrows a link of another worker, or waits for one that is made.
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

    /// Makes a link that no call waits for, unless one is under way or has just failed. `place` is
    /// held meanwhile.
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
                // a call may have made it meanwhile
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

/// Sets up a socket between agents. One that the network has lost is given up soon: its kernel
/// would try ever more rarely, and calls on it wait long after the network is back.
pub(crate) fn prepare(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    let limit = u32::try_from(UNACKNOWLEDGED_MAX.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(tcp, limit)?)
}

/// Sets up a socket that [`prepare`] did for who turned out to be no agent: it may take as little as
/// it likes for as long as it likes, but not be gone.
pub(crate) fn be_patient(tcp: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_user_timeout(tcp, 0)?;
    sockopt::set_tcp_keepidle(tcp, CLIENT_SILENCE)?;
    sockopt::set_tcp_keepintvl(tcp, CLIENT_ASKED_EVERY)?;
    sockopt::set_tcp_keepcnt(tcp, CLIENT_ASKED)?;
    Ok(sockopt::set_socket_keepalive(tcp, true)?)
}

/// How long until `end`; nothing if it has passed.
pub(crate) fn remaining(end: UnixMillis) -> Duration {
    Duration::from_millis(end.since(mesh_net::clock::now()))
}

/// Returns a random number for jitter. It is not suitable for secrets.
fn jitter() -> u64 {
    RandomState::new().hash_one(())
}
