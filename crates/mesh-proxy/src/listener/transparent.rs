//! The transparent listener, for connections that nftables redirects to the agent. If a mesh
//! service is at the original destination, the connection is handled like any other for that
//! service. So is one to a host of an external service. Any other is passed through to its address.

pub(crate) mod addresses;
mod external_host;
mod first_calls;
mod own_connection;
mod server_name;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use addresses::AddressIndex;
use bytes::BytesMut;
use external_host::{HostMatch, HostMatcher, until_forbidden};
use mesh_core::api::Condition;
use mesh_core::intercept::{self, Net, Ports};
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_http::Transport;
use mesh_http::http1::Raw;
use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::listeners::{Listeners, Listening};
use mesh_sys::original_dst::original_dst;
use mesh_telemetry::access_log::{AccessRecord, ByteCounts, LogValue};
use rustix::net::sockopt::set_socket_keepalive;
use server_name::NameReader;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::accept::accept_callers;
use super::virtual_ip;
use crate::attest::{Caller, release_fin};
use crate::config::{LocalCallers, TransparentSettings};
use crate::connection::cut::Cut;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::container_sockets::dial_outside;
use crate::error::{ProxyError, RequestError};
use crate::outbound::Destination;
use crate::outbound::intercepted_http::InterceptedHost;
use crate::outbound::{ServeFuture, bridge, by_name, serve_target, set_up_and_serve};
use crate::shares::LocalCaller;
use crate::tcp;
use crate::telemetry::flow::Flow;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// Maximum concurrent passthrough connections to addresses outside the mesh.
const PASSED_MAX: usize = 4_096;

/// The connect timeout of a passthrough connection.
const PASSED_CONNECT: Duration = Duration::from_secs(15);

/// The idle timeout of a passthrough connection that is half-closed.
const PASSED_IDLE: Duration = Duration::from_secs(24 * 3600);

/// The destination name, in logs and metrics, of a connection that is passed through. No service
/// can have this name.
const OUTSIDE: &str = "(outside)";

/// The listening sockets for redirected connections.
#[derive(Debug)]
pub(crate) struct TransparentListener {
    listeners: Vec<Listening<TcpListener>>,
    /// The port of the first listener.
    first_port: u16,
    is_silent: bool,
}

/// The state shared by all redirected connections.
#[derive(Debug)]
pub(crate) struct TransparentShared {
    addresses: AddressIndex,
    /// Whether connections to addresses outside the mesh are passed through.
    passthrough: bool,
    /// Limits the number of passthrough connections.
    passthrough_slots: FairPool<PassthroughOwner>,
    /// The user id of this process.
    own_uid: u32,
    /// Until when connections that may be passed through wait for the index of hosts.
    index_deadline: OnceLock<Instant>,
}

impl TransparentListener {
    /// Listens on the configured port and those after it, `intercept::PORTS` in total, and on the
    /// same ports of ::1 if the host has IPv6. If it `is_silent`, callers wait for the helper.
    ///
    /// # Errors
    /// Returns `ProxyError::Bind` if a port cannot be bound.
    pub(crate) fn open(
        settings: TransparentSettings, sockets: &Listeners, is_silent: bool,
    ) -> Result<Self, ProxyError> {
        let address = settings.address;
        let ports = intercept::ports_from(address.port()).unwrap_or(Ports::USUAL);
        let mut listeners = Vec::with_capacity(2 * usize::from(intercept::PORTS));
        for ip in [address.ip(), Ipv6Addr::LOCALHOST.into()] {
            for port in ports.iter() {
                let address = SocketAddr::new(ip, port);
                match if is_silent { sockets.tcp_silent(address) } else { sockets.tcp(address) } {
                    Ok(listener) => listeners.push(listener),
                    // Otherwise another program could read the traffic that is redirected to this
                    // port.
                    Err(source) if ip.is_ipv4() || source.kind() == io::ErrorKind::AddrInUse => {
                        let (purpose, key) = ("redirected connections", "intercept");
                        return Err(ProxyError::Bind { address, purpose, key, source });
                    }
                    Err(error) => {
                        tracing::info!(%error, "cannot listen for redirected IPv6 connections");
                        break;
                    }
                }
            }
        }
        Ok(Self { listeners, first_port: ports.first(), is_silent })
    }

