//! Chooses the source port of a connection to an application that sees its callers' addresses.
//!
//! An ident lookup (RFC 1413) names a connection by its ports, so a caller whose host answers such
//! lookups keeps its own port. Other callers do not: the kernel gives a port that was bound to no
//! other outgoing connection of the host, until a minute after its connection has ended.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The source ports that Linux's own NFS client uses. Lower ones are the last resort.
const PRIVILEGED_PORTS: Range<u16> = 665..1024;

/// At most this many ports are kept in each period, which leaves most of the host's 28,000 free.
const KEPT_MAX: u32 = 6_000;
const KEPT_PERIOD: Duration = Duration::from_secs(60);

/// What an application is to see of its caller's source port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SourcePort {
    /// Whether it is below 1024.
    pub(crate) is_privileged: bool,
    /// The port itself, if the application may look it up.
    pub(crate) exact: Option<u16>,
}

impl SourcePort {
    /// The port of ident.
    pub(crate) const IDENT: u16 = 113;

    /// Connects from the local address `source`. A port that is taken is replaced by another.
    pub(super) async fn connect(
        self, source: Option<IpAddr>, to: SocketAddr,
    ) -> io::Result<TcpStream> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        // Few other sockets have the dialed address as their own, so the port is likely to be free.
        if let Some(port) = self.exact.filter(|_| may_keep_port())
            && let Some(connected) = dial_if_free((source.unwrap_or(to.ip()), port), to).await
        {
            return connected;
        } else if !self.is_privileged {
            return mesh_http::dial(source.map(|ip| SocketAddr::new(ip, 0)), to).await;
        }
        let any = if to.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let count = PRIVILEGED_PORTS.len();
        let usual = PRIVILEGED_PORTS.cycle().skip(NEXT.fetch_add(1, Ordering::Relaxed) % count);
        for port in usual.take(count).chain((1..PRIVILEGED_PORTS.start).rev()) {
            if let Some(connected) = dial_if_free((source.unwrap_or(any), port), to).await {
                return connected;
            }
        }
        Err(io::Error::other("no source port below 1024 is free"))
    }
}

async fn dial_if_free(from: (IpAddr, u16), to: SocketAddr) -> Option<io::Result<TcpStream>> {
    let connected = mesh_http::dial(Some(from.into()), to).await;
    let kind = connected.as_ref().err().map(io::Error::kind);
    (!matches!(kind, Some(ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable))).then_some(connected)
}

fn may_keep_port() -> bool {
    static KEPT: Mutex<Option<(Instant, u32)>> = Mutex::new(None);
    let mut kept = KEPT.lock().unpoisoned();
    kept.take_if(|(since, _)| since.elapsed() >= KEPT_PERIOD);
    let (_, count) = kept.get_or_insert_with(|| (Instant::now(), 0));
    *count = count.saturating_add(1);
    *count <= KEPT_MAX
}
