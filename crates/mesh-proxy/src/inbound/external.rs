//! Egress: resolves external services and forwards authorized traffic to them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::path;
use mesh_core::policy::egress::HostPattern;
use mesh_core::resource::{Discovery, ExternalHost, ExternalService, Protocol, ServiceEndpoints};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::http1::{SendError, Sent};
use mesh_http::http2;
use mesh_http::message::{Fields, Request, name};
use tokio::time::timeout;

use super::AppSendParams;
use super::egress::{DialSettings, lacks_address};
use crate::body::ProxyBody;
use crate::connection::peer::Peer;
use crate::egress_target::EgressTarget;
use crate::error::RequestError;
use crate::http::headers::CALLER;
use crate::state::model::{External, ProxyConfig};
use crate::tcp::hints::DialHints;
use crate::upstream::external::{AppConnection, CacheLookup, is_local_address};
use crate::worker::Worker;

impl Worker {
    /// Resolves the addresses of the external `service` as endpoints.
    pub(crate) async fn resolve_external(
        self: &Arc<Self>, snapshot: &ProxySnapshot, service: &ServiceName,
        external: &ExternalService,
    ) -> Result<Arc<ServiceEndpoints>, RequestError> {
        match self.shared.resolver.cached(service, &external.hosts) {
            CacheLookup::Fresh(endpoints) => Ok(endpoints),
            CacheLookup::Stale(endpoints) => {
                let (worker, service, hosts) =
                    (Arc::clone(self), service.clone(), external.hosts.clone());
                let node = snapshot.host.node.clone();
                self.spawn(async move {
                    // `look_up` logs its own errors.
                    drop(worker.shared.resolver.look_up(&service, &hosts, &node).await);
                });
                Ok(endpoints)
            }
            CacheLookup::Miss => {
                let found = self
                    .shared
                    .resolver
                    .look_up(service, &external.hosts, &snapshot.host.node)
                    .await;
                found.map_err(|error| unreachable(service, &error))
            }
        }
    }

    /// Sends an authorized request to an address of an external service.
    pub(crate) async fn forward_to_external(
        &self, service: &ServiceName, (external, instance): (&Arc<External>, &str),
        params: &AppSendParams<'_>, mut request: Request<ProxyBody>,
    ) -> Result<Sent<AppConnection>, RequestError> {
        let (address, host, resolved) = if lacks_address(&self.load(), service, instance) {
            let peer = params.context.peer;
            let resolved = self.resolve_egress_host((service, external), ("", None), peer).await?;
            let mut hosts = external.hosts.iter().enumerate();
            let found = hosts.find(|(_, host)| HostPattern::from(*host) == resolved.host);
            let (number, host) =
                found.ok_or_else(|| RequestError::NotHosted(service.to_string()))?;
            (pool_address(number), host.clone(), Some(resolved))
        } else {
            let (address, host) = self.external_address(service, instance)?;
            (address, host, None)
        };
        let config = self.shared.config.current();
        let settings = &self.dial_settings(&config, service, external, params.context.peer)?;
        let credentials = settings.digest().map(|digest| (&params.context.peer.uri, digest));
        let clients = self.external_clients.clients(service, external, credentials, &self.runtime);
        // The external host must not learn who the caller or the user is, and expects its own name
        // as Host.
        request.fields.remove(CALLER);
        request.fields.remove(mesh_auth::ASSERTION_HEADER);
        if !params.settings.preserve_host {
            set_host(&mut request.fields, external, &host);
        }
        self.set_egress_headers(service, external, &mut request)?;
        let (host, resolved) = (&host, resolved.as_ref());
        let connect = move || async move {
            let connected = match resolved {
                Some(resolved) => self.connect_egress(external, resolved, settings).await,
                None => self.connect_external(external, host, address, settings).await,
            };
            connected.map_err(|source| SendError::Connect { address, source })
        };
        let sent = match external.protocol {
            Protocol::Tcp | Protocol::Http => {
                clients.http1.send_to(params.upstream_for(address), request, connect).await
            }
            Protocol::Http2 | Protocol::Grpc => {
                let connect = move || Box::pin(connect()) as http2::Connecting<'_, AppConnection>;
                let sent = Box::pin(clients.http2.send_to(
                    params.upstream_for(address),
                    request,
                    &connect,
                ))
                .await;
                sent.map(Sent::Answered)
            }
        };
        sent.map_err(|error| match error {
            SendError::Connect { source, .. } => unreachable(service, &source),
            error => {
                RequestError::from_send_error(&format!("{service} outside of the mesh"), &error)
            }
        })
    }

