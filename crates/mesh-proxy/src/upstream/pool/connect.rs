//! Opens a link and supervises it until it closes.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::identity;
use mesh_link::Role;
use mesh_link::tls::{HandshakeOutput, Session};
use mesh_net::tls::{self, Expected, SvidSource};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::lifetime::{LinkLifetime, LinkStage};
use super::metrics::{OpenReason, RetireReason};
use super::reachability::ConnectStage;
use super::segments::SegmentSampler;
use super::slots::{LinkPool, LinkSlot, PooledLink};
use super::{
    LinkCredentials, LinkKey, LinkSession, LocalCertificate, WorkerLinks, configure_link_socket,
    random_u64,
};
use crate::connection::cut::Cut;
use crate::connection::peer::{PeerTransport, VerifiedPeer, short_name};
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
    pub(super) reason: OpenReason,
}

impl WorkerLinks {
    /// Opens a link and adds it to the pool. The caller must apply a timeout. Cancel safe.
    pub(super) async fn connect_link(
        self: &Arc<Self>, params: ConnectParams<'_>,
    ) -> Result<Arc<PooledLink>, RequestError> {
        let ConnectParams { key, svid, slot, reason } = params;
        let (pool, failed) = (&self.pool, |cause: String| link_failed(key, &cause));
        let permit = pool.acquire_permit(&key.source).await;
        let permit = permit.ok_or_else(|| failed("too many links".to_owned()))?;
        let (now, snapshot) = (mesh_net::clock::now(), self.config.load());
        let expected = match snapshot.host.owns(&key.destination) {
            true => Some(key.destination.clone()),
            false => self.identities.trust().certified_id(&key.destination),
        };
        let expected = expected.ok_or_else(|| failed("its mesh is not a peer".to_owned()))?;
        let Some((dc, service)) = expected.as_service() else {
            return Err(failed("the destination is not a service".to_owned()));
        };
        let dst = snapshot.service_at(&key.destination).unwrap_or(service).clone();
        let host = snapshot.host.clone();
        let sampler = SegmentSampler::new(&pool.segments, &snapshot, key);
        drop(snapshot);
        let sni = identity::server_name(&expected.trust_domain, dc, service);
        let local = LocalCertificate::of(svid);
        let (tcp, handshake) = self.shake_hands(params, sni, Expected::Id(expected)).await?;
        let peer = tls::peer_identity(handshake.chain.as_deref())
            .map_err(|error| failed(error.to_string()))?
            .ok_or_else(|| failed("it presented no certificate".to_owned()))?;
        let end = peer.not_after.min(local.not_after);
        let lifetime = LinkLifetime::new(Role::Client, now, end, self.limits.age, random_u64());
        let trust = self.identities.trust();
        let peer = VerifiedPeer::remote(peer, (&host, &trust), PeerTransport::Link, None);
        let peer = peer.ok_or_else(|| failed("its mesh is not a peer".to_owned()))?;
        let registered = self.connections.register(AuthzCheck::Link(Arc::clone(&peer)));
        // Check after registering, so that any later revocation closes the link.
        if peer.is_revoked(&trust) {
            return Err(failed("its certificate was revoked".to_owned()));
        }
        let credentials = LinkCredentials {
            role: Role::Client,
            binding: handshake.binding(),
            peer,
            chain: handshake.chain.clone().unwrap_or_default(),
            local,
        };
        let (client, driver) = super::start_link(Session::new(tcp, handshake), mesh_link::client);
        let pooled = pool.insert(slot, client, &permit);
        let open = pool.metrics.opened(reason);
        let supervisor = LinkSupervisor {
            pool: Arc::clone(pool),
            key: key.clone(),
            slot: Arc::clone(slot),
            pooled: Arc::clone(&pooled),
            idle_timeout: self.limits.idle,
        };
        let src = short_name(&key.source);
        let (session, links) =
            (Box::new(LinkSession { driver, credentials, src, dst, sampler }), Arc::clone(self));
        self.runtime.spawn(async move {
            let supervising = supervisor.supervise(&lifetime);
            let cut = links.run_session(session, &registered.close, supervising).await;
            supervisor.retire_closed(cut);
            drop((permit, open));
        });
        Ok(pooled)
    }