    /// Serves connections until the proxy shuts down. The caller must keep the returned listeners
    /// alive.
    ///
    /// # Errors
    /// Fails if a listener cannot be shared between the workers.
    pub(crate) fn serve(
        self, workers: &[Arc<Worker>], shared: &Arc<TransparentShared>,
    ) -> io::Result<Vec<Listening<TcpListener>>> {
        for (number, listener) in self.listeners.iter().enumerate() {
            let shared = Arc::clone(shared);
            let serve = move |worker: Arc<Worker>, stream, caller| {
                let shared = Arc::clone(&shared);
                set_up_and_serve(Box::pin(
                    async move { shared.serve(worker, stream, caller).await },
                ))
            };
            // The kernel picks the first free port, which is almost always the very first.
            let acceptors = match listener.local_addr()?.port() == self.first_port {
                true => 0..workers.len(),
                false => number % workers.len()..number % workers.len() + 1,
            };
            let stop = &workers[0].shared.closing;
            accept_callers(workers, acceptors, (listener, true), stop, serve)?;
        }
        first_calls::admit(&workers[0], &self.listeners, self.is_silent)?;
        Ok(self.listeners)
    }
}

/// The reason a redirected connection is closed immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RejectReason {
    /// The client connected to the listener directly, without being redirected.
    Direct,
    /// The connection is the agent's own and would loop forever.
    Loop,
    /// The destination is a virtual IP that belongs to no service, at least on this port.
    UnknownVirtualIp,
    /// No service is at the destination, and passthrough is disabled.
    PassthroughDisabled,
    /// The limit on passthrough connections is reached.
    PassthroughFull,
    /// It could not be told in time whether the destination is a host of an external service.
    Undecided,
    /// The destination is a host to which the mesh speaks HTTP or TLS itself, under rules.
    OnlyByName,
    /// The destination was the address of a host that the caller may not reach directly.
    FormerAddress,
    /// The caller holds its share of the agent's connections already.
    OverShare,
}

impl RejectReason {
    fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "not_redirected",
            Self::Loop => "agents_own",
            Self::UnknownVirtualIp => "unknown_name",
            Self::PassthroughDisabled => "outside",
            Self::PassthroughFull => "crowded",
            Self::Undecided => "undecided",
            Self::OnlyByName => "only_by_name",
            Self::FormerAddress => "former_address",
            Self::OverShare => "shed",
        }
    }

    fn hint(self) -> &'static str {
        match self {
            Self::Direct => {
                "only connections that `mesh agent intercept apply` redirects are served here"
            }
            Self::Loop => "name the agent's user in intercept.toml: agent = \"mesh-agent\"",
            Self::UnknownVirtualIp => {
                "a service's virtual IP only serves port 80 (for HTTP services), the ports of its instances, and those in `ports` in its policy"
            }
            Self::PassthroughDisabled => {
                "intercept_others is \"refuse\", and no known service has that address or server name; see `mesh policy suggest CALLER --egress`"
            }
            Self::PassthroughFull => {
                "too many passthrough connections; narrow `to` and `ports` in intercept.toml"
            }
            Self::OnlyByName => {
                "that host belongs to an external service with `tls` or an HTTP protocol, whose rules or egress gateway a direct connection would bypass; call it as http://SERVICE.mesh"
            }
            Self::FormerAddress => {
                "a host of an external service had that address within the last hour; make the client resolve its name again"
            }
            Self::OverShare => {
                "the caller holds its share of the agent's connections; see `mesh status`"
            }
            Self::Undecided => {
                "an external service has a host on this port, and the client, its server or this host's resolver did not answer in time"
            }
        }
    }
}

impl TransparentShared {
    /// Without `settings`, only containers have redirected connections.
    pub(crate) fn new(settings: Option<TransparentSettings>) -> Self {
        Self {
            addresses: AddressIndex::default(),
            passthrough: settings.is_none_or(|settings| settings.passes),
            passthrough_slots: FairPool::new("passthrough connections", PASSED_MAX),
            own_uid: rustix::process::geteuid().as_raw(),
            index_deadline: OnceLock::new(),
        }
    }

