//! Opens a client connection: the PROXY protocol header, the limits on the client, and TLS.
//!
//! The limits apply before any cryptography, and each step buffers a bounded number of bytes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf, BytesMut};
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::SiteMode;
use mesh_http::http1::Raw;
use mesh_link::ReadAhead;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;
use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::server::Accepted;
use tokio_rustls::server::TlsStream;

use super::client::GatewayClient;
use super::client_certificate::ClientChain;
use super::proxy_protocol::{ProxyHeader, parse_proxy_header, reports_tls};
use super::sites::ServedSite;
use super::tls::ACME_ALPN;
use super::{Gateway, Refusal};
use crate::connection::close_signal::CloseSignal;
use crate::listener::mtls::client_hello::{HELLO_READ_SIZE, HelloReader, alert};
use crate::upstream::pool::configure_client_socket;
use crate::worker::Worker;

/// The TLS alert for a server name that has no site (RFC 6066 §3).
const UNRECOGNIZED_NAME: u8 = 112;

/// What a listener of a gateway serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListenerRole {
    Https,
    Http,
    /// The TCP site with this port.
    Tcp(u16),
}

type ClientIo = Raw<ReadAhead<TcpStream>>;

/// A connection that is ready to be served.
pub(super) enum OpenedConnection {
    Http(ClientIo),
    Https { tls: Box<TlsStream<ClientIo>>, server_name: String },
    Opaque { io: Raw<TcpStream>, site: SiteName, to: ServiceName },
}

/// A connection that has just been accepted.
pub(super) struct Handshake {
    stream: TcpStream,
    /// The bytes that have been read, and that the next layer must still see.
    input: BytesMut,
}

