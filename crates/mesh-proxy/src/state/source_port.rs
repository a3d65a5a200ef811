//! Chooses the source port of a connection to an application that sees its callers' addresses.
//!
//! An ident lookup (RFC 1413) names a connection by its ports, so a caller whose host answers such
//! lookups keeps its own port. Other callers do not: the kernel gives a port that was bound to no
//! other outgoing connection of the host, until a minute after its connection has ended.
//!
//! If the port cannot be kept, its replacement is one that Linux gives to no outgoing connection. A
//! lookup then fails, instead of naming the user of another connection.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::members::SourceRoute;

/// The source ports that Linux's own NFS client uses. Lower ones are the last resort.
const PRIVILEGED_PORTS: RangeInclusive<u16> = 665..=1023;

/// The ports above the default of `net.ipv4.ip_local_port_range`.
const REPLACEMENT_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// How long status shows that a port was replaced.
const SHOWN_FOR: Duration = Duration::from_secs(300);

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
        } else if !self.is_privileged && self.exact.is_none() {
            return mesh_http::dial(source.map(|ip| SocketAddr::new(ip, 0)), to).await;
        }
        let any = if to.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let (ports, last_resort) = match self.is_privileged {
            true => (PRIVILEGED_PORTS, 1..*PRIVILEGED_PORTS.start()),
            false => (REPLACEMENT_PORTS, 0..0),
        };
        let count = ports.len();
        let usual = ports.cycle().skip(NEXT.fetch_add(1, Ordering::Relaxed) % count);
        for port in usual.take(count).chain(last_resort.rev()) {
            if let Some(connected) = dial_if_free((source.unwrap_or(any), port), to).await {
                return connected;
            }
        }
        match self.is_privileged {
            true => Err(io::Error::other("no source port below 1024 is free")),
            false => mesh_http::dial(source.map(|ip| SocketAddr::new(ip, 0)), to).await,
        }
    }

    /// Tells `mesh status` if `stream` lacks the exact port. It is a notice, because few
    /// applications make lookups.
    pub(crate) fn report_if_replaced(self, stream: &TcpStream, route: &SourceRoute) {
        let Some((port, service)) = self.exact.zip(route.transparent.as_ref()) else { return };
        if stream.local_addr().is_ok_and(|local| local.port() != port) {
            let message = format!(
                "an ident lookup of {service} would fail for a call from {}, because its source \
                 port was taken on this host, or over {KEPT_MAX} ports were kept in a minute",
                route.source
            );
            let notice = Condition::notice("source_port_replaced", Some(service.clone()), message);
            route.members.report(&format!("ident {service}"), SHOWN_FOR, notice);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn port_beyond_the_limit_is_replaced_until_the_next_period() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (source, to) = ("127.0.0.77".parse().ok(), listener.local_addr().unwrap());
        let port = SourcePort { is_privileged: false, exact: Some(20_113) };
        let seen = async || port.connect(source, to).await.unwrap().local_addr().unwrap().port();
        assert_eq!((0..=KEPT_MAX).filter(|_| may_keep_port()).count(), KEPT_MAX as usize);
        assert!(REPLACEMENT_PORTS.contains(&seen().await));
        tokio::time::advance(KEPT_PERIOD).await;
        assert_eq!(seen().await, 20_113);
    }
}