    /// Returns what is at `address`, and records which ports of names are used.
    fn find(&self, worker: &Worker, address: SocketAddr) -> Option<Destination> {
        let (config, ports) = (worker.shared.config.current(), &worker.shared.name_ports);
        let found = self.addresses.find(&config, address);
        if !Net::NAMES.contains(address.ip()) {
            return found;
        }
        if let Some(target) = found.as_ref().filter(|target| target.port == 0) {
            ports.record_served(&target.service, address.port());
        }
        found.or_else(|| {
            let mut all = config.snapshot.endpoints.values();
            let service =
                &all.find(|one| one.address.map(Into::into) == Some(address.ip()))?.service;
            ports.admit_missing(service, address.port()).then(|| service.clone().into())
        })
    }

    async fn serve(
        &self, worker: Arc<Worker>, stream: TcpStream, local: LocalCaller,
    ) -> ServeFuture {
        let Some(dialed) = dialed_address(&stream) else {
            release_fin(&stream);
            return refuse(&worker, &stream, None, RejectReason::Direct);
        };
        let destination = SocketAddr::new(intercept::without_alias(dialed.ip()), dialed.port());
        if destination.ip() == virtual_ip::PROBE_IP {
            release_fin(&stream);
            // A probe that has gone needs no reply.
            let _sent = rustix::io::write(&stream, virtual_ip::PROBE_REPLY);
            return ServeFuture(Box::pin(std::future::ready(())));
        }
        // Identify the caller before reading or waiting for anything.
        let caller = worker.shared.callers.identify_redirected_inline(&stream, dialed);
        if matches!(caller, Caller::Other { uid } if uid == self.own_uid) {
            if Net::NAMES.contains(destination.ip()) || own_connection::is_loop(&stream) {
                return refuse(&worker, &stream, Some(destination), RejectReason::Loop);
            }
            local.registration.set_check(AuthzCheck::Local(None));
            return ServeFuture(Box::pin(own_connection::relay(
                stream,
                destination,
                local.registration,
            )));
        }
        self.serve_caller(worker, stream, local, destination, caller, None).await
    }

    /// Serves a call by name from a bridge. Exactly one service must have declared its origin.
    pub(super) async fn serve_bridged(
        self: Arc<Self>, worker: Arc<Worker>, stream: TcpStream, local: LocalCaller,
    ) -> ServeFuture {
        let to = original_destination(&stream).filter(|to| Net::NAMES.contains(to.ip()));
        let (bridges, snapshot) = (worker.shared.config.bridges(), worker.load());
        let own = bridges.iter().filter(|(_, network)| bridge::is_from_container(&stream, network));
        let services = own.filter_map(|(id, _)| Some(snapshot.hosted.get(id)?.service.clone()));
        let mut services = BTreeSet::from_iter(services);
        drop(snapshot);
        let (Some(to), Some(service), true) = (to, services.pop_first(), services.is_empty())
        else {
            return refuse(&worker, &stream, to, RejectReason::Direct);
        };
        self.serve_caller(worker, stream, local, to, Caller::Service(service), None).await
    }

    /// Serves the connection of an identified `caller`, which may be in the container `network`.
    pub(super) async fn serve_caller(
        &self, worker: Arc<Worker>, stream: TcpStream, local: LocalCaller, destination: SocketAddr,
        caller: Caller, network: Option<Arc<str>>,
    ) -> ServeFuture {
        let (service, target) = (service_of(&caller), self.find(&worker, destination));
        target.iter().for_each(|target| local.registration.close.set_destination(&target.service));
        if worker.seat_caller(&local, service.as_ref()).is_err() {
            return refuse(&worker, &stream, Some(destination), RejectReason::OverShare);
        }
        let registration = local.registration;
        if let Some(mut target) = target {
            target.keep_source(|| stream.peer_addr().ok().filter(|_| network.is_none()));
            if target.instance.is_none() && !destination.ip().is_loopback() {
                worker.report_unpinned(name_of(&caller), &target.service, destination);
            }
            registration.close.set_by_address(target.path.is_some());
            let limit = &worker.shared.non_service_limit;
            match worker.lends_node_identity(&target) {
                true => limit.count_as(LocalCallers::Node, &caller, &registration),
                false => limit.count(&caller, &registration),
            }
            // A container on the host's network may call as soon as it starts.
            if let Some(service) = service.as_ref().filter(|_| network.is_none()) {
                let identities = &worker.shared.identities;
                worker.wait_for_certificate(|| identities.service(service).is_some()).await;
            }
            let source = worker.count_if_rejected(worker.identity_towards(caller, &target));
            return serve_target(worker, stream, source, target, registration).await;
        }
        if let Some(host) = self.addresses.removed(&worker.shared.config.current(), destination) {
            worker.report_removed_host(name_of(&caller), destination, &host);
            stream.abort();
            return ServeFuture(Box::pin(std::future::ready(())));
        }
        // Passing it through would only redirect it back here.
        if destination.ip().is_loopback() {
            return refuse(&worker, &stream, Some(destination), RejectReason::UnknownVirtualIp);
        }
        let outside = OutsideAddress { destination, network };
        Box::pin(self.serve_outside(worker, stream, outside, caller, registration)).await
    }