impl Handshake {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new() }
    }

    /// Opens the connection. `address` is the peer's, and becomes the client's once that is known.
    pub(super) async fn run(
        mut self, gateway: &Arc<Gateway>, role: ListenerRole, address: &mut IpAddr,
        close: &CloseSignal, worker: &Worker,
    ) -> Result<(GatewayClient, OpenedConnection), Refusal> {
        let (settings, limits) = (gateway.settings.load_full(), &gateway.limits);
        let (mut is_tls_at_proxy, mut chain) = (false, None);
        if settings.proxy_protocol_from.iter().any(|network| network.contains(*address)) {
            let client;
            (client, is_tls_at_proxy) = self.read_proxy_header().await?;
            *address = client.unwrap_or(*address);
        }
        // A trusted proxy carries the requests of many clients.
        let (address, unlimited) = (*address, gateway.trusts(*address).then_some(u32::MAX));
        let max = unlimited.or(settings.max_connections_per_client);
        let make_room = |count| worker.evict_from_dominant_site(&gateway.shares, count);
        let permit = limits.admit(address, max, close.clone(), make_room);
        let permit = permit.ok_or(Refusal::Connections)?;
        let opened = match role {
            ListenerRole::Http => OpenedConnection::Http(self.into_io()),
            ListenerRole::Tcp(port) => {
                self.into_opaque(gateway.sites().by_port(port).ok_or(Refusal::NoSite)?, address)?
            }
            ListenerRole::Https => {
                let rate = settings.max_handshakes_per_client;
                if unlimited.is_none() && !limits.admit_handshake(address, rate, Instant::now()) {
                    return Err(Refusal::Handshakes);
                }
                self.open_tls(gateway, address, &mut chain).await?
            }
        };
        let gateway = Arc::clone(gateway);
        Ok((GatewayClient { gateway, address, is_tls_at_proxy, chain, permit }, opened))
    }

    /// Returns the client, and whether the load balancer has ended its TLS.
    async fn read_proxy_header(&mut self) -> Result<(Option<IpAddr>, bool), Refusal> {
        loop {
            match parse_proxy_header(&self.input) {
                ProxyHeader::Complete { client, len } => {
                    let is_tls = self.input.get(..len).is_some_and(reports_tls);
                    self.input.advance(len);
                    return Ok((client, is_tls));
                }
                ProxyHeader::Partial => self.read_more().await?,
                ProxyHeader::Invalid => return Err(Refusal::ProxyProtocol),
            }
        }
    }

    /// Terminates TLS or passes it through, depending on the site that the ClientHello names.
    async fn open_tls(
        mut self, gateway: &Gateway, client: IpAddr, chain: &mut Option<Arc<ClientChain>>,
    ) -> Result<OpenedConnection, Refusal> {
        let (accepted, consumed) = self.read_client_hello().await?;
        let (server_name, sites) = (self.server_name(&accepted)?, gateway.sites());
        let site = sites.by_host(&server_name);
        if let Some(site) = site.filter(|site| site.mode == SiteMode::Passthrough) {
            return self.into_opaque(site, client);
        }
        let is_challenge = accepted.client_hello().alpn().is_some_and(|all| all.eq([ACME_ALPN]));
        let asks_client =
            !is_challenge && site.is_some_and(|site| site.client_certificates.is_some());
        let verifier = site.and_then(|site| site.verifier.clone()).filter(|_| asks_client);
        let config = if is_challenge {
            let key = gateway.config.challenge_certificate(&server_name);
            key.map(|key| gateway.tls.config(key, &[ACME_ALPN]))
        } else {
            // Load balancers connect and check health without a name, or with one of their own.
            let is_nameless = accepted.client_hello().server_name().is_none();
            let takes_any = gateway.trusts(client)
                || is_nameless && gateway.settings.load().health_path.is_some();
            let certificate =
                site.and_then(|site| sites.certificate(site, &server_name, &gateway.tls));
            certificate.or_else(|| sites.any_certificate().filter(|_| takes_any)).and_then(
                |certificate| match asks_client {
                    true => certificate.config_with_clients(verifier.clone()?).ok(),
                    false => Some(Arc::clone(&certificate.config)),
                },
            )
        };
        let Some(config) = config else {
            let refusal = if site.is_some() { Refusal::NoCertificate } else { Refusal::NoSite };
            return Err(self.refuse(&alert(UNRECOGNIZED_NAME), refusal));
        };
        self.input.advance(consumed);
        let handshake = StartHandshake::from_parts(accepted, self.into_io()).into_stream(config);
        let mut tls = handshake.await.map(Box::new).map_err(|error| {
            tracing::debug!(%client, server_name, %error, "TLS handshake failed");
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(TlsError::NoCertificatesPresented) => Refusal::NoClientCertificate,
                Some(TlsError::InvalidCertificate(_)) => Refusal::ClientCertificate,
                _ => Refusal::Tls,
            }
        })?;
        if is_challenge {
            // The handshake is the whole challenge (RFC 8737 §3), so the CA may be gone already.
            drop(tls.shutdown().await);
            return Err(Refusal::Disconnected);
        }
        if let Some((presented, verifier)) = tls.get_ref().1.peer_certificates().zip(verifier) {
            *chain = Some(ClientChain::new(presented, verifier).ok_or(Refusal::Tls)?.into());
        }
        Ok(OpenedConnection::Https { tls, server_name })
    }

    /// Returns the ClientHello, and the number of bytes of `input` that rustls has taken.
    async fn read_client_hello(&mut self) -> Result<(Accepted, usize), Refusal> {
        let (mut reader, mut consumed) = (HelloReader::new(), 0);
        loop {
            for chunk in self.input.get(consumed..).unwrap_or_default().chunks(HELLO_READ_SIZE) {
                consumed += chunk.len();
                let fed = reader.feed(chunk).map_err(|bad| self.refuse(&bad.alert, Refusal::Tls));
                if let Some(accepted) = fed? {
                    return Ok((accepted, consumed));
                }
            }
            self.read_more().await?;
        }
    }

    /// Returns the canonical host that the client wants. Clients send no name for an IP address.
    fn server_name(&self, accepted: &Accepted) -> Result<String, Refusal> {
        if let Some(name) = accepted.client_hello().server_name() {
            return Ok(name.trim_end_matches('.').to_ascii_lowercase());
        }
        let local = self.stream.local_addr().map_err(|_| Refusal::Disconnected)?;
        Ok(match local.ip().to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        })
    }

    async fn read_more(&mut self) -> Result<(), Refusal> {
        self.input.reserve(HELLO_READ_SIZE);
        match self.stream.read_buf(&mut self.input).await {
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) => Err(Refusal::Disconnected),
        }
    }

    /// Sends a TLS `alert` and returns `refusal`.
    fn refuse(&self, alert: &[u8], refusal: Refusal) -> Refusal {
        // The send buffer is empty, so this fails only if the client has disconnected.
        drop(self.stream.try_write(alert));
        refusal
    }

    fn into_io(self) -> ClientIo {
        Raw::with_buffered(ReadAhead::new(self.stream), self.input)
    }

    fn into_opaque(self, site: &ServedSite, client: IpAddr) -> Result<OpenedConnection, Refusal> {
        if !site.allows(client) {
            return Err(Refusal::ClientDenied);
        }
        site.count(client).map_err(|_| Refusal::Limited)?;
        // In an unknown protocol, it may be normal not to read for a long time.
        configure_client_socket(&self.stream).map_err(|_| Refusal::Disconnected)?;
        Ok(OpenedConnection::Opaque {
            io: Raw::with_buffered(self.stream, self.input),
            site: site.name.clone(),
            to: site.to.clone().ok_or(Refusal::NoSite)?,
        })
    }
}
