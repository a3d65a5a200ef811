//! Connections that the packet filter brings here though their callers dialled another address: to
//! the service of the mesh that is there, as any other call of it, or else to the address itself.

mod addresses;

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use addresses::Addresses;
use mesh_core::intercept::{self, Net, Ports};
use mesh_http::Transport;
use mesh_net::listeners::{Listeners, Listening};
use mesh_sys::original_dst::original_dst;
use mesh_telemetry::access_log::{Ended, Sizes, Tell};
use rustix::net::sockopt::set_socket_keepalive;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::accept::Share;
use super::{accept, virtual_ip};
use crate::attest::Caller;
use crate::config::Redirected;
use crate::connection::tracker::{Check, Registered};
use crate::error::{ProxyError, Refusal};
use crate::outbound::{Serving, opened, serve_target};
use crate::tcp;
use crate::telemetry::metrics::{Record, Side};
use crate::worker::Worker;

/// Connections carried at once to addresses where no service of the mesh is.
const PASSED_MAX: usize = 4_096;

/// For one of them to be made.
const PASSED_CONNECT: Duration = Duration::from_secs(15);

/// After this without a byte it ends: long, for its ends know nothing of an agent between them.
const PASSED_IDLE: Duration = Duration::from_secs(24 * 3600);

/// What stands for the callee, in logs and metrics, of a connection that leaves the mesh as it is. No
/// service can have this name.
const OUTSIDE: &str = "(outside)";

/// Where redirected connections arrive.
#[derive(Debug)]
pub(crate) struct Door {
    listeners: Vec<Listening<TcpListener>>,
    /// The port of the first.
    first: u16,
    hall: Hall,
}

/// What its connections share.
#[derive(Debug)]
struct Hall {
    addresses: Addresses,
    /// Whether connections to others than services go on.
    passes: bool,
    /// Places of those that do.
    places: Arc<Semaphore>,
    /// The user whom this process runs as.
    own: u32,
    /// Where this process connects to see whether it is brought here.
    sign: SocketAddr,
}

impl Door {
    /// Listens on the address and the [ports after it](intercept::PORTS), and on the same ports of ::1
    /// if the host has that.
    ///
    /// # Errors
    /// [`ProxyError::Bind`]
    pub(crate) fn open(redirected: Redirected, sockets: &Listeners) -> Result<Self, ProxyError> {
        let Redirected { address, passes } = redirected;
        let ports = intercept::ports_from(address.port()).unwrap_or(Ports::USUAL);
        let mut listeners = Vec::with_capacity(2 * usize::from(intercept::PORTS));
        for ip in [address.ip(), Ipv6Addr::LOCALHOST.into()] {
            for port in ports.iter() {
                let address = SocketAddr::new(ip, port);
                match sockets.tcp(address) {
                    Ok(listener) => listeners.push(listener),
                    // what is redirected there would be another program's to read
                    Err(source) if ip.is_ipv4() || source.kind() == io::ErrorKind::AddrInUse => {
                        let (purpose, key) = ("redirected connections", "intercept");
                        return Err(ProxyError::Bind { address, purpose, key, source });
                    }
                    Err(error) => {
                        tracing::info!(%error, "no redirected connections of IPv6");
                        break;
                    }
                }
            }
        }
        let hall = Hall {
            addresses: Addresses::default(),
            passes,
            places: Arc::new(Semaphore::new(PASSED_MAX)),
            own: rustix::process::geteuid().as_raw(),
            sign: virtual_ip::sign(ports.first()).into(),
        };
        Ok(Self { listeners, first: ports.first(), hall })
    }

    /// Serves what arrives until the proxy closes. The listeners are the caller's to keep.
    ///
    /// # Errors
    /// If a listener cannot be shared.
    pub(crate) fn serve(self, workers: &[Arc<Worker>]) -> io::Result<Vec<Listening<TcpListener>>> {
        let hall = Arc::new(self.hall);
        for (number, listener) in self.listeners.iter().enumerate() {
            let hall = Arc::clone(&hall);
            let serve = move |proxy: Arc<Worker>, stream, _| {
                let registered = proxy.connections.register(Check::Opening);
                let hall = Arc::clone(&hall);
                opened(Box::pin(async move { hall.serve(proxy, stream, registered).await }))
            };
            // the kernel takes the first that is free, which is nearly always the first of all
            let at = match listener.local_addr()?.port() == self.first {
                true => 0..workers.len(),
                false => number % workers.len()..number % workers.len() + 1,
            };
            let stop = &workers[0].closing;
            accept::accept_at(workers, at, listener, Share::Near, stop, serve)?;
        }
        Ok(self.listeners)
    }
}