    /// Serves a connection to an address that no service has.
    async fn serve_outside(
        &self, worker: Arc<Worker>, mut stream: TcpStream, outside: OutsideAddress, caller: Caller,
        registration: Registration,
    ) -> ServeFuture {
        let destination = outside.destination;
        let (mut found, mut sent) = (HostMatch::Unknown, BytesMut::new());
        let (mut slot, mut callee, mut name, mut is_plain_http) = (None, None, None, false);
        let changes = worker.shared.config.changed();
        let take_slot = || admit(&self.passthrough_slots, &caller, &registration);
        if let Some(mut matcher) = self.host_matcher(&worker, &caller, destination).await {
            found = matcher.decide(&mut stream).await;
            slot = matches!(found, HostMatch::Silent).then(take_slot).flatten();
            if slot.is_some() {
                registration.set_check(AuthzCheck::Local(service_of(&caller)));
                found = tokio::select! {
                    found = matcher.decide_by_first_speaker(&mut stream, &outside, &mut callee) => found,
                    () = registration.close.closed() => HostMatch::Undecided,
                };
            }
            (name, is_plain_http) = (matcher.reader.name(), matcher.reader.is_plain_http());
            sent = matcher.reader.sent;
        }
        let admitted = match found {
            HostMatch::Found(service, host) => {
                worker.shared.non_service_limit.count(&caller, &registration);
                let source = worker.count_if_rejected(worker.identity_of_caller(caller, None));
                let stream = Raw::with_buffered(stream, sent);
                // Policy that allows an address allows every host there.
                if let Some(source) =
                    source.as_ref().ok().filter(|_| is_plain_http && !host.is_address())
                {
                    let (address, may_pass) = (destination, self.passthrough);
                    let first = InterceptedHost { service, host, address, may_pass };
                    return first.serve(worker, stream, source.clone(), registration);
                }
                let (host, address) = (Some(Box::new(host)), Some(destination));
                let target = Destination { host, address, is_plain_http, ..service.into() };
                return by_name::serve(worker, stream, source, target, registration);
            }
            HostMatch::Unknown if !self.passthrough => Err(RejectReason::PassthroughDisabled),
            HostMatch::Unknown => slot.or_else(take_slot).ok_or(RejectReason::PassthroughFull),
            HostMatch::OnlyByName => Err(RejectReason::OnlyByName),
            HostMatch::FormerAddress => Err(RejectReason::FormerAddress),
            HostMatch::Silent => Err(RejectReason::PassthroughFull),
            HostMatch::Undecided => Err(RejectReason::Undecided),
        };
        let slot = match admitted {
            Ok(slot) => slot,
            Err(reason) => {
                report_refusal(&worker, name_of(&caller), destination, reason);
                return refuse(&worker, &stream, Some(destination), reason);
            }
        };
        let src = name_of(&caller).to_owned();
        registration.set_check(AuthzCheck::Local(service_of(&caller)));
        let ends = PassthroughEnds { caller: stream, sent, outside, callee };
        let (source, close) =
            (worker.identity_of_caller(caller, None).ok(), registration.close.clone());
        let forbidden = until_forbidden(Arc::clone(&worker), source, destination, name, changes);
        let guard = async move {
            forbidden.await;
            close.close(Cut::Denied);
            std::future::pending::<()>().await;
        };
        ServeFuture(Box::pin(async move {
            tokio::select! {
                () = pass_through(worker, ends, src, (slot, registration)) => {}
                () = guard => {}
            }
        }))
    }

