//! The transparent listener, for connections that nftables redirects to the agent. If a mesh
//! service is at the original destination, the connection is handled like any other for that
//! service. Otherwise it is passed through to that address.

mod addresses;

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use addresses::AddressIndex;
use mesh_core::intercept::{self, Net, Ports};
use mesh_http::Transport;
use mesh_net::listeners::{Listeners, Listening};
use mesh_sys::original_dst::original_dst;
use mesh_telemetry::access_log::{AccessRecord, ByteCounts, LogValue};
use rustix::net::sockopt::set_socket_keepalive;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::accept::ConnectionSpread;
use super::{accept, virtual_ip};
use crate::attest::Caller;
use crate::config::TransparentSettings;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::error::{ProxyError, RequestError};
use crate::outbound::{ServeFuture, serve_target, set_up_and_serve};
use crate::tcp;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// Maximum concurrent passthrough connections to addresses outside the mesh.
const PASSED_MAX: usize = 4_096;

/// The connect timeout of a passthrough connection.
const PASSED_CONNECT: Duration = Duration::from_secs(15);

/// The idle timeout of a passthrough connection. It is long because neither end knows about the
/// agent.
const PASSED_IDLE: Duration = Duration::from_secs(24 * 3600);

/// The destination name, in logs and metrics, of a connection that is passed through. No service
/// can have this name.
const OUTSIDE: &str = "(outside)";

/// The listening sockets for redirected connections.
#[derive(Debug)]
pub(crate) struct TransparentListener {
    listeners: Vec<Listening<TcpListener>>,
    /// The port of the first listener.
    first: u16,
    hall: TransparentShared,
}

/// The state shared by all redirected connections.
#[derive(Debug)]
struct TransparentShared {
    addresses: AddressIndex,
    /// Whether connections to addresses outside the mesh are passed through.
    passes: bool,
    /// Limits the number of passthrough connections.
    places: Arc<Semaphore>,
    /// The user id of this process.
    own: u32,
    /// The address that this process probes to detect the redirect rule.
    sign: SocketAddr,
}

impl TransparentListener {
    /// Listens on the configured port and those after it, `intercept::PORTS` in total, and on the
    /// same ports of ::1 if the host has IPv6.
    ///
    /// # Errors
    /// Returns `ProxyError::Bind` if a port cannot be bound.
    pub(crate) fn open(
        redirected: TransparentSettings, sockets: &Listeners,
    ) -> Result<Self, ProxyError> {
        let TransparentSettings { address, passes } = redirected;
        let ports = intercept::ports_from(address.port()).unwrap_or(Ports::USUAL);
        let mut listeners = Vec::with_capacity(2 * usize::from(intercept::PORTS));
        for ip in [address.ip(), Ipv6Addr::LOCALHOST.into()] {
            for port in ports.iter() {
                let address = SocketAddr::new(ip, port);
                match sockets.tcp(address) {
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
        let hall = TransparentShared {
            addresses: AddressIndex::default(),
            passes,
            places: Arc::new(Semaphore::new(PASSED_MAX)),
            own: rustix::process::geteuid().as_raw(),
            sign: virtual_ip::rule_probe_address(ports.first()).into(),
        };
        Ok(Self { listeners, first: ports.first(), hall })
    }

    /// Serves connections until the proxy shuts down. The caller must keep the returned listeners
    /// alive.
    ///
    /// # Errors
    /// Fails if a listener cannot be shared between the workers.
    pub(crate) fn serve(self, workers: &[Arc<Worker>]) -> io::Result<Vec<Listening<TcpListener>>> {
        let hall = Arc::new(self.hall);
        for (number, listener) in self.listeners.iter().enumerate() {
            let hall = Arc::clone(&hall);
            let serve = move |proxy: Arc<Worker>, stream, _| {
                let registered = proxy.connections.register(AuthzCheck::Opening);
                let hall = Arc::clone(&hall);
                set_up_and_serve(Box::pin(
                    async move { hall.serve(proxy, stream, registered).await },
                ))
            };
            // The kernel picks the first free port, which is almost always the very first.
            let at = match listener.local_addr()?.port() == self.first {
                true => 0..workers.len(),
                false => number % workers.len()..number % workers.len() + 1,
            };
            let stop = &workers[0].shared.closing;
            accept::accept_at(workers, at, listener, ConnectionSpread::Near, stop, serve)?;
        }
        Ok(self.listeners)
    }
}

/// The reason a redirected connection is closed immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RejectReason {
    /// The client connected to the listener directly, without being redirected.
    Direct,
    /// The connection is the agent's own and would loop forever.
    Own,
    /// The destination is a virtual IP that belongs to no service, at least on this port.
    Name,
    /// No service is at the destination, and passthrough is disabled.
    Outside,
    /// The limit on passthrough connections is reached.
    Crowded,
}

impl RejectReason {
    fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "not_redirected",
            Self::Own => "agents_own",
            Self::Name => "unknown_name",
            Self::Outside => "outside",
            Self::Crowded => "crowded",
        }
    }

