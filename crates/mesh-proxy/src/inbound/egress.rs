//! Chooses and dials the address of an external host, as an egress gateway or for a connection by
//! name. The caller's agent has only named the service, and perhaps one of its hosts.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::Method;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::{CertificateSource, HostPattern, find_exact, is_private};
use mesh_core::resource::{ExternalHost, Protocol};
use mesh_core::snapshot::{Health, ProxySnapshot};
use mesh_http::message::Request;
use mesh_link::{Code, Incoming};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::forward_proxy::{self, ProxyPassword};
use crate::body::ProxyBody;
use crate::connection::peer::{Peer, PeerTransport};
use crate::egress_target::EgressTarget;
use crate::error::RequestError;
use crate::header_secrets::HeaderSecrets;
use crate::state::model::{External, ProxyConfig};
use crate::upstream::external::{
    AppConnection, ClientCertificate, GuardedStream, is_local_address,
};
use crate::worker::Worker;

/// The head start of each address over the next (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long a gateway waits for the policy that its caller already has.
const POLICY_WAIT: Duration = Duration::from_secs(1);

/// A host and the addresses at which policy lets it be reached.
pub(super) struct ResolvedHost {
    pub(super) host: HostPattern,
    /// With a forward proxy, these are the proxy's.
    addresses: Vec<SocketAddr>,
}

/// How one caller's connection to an external host is made.
#[derive(Default)]
pub(super) struct DialSettings<'a> {
    pub(super) certificate: Option<ClientCertificate<'a>>,
    /// Whether the caller has chosen the host.
    pub(super) is_by_name: bool,
    /// Whether the caller's agent has said that it sends plain HTTP.
    pub(super) is_http: bool,
    proxy: Option<&'a HostPattern>,
    proxy_password: Option<ProxyPassword>,
}

impl DialSettings<'_> {
    /// Returns a hash of the secrets that a connection keeps for its whole life, if there are any.
    pub(super) fn digest(&self) -> Option<u64> {
        let pem = match self.certificate {
            Some(ClientCertificate::Pem(pem)) => Some(pem),
            Some(ClientCertificate::Caller(_)) | None => None,
        };
        let secrets = (pem, self.proxy_password.as_ref().map(|password| &password.authorization));
        (secrets != (None, None))
            .then(|| BuildHasherDefault::<DefaultHasher>::new().hash_one(secrets))
    }
}

/// Returns whether `instance`, the target of a request to the external `service`, is no address.
pub(super) fn lacks_address(
    snapshot: &ProxySnapshot, service: &ServiceName, instance: &str,
) -> bool {
    EgressTarget::decode(instance).host.is_some() || gateway_of(snapshot, service).is_some()
}

fn gateway_of<'a>(snapshot: &'a ProxySnapshot, service: &ServiceName) -> Option<&'a ServiceName> {
    snapshot.routes.get(service)?.gateway()
}

impl Worker {
    /// Serves a stream that was opened to the egress `gateway`, as one to the service that it names.
    pub(super) fn dispatch_relayed(
        self: &Arc<Self>, incoming: Incoming, peer: Peer, gateway: &ServiceName,
    ) {
        let instance = incoming.open.target().instance.as_str();
        let named = EgressTarget::decode(instance).service();
        let gateway = gateway.clone();
        let is_application = |config: &ProxyConfig| {
            config.snapshot.hosted.get(instance).is_some_and(|one| one.service == gateway)
        };
        let is_relayed = |config: &ProxyConfig, service: &ServiceName, gateway: &ServiceName| {
            gateway_of(&config.snapshot, service) == Some(gateway)
        };
        let config = self.shared.config.current();
        let service = match named {
            Some(service) if is_relayed(&config, &service, &gateway) => service,
            Some(service) if !is_application(&config) => {
                let worker = Arc::clone(self);
                return self.spawn(async move {
                    let find = |config: &_| is_relayed(config, &service, &gateway).then_some(());
                    match worker.shared.config.wait_for(Instant::now() + POLICY_WAIT, find).await {
                        Some(()) => worker.spawn_stream(incoming, peer, service),
                        None => { incoming }.responder.reset(Code::REFUSED),
                    }
                });
            }
            Some(_) | None => gateway,
        };
        self.spawn_stream(incoming, peer, service);
    }

    /// Checks that this host may connect to `service`: as its gateway, if it has one.
    pub(super) fn check_egress_role(
        &self, snapshot: &ProxySnapshot, service: &ServiceName,
    ) -> Result<(), RequestError> {
        let Some(gateway) = gateway_of(snapshot, service) else { return Ok(()) };
        let config = &self.shared.config;
        let is_open = config.egress_gateways().iter().any(|(id, of)| {
            let health = config
                .instance_named(snapshot, id.as_str())
                .filter(|_| of == gateway)
                .map(|one| one.health);
            health == Some(Health::Passing)
                || health == Some(Health::Draining) && !config.drain_fences().is_closed(id)
        });
        is_open
            .then_some(())
            .ok_or_else(|| RequestError::NoEndpoint(format!("{gateway} on this host")))
    }