    /// Returns a matcher, if an external service may have a host at the port of `destination`.
    async fn host_matcher(
        &self, worker: &Arc<Worker>, caller: &Caller, destination: SocketAddr,
    ) -> Option<HostMatcher> {
        let wait = worker.shared.limits.first_use;
        // Without servers, only the very first connections wait.
        let deadline = *self.index_deadline.get_or_init(|| Instant::now() + wait);
        let index = worker.host_index(deadline).await?;
        (index.has_names_at(destination.port()) || index.in_network(destination).is_some()).then(
            || HostMatcher {
                worker: Arc::clone(worker),
                index,
                source: worker.identity_of_caller(caller.clone(), None).ok(),
                destination,
                may_pass: self.passthrough,
                reader: NameReader::new(),
            },
        )
    }
}

fn service_of(caller: &Caller) -> Option<ServiceName> {
    match caller {
        Caller::Service(service) => Some(service.clone()),
        Caller::Other { .. } | Caller::Unknown { .. } => None,
    }
}

/// Returns the name of `caller` in logs and flows.
pub(crate) fn name_of(caller: &Caller) -> &str {
    match caller {
        Caller::Service(service) => service.as_str(),
        Caller::Other { .. } | Caller::Unknown { .. } => "unknown",
    }
}

/// The caller that a passthrough connection counts against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PassthroughOwner {
    Service(ServiceName),
    User(u32),
    Unknown,
}

/// Takes a passthrough slot. At the limit, the caller with the most connections gets no more, and
/// loses its oldest one to any other caller.
fn admit(
    slots: &FairPool<PassthroughOwner>, caller: &Caller, registration: &Registration,
) -> Option<Slot<PassthroughOwner>> {
    let owner = match caller {
        Caller::Service(service) => PassthroughOwner::Service(service.clone()),
        Caller::Other { uid } => PassthroughOwner::User(*uid),
        Caller::Unknown { .. } => PassthroughOwner::Unknown,
    };
    let close = registration.close.clone();
    slots.try_admit_with(owner, move || close.close(Cut::Evicted))
}

/// Returns the connection's original destination, or `None` if that is the listener itself. The alias
/// of a virtual IP counts as that IP.
pub(super) fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let destination = dialed_address(stream)?;
    Some(SocketAddr::new(intercept::without_alias(destination.ip()), destination.port()))
}

fn dialed_address(stream: &TcpStream) -> Option<SocketAddr> {
    let local = stream.local_addr().ok()?;
    let destination = original_dst(stream).ok().flatten()?;
    let destination = SocketAddr::new(destination.ip().to_canonical(), destination.port());
    (destination != local).then_some(destination)
}

/// Tells `mesh status` and `mesh traffic denied` that `caller` may not reach `to` outside the mesh.
#[cold]
fn report_refusal(worker: &Worker, caller: &str, to: SocketAddr, reason: RejectReason) {
    const SHOWN_FOR: Duration = Duration::from_secs(300);
    let (rule, ends) = (reason.as_str().to_owned(), (caller, OUTSIDE));
    let error = RequestError::Denied { rule, caller: caller.into(), service: OUTSIDE.into() };
    let flow = Flow::outbound(ends, None, None, Some(&error));
    worker.recorder.cache.count_flow(&flow, Duration::ZERO);
    let message = format!("{caller} was refused a connection to {to}: {}", reason.hint());
    let condition = match reason {
        RejectReason::PassthroughFull | RejectReason::Undecided => {
            let fix = remedy::except_address(to.ip()).into();
            Condition::warning("connection_refused", caller.parse().ok(), message, fix)
        }
        // An operator has asked for these refusals.
        _ => Condition::notice("connection_refused", None, message),
    };
    worker.shared.members.report(&format!("{} {caller}", reason.as_str()), SHOWN_FOR, condition);
}

fn refuse(
    worker: &Worker, stream: &TcpStream, to: Option<SocketAddr>, reason: RejectReason,
) -> ServeFuture {
    worker.recorder.metrics.caller_refused(reason.as_str());
    let upstream = to.as_ref().map(|to| -> &dyn LogValue { to });
    worker.recorder.access_log.record(&AccessRecord {
        node: worker.recorder.access_log.node(),
        side: Side::Outbound.as_str(),
        src: "unknown",
        dst: OUTSIDE,
        code: "refused",
        flags: Some(reason.as_str()),
        common: None,
        grpc: None,
        verdict_and_transport: None,
        request: None,
        template: None,
        route: None,
        reason: Some(&reason.hint()),
        rule: None,
        at: None,
        upstream,
        trace: None,
        marks: None,
        duration: Duration::ZERO,
        sizes: ByteCounts::default(),
    });
    // A client that only checks whether the port is open gets an orderly close instead of a reset.
    if reason != RejectReason::Direct {
        stream.abort();
    }
    ServeFuture(Box::pin(std::future::ready(())))
}