/// Why a connection is closed at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stray {
    /// It was not redirected: somebody dialled the listener itself.
    Direct,
    /// It is this agent's own, and would come back for ever.
    Own,
    /// It is for a name of the mesh that no service has, at least on this port.
    Name,
    /// No service is at the address, and others are refused.
    Outside,
    /// Too many go on to other addresses already.
    Crowded,
}

impl Stray {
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
                "names lead to port 80 of services of HTTP, and to the ports of their instances"
            }
            Self::Outside => "intercept_others is \"refuse\", and no known service is there",
            Self::Crowded => "take less by `to` and `ports` in intercept.toml",
        }
    }
}

impl Hall {
    async fn serve(
        &self, proxy: Arc<Worker>, stream: TcpStream, registered: Registered,
    ) -> Serving {
        let Some(dialled) = dialled(&stream) else {
            return refuse(&proxy, &stream, None, Stray::Direct);
        };
        if dialled == self.sign {
            return Serving(Box::pin(std::future::ready(())));
        }
        // before a byte is read, and before anything is waited for
        let caller = proxy.callers.identify_redirected_inline(&stream, dialled);
        if matches!(caller, Caller::Other { uid } if uid == self.own) {
            return refuse(&proxy, &stream, Some(dialled), Stray::Own);
        }
        if let Some(target) = self.addresses.find(&proxy.load(), dialled) {
            let source = proxy.told(proxy.source_of(caller, None));
            return serve_target(proxy, stream, source, target, registered).await;
        }
        // it would only come back
        if Net::NAMES.contains(dialled.ip()) {
            return refuse(&proxy, &stream, Some(dialled), Stray::Name);
        }
        if !self.passes {
            return refuse(&proxy, &stream, Some(dialled), Stray::Outside);
        }
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            return refuse(&proxy, &stream, Some(dialled), Stray::Crowded);
        };
        let (src, service) = match caller {
            Caller::Service(service) => (service.to_string(), Some(service)),
            Caller::Other { .. } | Caller::Unknown { .. } => ("unknown".to_owned(), None),
        };
        registered.becomes(Check::Local(service));
        Serving(Box::pin(pass(proxy, stream, dialled, src, (place, registered))))
    }
}

/// Where the caller believes to be connected to; `None` if that is the listener itself.
fn dialled(stream: &TcpStream) -> Option<SocketAddr> {
    let own = stream.local_addr().ok()?;
    let dialled = original_dst(stream).ok().flatten()?;
    let dialled = SocketAddr::new(dialled.ip().to_canonical(), dialled.port());
    (dialled != own).then_some(dialled)
}

fn refuse(proxy: &Worker, stream: &TcpStream, to: Option<SocketAddr>, why: Stray) -> Serving {
    proxy.metrics.caller_refused(why.as_str());
    let upstream = to.as_ref().map(|to| -> &dyn Tell { to });
    proxy.access_log.see(&Ended {
        node: proxy.access_log.node(),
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
        sizes: Sizes::default(),
    });
    // who only looks whether somebody listens here sees an orderly end
    if why != Stray::Direct {
        stream.abort();
    }
    Serving(Box::pin(std::future::ready(())))
}

/// Carries a connection to where it was going.
async fn pass(
    proxy: Arc<Worker>, mut caller: TcpStream, dialled: SocketAddr, src: String,
    (_place, registered): (OwnedSemaphorePermit, Registered),
) {
    let began = Instant::now();
    let (code, bytes, refusal) = match connect(&caller, dialled).await {
        Ok(mut callee) => {
            let _open = proxy.open(Side::Outbound, &src, OUTSIDE);
            let (copied, ended) =
                tcp::copy(&mut caller, &mut callee, (PASSED_IDLE.into(), None), &registered.close)
                    .await;
            if ended != tcp::Ended::Done {
                callee.abort();
                caller.abort();
            }
            (ended.as_str(), Some(copied), None)
        }
        Err(why) => {
            caller.abort();
            ("refused", None, Some(Refusal::Connect(format!("{dialled}: {why}"))))
        }
    };
    proxy.observe(&Record {
        upstream: Some(&dialled),
        refusal: refusal.as_ref(),
        took: began.elapsed(),
        bytes: bytes.into(),
        ..Record::new(Side::Outbound, (&src, OUTSIDE), code)
    });
}

/// Connects to where `caller` was going. Both ends are watched by the kernel, for a connection may be
/// silent for long.
async fn connect(caller: &TcpStream, dialled: SocketAddr) -> io::Result<TcpStream> {
    let connecting = timeout(PASSED_CONNECT, TcpStream::connect(dialled));
    let callee = connecting.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    for stream in [caller, &callee] {
        stream.set_nodelay(true)?;
        set_socket_keepalive(stream, true)?;
    }
    Ok(callee)
}
