//! What the workers share for clustered services. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::diagnosis::ProblemKind;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_net::local_app::probe_port;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::firewall::Firewall;
use super::source_nat::SourceNat;

/// Maximum number of entries in each table.
const ENTRIES_MAX: usize = 4_096;

/// A local port that does not respond within this time has a full backlog, and counts as open.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The kernel completes a local handshake at once, unless it drops a packet.
const LOOPBACK_WAIT: Duration = Duration::from_millis(50);

/// How often a connection is tried while its rule keeps disappearing. Two processes replace each
/// other's rules for a moment during a hot restart.
const NAT_ATTEMPTS: usize = 3;

/// The source ports that Linux's own NFS client uses. Lower ones are the last resort.
const PRIVILEGED_PORTS: Range<u16> = 665..1024;

/// Identifies an instance in the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceTarget {
    /// Its service.
    pub service: ServiceName,
    /// Its node.
    pub node: NodeName,
    /// Its name on that node.
    pub instance: InstanceId,
}

/// The state for clustered services.
#[derive(Debug, Default)]
pub(crate) struct MemberState {
    pub(crate) firewall: Firewall,
    nat: SourceNat,
    /// By what they are about, the promises that this host cannot keep, and until when they count.
    faults: Mutex<BTreeMap<String, (Instant, Condition)>>,
}

impl MemberState {
    /// Connects to `destination` from `source`, which `is_local` to this host or else belongs to a
    /// caller on another. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails rather than connect from another address.
    pub(crate) async fn connect_from(
        &self, (source, is_local): (IpAddr, bool), destination: SocketAddr, is_privileged: bool,
    ) -> io::Result<TcpStream> {
        if is_local {
            // The kernel chooses the source itself if it is the destination, and then has more ports.
            return connect(
                (source != destination.ip()).then_some(source),
                destination,
                is_privileged,
            )
            .await;
        }
        let (mut lost_at, mut attempts) = (None, 0);
        loop {
            let port = self.nat.port_for(&self.firewall, (source, destination), lost_at).await?;
            attempts += 1;
            let connected =
                match timeout(LOOPBACK_WAIT, connect(None, port.address, is_privileged)).await {
                    Ok(connected) => connected,
                    // A listener that is bound to an interface cannot reply to a loopback address. Other
                    // connections do not bind, because that would leave them fewer ports.
                    Err(_) => connect(Some(destination.ip()), port.address, is_privileged).await,
                };
            match connected {
                // The application is there, so the rule was flushed.
                Err(error)
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && attempts < NAT_ATTEMPTS
                        && is_listening(destination).await =>
                {
                    lost_at = Some(Instant::now());
                }
                connected => return connected,
            }
        }
    }

    /// Reports an outage about `subject` for the time `lasting`, and logs it if it is new.
    pub(crate) fn report_fault(
        &self, subject: &str, lasting: Duration, service: Option<&ServiceName>,
        (message, fix): (String, &str),
    ) {
        let kind = ProblemKind::ClusterUnsupported.as_str();
        self.report(
            subject,
            lasting,
            Condition::outage(kind, service.cloned(), message, fix.to_owned()),
        );
    }

    /// Like `report_fault`, for any condition.
    pub(crate) fn report(&self, subject: &str, lasting: Duration, fault: Condition) {
        let mut faults = self.current_faults();
        if !faults.contains_key(subject) {
            if faults.len() >= ENTRIES_MAX {
                return;
            }
            tracing::error!(reported = true, "{}; {}", fault.message, fault.fix);
        }
        faults.insert(subject.to_owned(), (Instant::now() + lasting, fault));
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.current_faults().values().map(|(_, fault)| fault.clone()).collect()
    }

    fn current_faults(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, Condition)>> {
        let (mut faults, now) = (self.faults.lock().unpoisoned(), Instant::now());
        faults.retain(|_, (until, _)| now < *until);
        faults
    }
}

/// Connects from the local address `source`, and from a free one of `PRIVILEGED_PORTS` if `is_privileged`.
async fn connect(
    source: Option<IpAddr>, to: SocketAddr, is_privileged: bool,
) -> io::Result<TcpStream> {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    if !is_privileged {
        return mesh_http::dial(source.map(|ip| SocketAddr::new(ip, 0)), to).await;
    }
    let any = if to.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let count = PRIVILEGED_PORTS.len();
    let usual = PRIVILEGED_PORTS.cycle().skip(NEXT.fetch_add(1, Ordering::Relaxed) % count);
    for port in usual.take(count).chain((1..PRIVILEGED_PORTS.start).rev()) {
        match mesh_http::dial(Some(SocketAddr::new(source.unwrap_or(any), port)), to).await {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable
                ) => {}
            connected => return connected,
        }
    }
    Err(io::Error::other("no source port below 1024 is free"))
}

/// Returns whether something listens on the local `address`. The application sees no connection.
pub(crate) async fn is_listening(address: SocketAddr) -> bool {
    !matches!(timeout(PROBE_TIMEOUT, probe_port(address)).await, Ok(Err(_)))
}