/// A destination outside the mesh.
struct OutsideAddress {
    destination: SocketAddr,
    /// The container from whose network it is dialed, so that the engine's isolation still applies.
    network: Option<Arc<str>>,
}

/// The two ends of a connection that is passed through.
struct PassthroughEnds {
    caller: TcpStream,
    /// What has been read from the caller.
    sent: BytesMut,
    outside: OutsideAddress,
    /// The connection to the destination, if it is open already.
    callee: Option<TcpStream>,
}

/// Relays a connection to its original destination.
async fn pass_through(
    worker: Arc<Worker>, ends: PassthroughEnds, src: String,
    (slot, registration): (Slot<PassthroughOwner>, Registration),
) {
    let PassthroughEnds { caller, sent, outside, callee } = ends;
    let (destination, started_at) = (outside.destination, Instant::now());
    let connected = match callee {
        Some(callee) => Some(Ok(callee)),
        None => slot.run(connect(&caller, &outside)).await,
    };
    let connected = connected.unwrap_or_else(|| Err(io::ErrorKind::ConnectionAborted.into()));
    let (sent_bytes, mut caller) = (sent.len() as u64, Raw::with_buffered(caller, sent));
    let (code, bytes, cut, error) = match connected {
        Ok(mut callee) => {
            let _open = worker.recorder.count_open_stream(Side::Outbound, &src, OUTSIDE);
            // Unless the relay finishes, both ends get a reset.
            caller.abort();
            callee.abort();
            let (copied, ended) = tcp::copy(
                &mut caller,
                &mut callee,
                (tcp::StreamTimeouts::half_closed(PASSED_IDLE, true), None),
                &registration.close,
            )
            .await;
            if ended == tcp::StreamEnd::Done {
                caller.cancel_abort();
                callee.cancel_abort();
            }
            (ended.as_str(), Some(copied), ended.cut(), None)
        }
        Err(io_error) => {
            caller.abort();
            let dropped = sent_bytes + tcp::unread_bytes(caller.plain_socket());
            worker.report_dropped_outside(&src, destination, dropped);
            (
                "refused",
                None,
                None,
                Some(RequestError::Connect(format!("{destination}: {io_error}"))),
            )
        }
    };
    worker.recorder.observe(&RequestRecord {
        upstream: Some(&destination),
        error: error.as_ref(),
        cut,
        duration: started_at.elapsed(),
        bytes: tcp::RelayedBytes::sizes(bytes),
        ..RequestRecord::new(Side::Outbound, (&src, OUTSIDE), code)
    });
}

/// Connects to the original destination of `caller`. Enables TCP keepalive on both sides, because
/// the connection may be idle for a long time.
async fn connect(caller: &TcpStream, outside: &OutsideAddress) -> io::Result<TcpStream> {
    let mut dialing = std::pin::pin!(dial_outside(outside.network.as_deref(), outside.destination));
    let callee = match timeout(PASSED_CONNECT, &mut dialing).await {
        Err(_) if tcp::patience::has_closed(caller) => {
            timeout(tcp::patience::CONNECT_MAX, dialing).await
        }
        dialed => dialed,
    };
    let callee = callee.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    for stream in [caller, &callee] {
        stream.set_nodelay(true)?;
        set_socket_keepalive(stream, true)?;
    }
    Ok(callee)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::tracker::ConnectionTracker;

    #[test]
    fn one_user_cannot_keep_all_passthrough_slots() {
        let (slots, tracker) =
            (FairPool::new("connections", 4), ConnectionTracker::new(Default::default()));
        let open = |uid: u32| {
            let registration = tracker.register(AuthzCheck::Opening);
            admit(&slots, &Caller::Other { uid }, &registration).map(|slot| (slot, registration))
        };
        let flood: Vec<_> = (0..10).filter_map(|_| open(1)).collect();
        let other: Vec<_> = (0..10).filter_map(|_| open(2)).collect();
        assert_eq!((flood.len(), other.len()), (4, 2));
        let closed: Vec<_> = flood.iter().map(|(_, one)| one.close.is_closed()).collect();
        assert_eq!(closed, [true, true, false, false]);
    }
}