    /// Resolves the host that `instance` names, or else one of the service's own. If that has the
    /// address that the client has `dialed`, it is the only one.
    pub(super) async fn resolve_egress_host(
        &self, (service, external): (&ServiceName, &External),
        (instance, dialed): (&str, Option<SocketAddr>), peer: &Peer,
    ) -> Result<ResolvedHost, RequestError> {
        let denied = |rule: String| RequestError::Denied {
            rule,
            caller: peer.uri.to_string(),
            service: service.to_string(),
        };
        let names = &self.shared.resolver.names;
        let hosts = match EgressTarget::decode(instance).host {
            Some(text) => {
                let is_own = |host: &HostPattern| {
                    find_exact(&external.hosts, host).is_some()
                        || !host.is_wildcard() && external.has_wildcard_for(host)
                };
                let host = text.parse().ok().filter(|host| external.tls.is_none() && is_own(host));
                vec![host.ok_or_else(|| denied("hosts".to_owned()))?]
            }
            None => {
                let mut hosts: Vec<_> = external.hosts.iter().map(HostPattern::from).collect();
                let dialed = dialed.and_then(|address| address.to_string().parse().ok());
                if let Some(dialed) = dialed.filter(|dialed| hosts.contains(dialed)) {
                    hosts = vec![dialed];
                }
                let first = self.balancer.draw() as usize % hosts.len().max(1);
                hosts.rotate_left(first);
                hosts.sort_by_cached_key(|host| names.is_failing(host));
                hosts
            }
        };
        let mut error = denied("hosts".to_owned());
        let proxy = external.proxy.as_ref();
        for host in hosts {
            let all = match names.addresses(proxy.map_or(&host, |proxy| &proxy.host)).await {
                Ok(all) => all,
                Err(cause) => {
                    error = super::external::unreachable(service, &cause);
                    continue;
                }
            };
            let exact = find_exact(&external.hosts, &host);
            let is_permitted = |address: &SocketAddr| permits(external, (&host, exact), *address);
            if proxy.is_some() {
                // The proxy resolves names, which this host may not be able to.
                if host.to_string().parse().is_ok_and(|address| !is_permitted(&address)) {
                    error = denied(format!("allow_networks ({} is local or private)", host.name()));
                    continue;
                }
                return Ok(ResolvedHost { host, addresses: all });
            }
            let (mut addresses, refused): (Vec<_>, Vec<_>) =
                all.into_iter().partition(is_permitted);
            if let Some(dialed) = dialed.filter(|dialed| addresses.contains(dialed)) {
                addresses = vec![dialed];
            }
            if !addresses.is_empty() {
                return Ok(ResolvedHost { host, addresses });
            }
            let address =
                refused.first().map(|address| address.ip().to_string()).unwrap_or_default();
            error = denied(format!(
                "allow_networks ({} is at {address}, which is local or private)",
                host.name()
            ));
        }
        Err(error)
    }