    /// Connects to the other agent, and runs the TLS handshake for the server name `sni`.
    async fn shake_hands(
        &self, ConnectParams { key, svid, .. }: ConnectParams<'_>, sni: String, expected: Expected,
    ) -> Result<(TcpStream, HandshakeOutput), RequestError> {
        let (suspects, trust) = (&self.pool.suspects, self.identities.trust());
        let sni = ServerName::try_from(sni).map_err(|error| link_failed(key, &error))?;
        let config =
            tls::client_config(Some(Arc::clone(svid)), trust, expected, &[mesh_link::ALPN])
                .map_err(|error| link_failed(key, &error))?;
        suspects.insert(key, ConnectStage::Tcp);
        let mut tcp = connect_socket(key).await.map_err(|error| link_failed(key, &error))?;
        configure_link_socket(&tcp).map_err(|error| link_failed(key, &error))?;
        suspects.insert(key, ConnectStage::Handshake);
        let handshake = mesh_link::tls::connect(&mut tcp, config, sni).await;
        let handshake = handshake.map_err(|error| match error.kind() {
            std::io::ErrorKind::TimedOut => suspects.timed_out(key),
            _ => link_failed(key, &tls::describe(&error)),
        })?;
        suspects.remove(key);
        Ok((tcp, handshake))
    }
}

fn link_failed(key: &LinkKey, cause: &dyn Display) -> RequestError {
    let (peer, why) = (key.address, cause.to_string());
    tracing::debug!(%peer, destination = %key.destination, why, "link failed");
    RequestError::Connect(format!("{peer}: {why}"))
}

async fn connect_socket(key: &LinkKey) -> std::io::Result<TcpStream> {
    match key.local {
        Some(local) => mesh_http::dial(Some((local, 0).into()), key.address).await,
        None => TcpStream::connect(key.address).await,
    }
}

/// Supervises one link.
struct LinkSupervisor {
    pool: Arc<LinkPool>,
    key: LinkKey,
    slot: Arc<LinkSlot>,
    pooled: Arc<PooledLink>,
    idle_timeout: Duration,
}

impl LinkSupervisor {
    /// Retires the link when it is old or idle.
    async fn supervise(&self, lifetime: &LinkLifetime) -> Infallible {
        let mut draining = false;
        loop {
            let now = mesh_net::clock::now();
            match lifetime.stage(now) {
                LinkStage::Draining => {
                    self.pool.retire(&self.slot, &self.pooled, RetireReason::Aged)
                }
                LinkStage::Aging => self.mark_aging(),
                LinkStage::Serving => {}
            }
            let next_idle_check = if draining { None } else { Some(self.check_idle()) };
            let wait = lifetime.until_next_check(now).min(next_idle_check.unwrap_or(Duration::MAX));
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.pooled.link.draining(), if !draining => {
                    draining = true;
                    self.pool.retire(&self.slot, &self.pooled, RetireReason::Peer);
                    self.pool.changed.notify_one();
                }
            }
        }
    }

    fn retire_closed(&self, cut: Option<Cut>) {
        self.pool.retire(&self.slot, &self.pooled, RetireReason::Peer);
        // A dialed address may have moved. The new holder resets each old link at its next request,
        // which could then not be retried.
        if cut == Some(Cut::LinkFailed) && self.key.local.is_some() {
            self.pool.retire_links_to(self.key.address);
        }
        self.pool.changed.notify_one();
    }

    /// Marks the link as aging, so that a replacement is opened if more requests are expected.
    fn mark_aging(&self) {
        if !self.pooled.aging.swap(true, Ordering::Relaxed) {
            self.pool.changed.notify_one();
        }
    }

    /// Retires the link if it has been idle for too long. Returns the time until the next check.
    fn check_idle(&self) -> Duration {
        let extra = self.slot.is_extra(&self.pooled);
        let idle = if extra { self.idle_timeout.min(LINK_EXTRA_IDLE) } else { self.idle_timeout };
        let idle_for = self.pool.idle_time(&self.pooled);
        if self.pooled.link.load().streams > 0 {
            return idle;
        }
        if idle_for >= idle {
            self.pool.retire_idle(&self.key, &self.slot, &self.pooled);
            return idle;
        }
        idle - idle_for
    }
}