    /// Connects to an address of an external service for an authorized caller.
    pub(crate) async fn dial_external(
        &self, config: &ProxyConfig, service: &ServiceName,
        (external, instance, hints): (&External, &str, DialHints), peer: &Peer,
    ) -> Result<AppConnection, RequestError> {
        let mut settings = self.dial_settings(config, service, external, peer)?;
        if lacks_address(&config.snapshot, service, instance) {
            let to = self
                .resolve_egress_host((service, external), (instance, hints.address), peer)
                .await?;
            settings.is_http = hints.is_http;
            settings.is_by_name = EgressTarget::decode(instance).host.is_some();
            let connected = self.connect_egress(external, &to, &settings).await;
            return connected.map_err(|error| unreachable(service, &error));
        }
        let (address, host) = self.external_address(service, instance)?;
        let connected = self.connect_external(external, &host, address, &settings).await;
        connected.map_err(|error| unreachable(service, &error))
    }

    fn external_address(
        &self, service: &ServiceName, instance: &str,
    ) -> Result<(SocketAddr, ExternalHost), RequestError> {
        // DNS may have changed since the address was chosen.
        let found = self.shared.resolver.address(service, instance);
        found.ok_or_else(|| {
            RequestError::Connect(format!(
                "{instance}, an address that {service} no longer resolves to"
            ))
        })
    }

    async fn connect_external(
        &self, external: &External, host: &ExternalHost, address: SocketAddr,
        settings: &DialSettings<'_>,
    ) -> io::Result<AppConnection> {
        let protocol = external.protocol;
        let connecting = async {
            // The check is on the address that is dialed, so a later DNS response cannot evade it.
            if host.is_remote_only() && is_local_address(address)? {
                let reason = "the address is local to this host, which is allowed only if an admin applies the external service with --force";
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
            }
            if Discovery::of(&external.hosts).is_some_and(|it| !it.query.permits(address.ip())) {
                let reason = "the address is local to this host, and comes from a registry source";
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
            }
            let stream = mesh_http::dial(None, address).await?;
            stream.set_nodelay(true)?;
            // Nothing else would notice that the host of an idle connection has gone.
            crate::upstream::pool::configure_client_socket(&stream)?;
            match &external.tls {
                None => Ok(AppConnection::Plain(stream)),
                Some(tls) => self
                    .shared
                    .external_roots
                    .handshake(tls, host, protocol, settings.certificate.as_ref(), stream)
                    .await
                    .map(AppConnection::Tls),
            }
        };
        let connected = timeout(Duration::from_millis(external.connect_timeout_ms), connecting);
        let connected = connected.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected
            .map_err(|error| io::Error::new(error.kind(), format!("{host} at {address}: {error}")))
    }
}

/// Sets Host in `fields` to the TLS server name, or else to `host`. A Host that already matches
/// keeps its spelling, because a signature may cover it.
fn set_host(fields: &mut Fields, external: &External, host: &ExternalHost) {
    let name = external.tls.as_ref().and_then(|tls| tls.name.as_deref()).unwrap_or(host.name());
    let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
    let default_port = if external.tls.is_some() { 443 } else { 80 };
    let sent = fields
        .get(name::HOST)
        .and_then(|sent| path::host_and_port(str::from_utf8(sent).ok()?).ok());
    let already_matches = sent.is_some_and(|(sent, port)| {
        sent.eq_ignore_ascii_case(&name) && port.map_or(default_port, u16::from) == host.port()
    });
    if !already_matches {
        let authority =
            if host.port() == default_port { name } else { format!("{name}:{}", host.port()) };
        fields.set(name::HOST, authority.as_bytes());
    }
}

/// Returns the key of a gateway's connections to the host with that `number`, whatever its address.
pub(super) fn pool_address(number: usize) -> SocketAddr {
    ([0, 0, 0, 0], u16::try_from(number).unwrap_or(u16::MAX)).into()
}

pub(super) fn unreachable(service: &ServiceName, error: &io::Error) -> RequestError {
    RequestError::Connect(format!("{service} outside of the mesh: {error}"))
}