    /// Looks up the credentials with which `peer` connects to the external `service`.
    pub(super) fn dial_settings<'a>(
        &self, config: &'a ProxyConfig, service: &'a ServiceName, external: &'a External,
        peer: &'a Peer,
    ) -> Result<DialSettings<'a>, RequestError> {
        let caller = peer.id().as_service().filter(|_| peer.transport == PeerTransport::Host);
        let caller = caller.map(|(_, name)| name);
        let owner = external.via.as_ref().or(caller);
        let secrets = HeaderSecrets {
            caller: owner.map_or(peer.name.as_str(), ServiceName::as_str),
            edge: owner.and_then(|owner| config.edges.of(owner)).map(|edge| &**edge),
            recipient: Some(service),
        };
        let certificate = external.certificate.as_ref().map(|source| match source {
            CertificateSource::Secret(name) => secrets.get_file(name).map(ClientCertificate::Pem),
            _ => (caller.and_then(|caller| self.shared.identities.service(caller)))
                .map(ClientCertificate::Caller)
                .ok_or_else(|| RequestError::NoIdentity(peer.name.clone())),
        });
        let proxy = external.proxy.as_ref();
        let secret = proxy.and_then(|proxy| proxy.secret.as_ref());
        let password = secret.map(|name| ProxyPassword::of(service, &secrets, name));
        Ok(DialSettings {
            certificate: certificate.transpose()?,
            proxy: proxy.map(|proxy| &proxy.host),
            proxy_password: password.transpose()?,
            ..DialSettings::default()
        })
    }

    /// Connects to `to` for the protocol of `external`.
    pub(super) async fn connect_egress(
        &self, external: &External, to: &ResolvedHost, settings: &DialSettings<'_>,
    ) -> io::Result<AppConnection> {
        let protocol = external.protocol;
        let connecting = async {
            let mut stream = connect_first(&to.addresses).await?;
            stream.set_nodelay(true)?;
            crate::upstream::pool::configure_client_socket(&stream)?;
            if settings.proxy.is_some() {
                let password = settings.proxy_password.as_ref();
                let is_http = protocol == Protocol::Http
                    || protocol == Protocol::Tcp && (settings.is_http || to.host.port() == 80);
                if is_http && external.tls.is_none() {
                    return self.relay_requests(stream, &to.host, password.cloned());
                }
                forward_proxy::open_tunnel(&self.shared, &mut stream, &to.host, password).await?;
            }
            if let Some((tls, host)) =
                external.tls.as_ref().zip(find_exact(&external.hosts, &to.host))
            {
                let roots = &self.shared.external_roots;
                return roots
                    .handshake(tls, host, protocol, settings.certificate.as_ref(), stream)
                    .await
                    .map(AppConnection::Tls);
            }
            if protocol.is_http() {
                return Ok(AppConnection::Plain(stream));
            }
            let others =
                external.hosts.iter().filter(|_| !settings.is_by_name).map(HostPattern::from);
            let guarded = GuardedStream::new(stream, to.host.clone(), others.collect());
            Ok(AppConnection::Guarded(Box::new(guarded)))
        };
        // The caller's agent may give up first, which cancels this.
        self.shared.resolver.names.set_failing(&to.host, true);
        let connected = timeout(Duration::from_millis(external.connect_timeout_ms), connecting);
        let connected = connected.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.shared.resolver.names.set_failing(&to.host, connected.is_err());
        connected.map_err(|error| {
            let way = settings.proxy.map(|proxy| format!(" through {proxy}")).unwrap_or_default();
            io::Error::new(error.kind(), format!("{}{way}: {error}", to.host))
        })
    }

    /// Sets the `headers` of `service` in `request`, with the secrets of its gateway.
    pub(super) fn set_egress_headers(
        &self, service: &ServiceName, external: &External, request: &mut Request<ProxyBody>,
    ) -> Result<(), RequestError> {
        let Some(gateway) = external.via.as_ref().filter(|_| !external.headers.is_empty()) else {
            return Ok(());
        };
        // The response would show the headers to the caller.
        if request.method == Method::TRACE || request.method == "TRACK" {
            let reason = format!(
                "{} is not allowed for {service}, whose gateway sets headers",
                request.method
            );
            return Err(RequestError::BadRequest(reason));
        }
        let config = self.shared.config.current();
        let edge = config.edges.of(gateway).map(|edge| &**edge);
        let secrets = HeaderSecrets { caller: gateway.as_str(), edge, recipient: Some(service) };
        for field in &external.headers {
            let secret = field.secret().map(|name| secrets.get(name)).transpose()?;
            let value = [field.value().as_bytes(), secret.unwrap_or_default()].concat();
            request.fields.retain(|name, _| !name.eq_ignore_ascii_case(field.name().as_bytes()));
            let added = request.fields.append(field.name().as_bytes(), &value);
            added.map_err(|error| RequestError::BadRequest(error.to_string()))?;
        }
        Ok(())
    }
}

/// Returns whether `host` may be reached at `address`. `exact` is its entry in `hosts`, unless a
/// wildcard has matched it. What cannot be decided is refused.
fn permits(
    external: &External, (host, exact): (&HostPattern, Option<&ExternalHost>), address: SocketAddr,
) -> bool {
    let is_local = || is_local_address(address).unwrap_or(true);
    let has_gateway = external.via.is_some();
    match exact {
        // Whoever controls the name must not gain the gateway's view of the network.
        Some(exact) if !has_gateway || host.is_address() && !exact.is_remote_only() => {
            !(exact.is_remote_only() && is_local())
        }
        Some(_) | None => {
            let is_declared = external.has_private_network_for(address);
            external.lists(address.ip())
                || (is_declared || !is_private(address.ip())) && !is_local()
        }
    }
}

/// Returns the first connection to one of `addresses`, which are started one after another.
async fn connect_first(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let (mut waiting, mut attempts) = (addresses.iter(), FuturesUnordered::new());
    let mut error = io::ErrorKind::NotFound.into();
    loop {
        attempts.extend(waiting.next().map(|address| mesh_http::dial(None, *address)));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(cause)) => error = cause,
                None => return Err(error),
            },
            () = sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}
