//! The ingress gateway: serves sites to clients outside the mesh.
//!
//! Nothing that a client sends is trusted, unless it is a proxy in `forwarded_from`. A client can reach only the services that a site names,
//! and its requests pass through the outbound pipeline under the gateway's identity, so the callee's
//! agent authorizes them like any others.

mod admission;
mod basic_auth;
mod client;
mod client_certificate;
mod client_limits;
pub(crate) mod compression;
mod connection;
mod forwarded;
mod handshake;
mod headers;
pub(crate) mod listeners;
pub(crate) mod proxy_protocol;
mod reply;
mod request;
mod response;
mod sites;
mod tls;
mod unserved;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
pub(crate) use unserved::unserved_sites;

use arc_swap::ArcSwap;
use mesh_core::name::{NodeName, ServiceName, SiteName};
use mesh_sys::sync::Unpoisoned;
use tokio_rustls::rustls;

use self::client_limits::ClientLimits;
use self::sites::SiteTable;
use self::tls::TlsSettings;
use crate::connection::close_signal::CloseSignal;
use crate::state::config_store::ConfigStore;
use crate::state::model::GatewayInstance;
use crate::state::shares::Shares;
use crate::worker::{Shared, Worker};

/// One gateway instance, shared by its listeners and all workers. State kind: *ephemeral*.
struct Gateway {
    service: ServiceName,
    config: Arc<ConfigStore>,
    node: NodeName,
    settings: ArcSwap<GatewayInstance>,
    limits: ClientLimits,
    /// The connections of each site. They run out before those of `limits`.
    shares: Shares,
    tls: TlsSettings,
    sites: ArcSwap<SiteTable>,
    /// Held while `sites` is rebuilt, so that an older table never replaces a newer one.
    rebuilding: Mutex<()>,
}

impl Gateway {
    fn new(settings: &GatewayInstance, shared: &Shared) -> Result<Self, rustls::Error> {
        Ok(Self {
            service: settings.service.clone(),
            config: Arc::clone(&shared.config),
            node: shared.config.load().host.node.clone(),
            settings: ArcSwap::from_pointee(settings.clone()),
            limits: ClientLimits::new(shared.limits.connections_max),
            shares: Shares::new(shared.limits.connections_max / 16 * 13, 0),
            tls: TlsSettings::new()?,
            sites: ArcSwap::default(),
            rebuilding: Mutex::default(),
        })
    }

    /// Applies the settings of the service file to new connections, and loads new certificates
    /// before a client needs them.
    fn update(&self, settings: &GatewayInstance) {
        if **self.settings.load() != *settings {
            self.settings.store(Arc::new(settings.clone()));
        }
        self.sites();
    }

    /// Counts a connection for `site`. A client that floods a full gateway loses one of its own first.
    fn seat(&self, worker: &Worker, site: &SiteName, close: &CloseSignal) {
        let is_shared =
            self.sites().len() > 1 && !(self.shares.is_full() && self.limits.evict_flood());
        worker.seat_site(site.as_str(), is_shared.then_some(&self.shares), close);
    }

    /// Returns whether `peer` is in `forwarded_from`.
    fn trusts(&self, peer: IpAddr) -> bool {
        self.settings.load().forwarded_from.iter().any(|network| network.contains(peer))
    }

    /// Returns why a load balancer should send no new requests here.
    fn reason_to_avoid(&self) -> Option<&'static str> {
        if self.settings.load().is_out || self.config.is_node_drained() {
            return Some("draining");
        }
        self.sites().is_empty().then_some("no sites")
    }

    /// Returns the sites of the active config. They never lag behind it, because the agent
    /// acknowledges a change as soon as it is published.
    fn sites(&self) -> Arc<SiteTable> {
        let sites = self.sites.load_full();
        if self.config.read(|config| sites.is_built_from(config, &self.service)) {
            sites
        } else {
            self.rebuild()
        }
    }

    #[cold]
    fn rebuild(&self) -> Arc<SiteTable> {
        let _guard = self.rebuilding.lock().unpoisoned();
        let (sites, config) = (self.sites.load_full(), self.config.current());
        if sites.is_built_from(&config, &self.service) {
            return sites;
        }
        let next = Arc::new(sites.updated(&config, &self.service, &self.tls));
        self.sites.store(Arc::clone(&next));
        next
    }
}

/// Why a connection was closed before it carried a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("the client disconnected")]
    Disconnected,
    #[error("the client has reached max_connections_per_client")]
    Connections,
    #[error("the client has exceeded max_handshakes_per_client")]
    Handshakes,
    #[error("the peer is in proxy_protocol_from, but sent no valid PROXY protocol header")]
    ProxyProtocol,
    #[error("the TLS handshake failed")]
    Tls,
    #[error("the site has client_certificates, and the client sent none")]
    NoClientCertificate,
    #[error(
        "the client's certificate is expired, revoked, older than X.509 v3, or not from the CA in the site's client_certificates"
    )]
    ClientCertificate,
    #[error("no site has this server name or port")]
    NoSite,
    #[error("the site has no certificate; see `mesh gateway site list`")]
    NoCertificate,
    #[error("the site's allow_clients or deny_clients rejects the client")]
    ClientDenied,
    #[error("the client has exceeded the site's client_rate")]
    Limited,
    #[error("the PROXY protocol header or the TLS handshake timed out")]
    Timeout,
}

impl Refusal {
    /// Returns the metric label. A disconnect has none, because TCP health checks cause it.
    fn label(self) -> Option<&'static str> {
        Some(match self {
            Self::Disconnected => return None,
            Self::Connections => "gateway_connections",
            Self::Handshakes => "gateway_handshakes",
            Self::ProxyProtocol => "gateway_proxy_protocol",
            Self::Tls | Self::NoClientCertificate | Self::ClientCertificate => "gateway_tls",
            Self::NoSite => "gateway_no_site",
            Self::NoCertificate => "gateway_no_certificate",
            Self::ClientDenied => "gateway_client_denied",
            Self::Limited => "gateway_limited",
            Self::Timeout => "gateway_timeout",
        })
    }
}