    fn hint(self) -> &'static str {
        match self {
            Self::Direct => {
                "only connections that `mesh intercept apply` redirects are served here"
            }
            Self::Own => "name the agent's user in intercept.toml: agent = \"mesh-agent\"",
            Self::Name => {
                "a service's virtual IP only serves port 80 (for HTTP services) and the ports of its instances"
            }
            Self::Outside => "intercept_others is \"refuse\", and no known service is there",
            Self::Crowded => {
                "too many passthrough connections; narrow `to` and `ports` in intercept.toml"
            }
        }
    }
}

impl TransparentShared {
    async fn serve(
        &self, proxy: Arc<Worker>, stream: TcpStream, registered: Registration,
    ) -> ServeFuture {
        let Some(dialled) = original_destination(&stream) else {
            return refuse(&proxy, &stream, None, RejectReason::Direct);
        };
        if dialled == self.sign {
            return ServeFuture(Box::pin(std::future::ready(())));
        }
        // Identify the caller before reading or waiting for anything.
        let caller = proxy.shared.callers.identify_redirected_inline(&stream, dialled);
        if matches!(caller, Caller::Other { uid } if uid == self.own) {
            return refuse(&proxy, &stream, Some(dialled), RejectReason::Own);
        }
        if let Some(target) = self.addresses.find(&proxy.load(), dialled) {
            let source = proxy.count_if_rejected(proxy.identity_of_caller(caller, None));
            return serve_target(proxy, stream, source, target, registered).await;
        }
        // Passing it through would only redirect it back here.
        if Net::NAMES.contains(dialled.ip()) {
            return refuse(&proxy, &stream, Some(dialled), RejectReason::Name);
        }
        if !self.passes {
            return refuse(&proxy, &stream, Some(dialled), RejectReason::Outside);
        }
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            return refuse(&proxy, &stream, Some(dialled), RejectReason::Crowded);
        };
        let (src, service) = match caller {
            Caller::Service(service) => (service.to_string(), Some(service)),
            Caller::Other { .. } | Caller::Unknown { .. } => ("unknown".to_owned(), None),
        };
        registered.set_check(AuthzCheck::Local(service));
        ServeFuture(Box::pin(pass_through(proxy, stream, dialled, src, (place, registered))))
    }
}

/// Returns the connection's original destination, or `None` if that is the listener itself.
fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let own = stream.local_addr().ok()?;
    let dialled = original_dst(stream).ok().flatten()?;
    let dialled = SocketAddr::new(dialled.ip().to_canonical(), dialled.port());
    (dialled != own).then_some(dialled)
}

fn refuse(
    proxy: &Worker, stream: &TcpStream, to: Option<SocketAddr>, why: RejectReason,
) -> ServeFuture {
    proxy.recorder.metrics.caller_refused(why.as_str());
    let upstream = to.as_ref().map(|to| -> &dyn LogValue { to });
    proxy.recorder.access_log.record(&AccessRecord {
        node: proxy.recorder.access_log.node(),
        side: Side::Outbound.as_str(),
        src: "unknown",
        dst: OUTSIDE,
        code: "refused",
        flags: Some(why.as_str()),
        common: None,
        grpc: None,
        passage: None,
        request: None,
        template: None,
        route: None,
        why: Some(&why.hint()),
        rule: None,
        at: None,
        upstream,
        trace: None,
        marks: None,
        took: Duration::ZERO,
        sizes: ByteCounts::default(),
    });
    // A client that only checks whether the port is open gets an orderly close instead of a reset.
    if why != RejectReason::Direct {
        stream.abort();
    }
    ServeFuture(Box::pin(std::future::ready(())))
}

/// Relays a connection to its original destination.
async fn pass_through(
    proxy: Arc<Worker>, mut caller: TcpStream, dialled: SocketAddr, src: String,
    (_place, registered): (OwnedSemaphorePermit, Registration),
) {
    let began = Instant::now();
    let (code, bytes, refusal) = match connect(&caller, dialled).await {
        Ok(mut callee) => {
            let _open = proxy.recorder.count_open_stream(Side::Outbound, &src, OUTSIDE);
            let (copied, ended) =
                tcp::copy(&mut caller, &mut callee, (PASSED_IDLE.into(), None), &registered.close)
                    .await;
            if ended != tcp::StreamEnd::Done {
                callee.abort();
                caller.abort();
            }
            (ended.as_str(), Some(copied), None)
        }
        Err(why) => {
            caller.abort();
            ("refused", None, Some(RequestError::Connect(format!("{dialled}: {why}"))))
        }
    };
    proxy.recorder.observe(&RequestRecord {
        upstream: Some(&dialled),
        refusal: refusal.as_ref(),
        took: began.elapsed(),
        bytes: tcp::RelayedBytes::sizes(bytes),
        ..RequestRecord::new(Side::Outbound, (&src, OUTSIDE), code)
    });
}

/// Connects to the original destination of `caller`. Enables TCP keepalive on both sides, because
/// the connection may be idle for a long time.
async fn connect(caller: &TcpStream, dialled: SocketAddr) -> io::Result<TcpStream> {
    let connecting = timeout(PASSED_CONNECT, TcpStream::connect(dialled));
    let callee = connecting.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    for stream in [caller, &callee] {
        stream.set_nodelay(true)?;
        set_socket_keepalive(stream, true)?;
    }
    Ok(callee)
}
