//! Opens a link and supervises it until it closes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::identity;
use mesh_link::Role;
use mesh_link::tls::Session;
use mesh_net::tls::{self, Expected, SvidSource};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::lifetime::{LinkLifetime, LinkStage};
use super::metrics::{OpenReason, RetireReason};
use super::slots::{LinkPool, LinkSlot, PooledLink};
use super::{LinkKey, WorkerLinks, configure_link_socket, random_u64};
use crate::connection::peer::{PeerTransport, VerifiedPeer};
use crate::connection::tracker::AuthzCheck;
use crate::error::RequestError;

/// The idle timeout of a second link, which was opened because the first was saturated.
const LINK_EXTRA_IDLE: Duration = Duration::from_secs(30);

/// The parameters of a new link.
#[derive(Clone, Copy)]
pub(super) struct ConnectParams<'a> {
    pub(super) key: &'a LinkKey,
    pub(super) svid: &'a Arc<SvidSource>,
    pub(super) slot: &'a Arc<LinkSlot>,
    pub(super) why: OpenReason,
}

impl WorkerLinks {
    /// Opens a link and adds it to the pool. The caller must apply a timeout. Cancel safe.
    pub(super) async fn connect_link(
        self: &Arc<Self>, making: ConnectParams<'_>,
    ) -> Result<Arc<PooledLink>, RequestError> {
        let ConnectParams { key, svid, slot, why } = making;
        let failed = |why: String| {
            tracing::debug!(peer = %key.address, destination = %key.destination, why, "link failed");
            RequestError::Connect(format!("{}: {why}", key.address))
        };
        let host = &self.host;
        let place =
            host.acquire_permit().await.ok_or_else(|| failed("too many links".to_owned()))?;
        let now = mesh_net::clock::now();
        let Some((dc, service)) = key.destination.as_service() else {
            return Err(failed("the destination is not a service".to_owned()));
        };
        let sni = identity::server_name(&key.destination.trust_domain, dc, service);
        let sni = ServerName::try_from(sni).map_err(|why| failed(why.to_string()))?;
        let expected = Expected::Id(key.destination.clone());
        let trust = self.identities.trust();
        // Read this before the handshake. Otherwise a renewed certificate could be mistaken for the
        // one that was presented.
        let shown_until = svid.current().not_after;
        let config =
            tls::client_config(Some(Arc::clone(svid)), trust, expected, &[mesh_link::ALPN])
                .map_err(|why| failed(why.to_string()))?;
        let mut tcp =
            TcpStream::connect(key.address).await.map_err(|why| failed(why.to_string()))?;
        configure_link_socket(&tcp).map_err(|why| failed(why.to_string()))?;
        let shaken = mesh_link::tls::connect(&mut tcp, config, sni).await;
        let shaken = shaken.map_err(|why| failed(tls::describe(&why)))?;
        let peer = tls::peer_identity(shaken.chain.as_deref())
            .map_err(|why| failed(why.to_string()))?
            .ok_or_else(|| failed("it presented no certificate".to_owned()))?;
        let end = peer.not_after.min(shown_until);
        let life = LinkLifetime::new(Role::Client, now, end, self.limits.age, random_u64());
        let peer = VerifiedPeer::new(peer, PeerTransport::Link);
        let registered = self.connections.register(AuthzCheck::Link(Arc::clone(&peer)));
        // Check after registering, so that any later revocation closes the link.
        if self.identities.trust().is_revoked(&peer.identity) {
            return Err(failed("its certificate was revoked".to_owned()));
        }
        let (client, driver) =
            mesh_link::client(Session::new(tcp, shaken), mesh_link::Config::default());
        let kept = host.insert(slot, client, &place);
        let open = host.metrics.opened(why);
        let mind = LinkSupervisor {
            host: Arc::clone(host),
            key: key.clone(),
            slot: Arc::clone(slot),
            kept: Arc::clone(&kept),
            idle: self.limits.idle,
        };
        self.runtime.spawn(async move {
            tokio::select! {
                ended = driver => {
                    if let Err(why) = ended {
                        tracing::debug!(%why, "link ended");
                    }
                }
                () = registered.close.closed() => {}
                () = mind.supervise(&life) => {}
            }
            mind.host.retire(&mind.slot, &mind.kept, RetireReason::Peer);
            mind.host.changed.notify_one();
            drop((place, open));
        });
        Ok(kept)
    }
}

/// Supervises one link.
struct LinkSupervisor {
    host: Arc<LinkPool>,
    key: LinkKey,
    slot: Arc<LinkSlot>,
    kept: Arc<PooledLink>,
    idle: Duration,
}

impl LinkSupervisor {
    /// Retires the link when it is old or idle, and completes when it must close.
    async fn supervise(&self, life: &LinkLifetime) {
        let mut draining = false;
        loop {
            let now = mesh_net::clock::now();
            match life.stage(now) {
                LinkStage::Over => return,
                LinkStage::Draining => self.host.retire(&self.slot, &self.kept, RetireReason::Aged),
                LinkStage::Aging => self.mark_aging(),
                LinkStage::Serving => {}
            }
            let rested = if draining { None } else { Some(self.check_idle()) };
            let wait = life.until_next_check(now).min(rested.unwrap_or(Duration::MAX));
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.kept.link.draining(), if !draining => {
                    draining = true;
                    self.host.retire(&self.slot, &self.kept, RetireReason::Peer);
                    self.host.changed.notify_one();
                }
            }
        }
    }

    /// Marks the link as aging, so that a replacement is opened if more requests are expected.
    fn mark_aging(&self) {
        if !self.kept.aging.swap(true, Ordering::Relaxed) {
            self.host.changed.notify_one();
        }
    }

    /// Retires the link if it has been idle for too long. Returns the time until the next check.
    fn check_idle(&self) -> Duration {
        let extra = self.slot.is_extra(&self.kept);
        let idle = if extra { self.idle.min(LINK_EXTRA_IDLE) } else { self.idle };
        let rested = self.host.idle_time(&self.kept);
        if self.kept.link.load().streams > 0 {
            return idle;
        }
        if rested >= idle {
            self.host.retire_idle(&self.key, &self.slot, &self.kept);
            return idle;
        }
        idle - rested
    }
}
