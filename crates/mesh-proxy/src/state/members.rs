//! What the workers share for clustered and transparent services. State kind: *ephemeral*.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::{Condition, Severity};
use mesh_core::diagnosis::ProblemKind;
use mesh_core::intercept::CarriedCall;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::revision::Revision;
use mesh_net::local_app::probe_port;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::firewall::Firewall;
use super::source_nat::SourceNat;
use super::source_port::SourcePort;
use crate::attest::Callers;

/// Maximum number of entries in each table.
const ENTRIES_MAX: usize = 4_096;

const LOSS_WARNED: Duration = Duration::from_secs(60);
const LOSS_NOTED: Duration = Duration::from_secs(3_600);
/// Begins the subject of the notice that follows a warning.
const EARLIER: &str = "earlier ";

/// A local port that does not respond within this time has a full backlog, and counts as open.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The kernel completes a local handshake at once, unless it drops a packet.
const LOOPBACK_WAIT: Duration = Duration::from_millis(50);

/// How often a connection is tried while its rule keeps disappearing. Two processes replace each
/// other's rules for a moment during a hot restart.
const NAT_ATTEMPTS: usize = 3;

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

/// The addresses between which a caller would have connected without the mesh. Its link takes the
/// same path, so that the traffic stays on its network and reaches whoever has the address now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostPath {
    /// `None` for a caller in another network namespace.
    pub(crate) source: Option<IpAddr>,
    pub(crate) dialed: IpAddr,
}

/// How the connections of one caller reach an application that sees their source address.
#[derive(Debug)]
pub(crate) struct SourceRoute {
    /// What it was computed from: the instance's declared address, and the config's revision.
    pub(crate) key: (SocketAddr, Revision),
    pub(crate) source: IpAddr,
    /// Whether `source` is an address of this host.
    pub(crate) is_local: bool,
    /// Where the application is dialed.
    pub(crate) address: SocketAddr,
    /// The address under which the connections are pooled.
    pub(crate) pool_address: SocketAddr,
    /// Whether a call by name may go to the declared address if the application listens only on
    /// loopback.
    pub(crate) may_use_loopback: bool,
    /// The service, if it is transparent and the caller is on another host.
    pub(crate) transparent: Option<ServiceName>,
    pub(crate) members: Arc<MemberState>,
    pub(crate) callers: Arc<Callers>,
}

/// The service of each call, and whether its last attempt has connected.
pub(crate) type CarriedCalls = BTreeMap<CarriedCall, (ServiceName, bool)>;

/// The state for clustered and transparent services.
#[derive(Debug, Default)]
pub(crate) struct MemberState {
    pub(crate) firewall: Firewall,
    /// The addresses whose handshakes the helper holds, or `None` if it has not confirmed any.
    pub(crate) held: watch::Sender<Option<BTreeSet<(IpAddr, u16, u16)>>>,
    nat: SourceNat,
    /// By what they are about, the promises that this host cannot keep, and until when they count.
    faults: Mutex<BTreeMap<String, (Instant, Condition)>>,
    /// The calls to transparent services that are yet to be compared with the host's firewall.
    carried: Mutex<CarriedCalls>,
}

impl MemberState {
    /// Notes `call` to the transparent `service`, and whether it `is_connected` yet.
    pub(crate) fn note_carried(
        &self, call: CarriedCall, service: &ServiceName, is_connected: bool,
    ) {
        let mut carried = self.carried.lock().unpoisoned();
        if let Some(known) = carried.get_mut(&call) {
            known.1 = is_connected;
        } else if carried.len() < CarriedCall::CHECKED_MAX && !call.peer().is_loopback() {
            carried.insert(call, (service.clone(), is_connected));
        }
    }

    pub(crate) fn take_carried(&self) -> CarriedCalls {
        std::mem::take(&mut *self.carried.lock().unpoisoned())
    }

    /// Connects to `destination` from `source`, which `is_local` to this host or else belongs to a
    /// caller on another. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails rather than connect from another address.
    pub(crate) async fn connect_from(
        &self, (source, is_local): (IpAddr, bool), destination: SocketAddr, from: SourcePort,
    ) -> io::Result<TcpStream> {
        if is_local {
            // The kernel chooses the source itself if it is the destination, and then has more ports.
            let source = (source != destination.ip()).then_some(source);
            return SourcePort { exact: None, ..from }.connect(source, destination).await;
        }
        let (mut lost_at, mut attempts) = (None, 0);
        loop {
            let port = self.nat.port_for(&self.firewall, (source, destination), lost_at).await?;
            attempts += 1;
            let connected = match timeout(LOOPBACK_WAIT, from.connect(None, port.address)).await {
                Ok(connected) => connected,
                // A listener that is bound to an interface cannot reply to a loopback address. Other
                // connections do not bind, because that would leave them fewer ports.
                Err(_) => from.connect(Some(destination.ip()), port.address).await,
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
            match fault.severity {
                Severity::Outage | Severity::Warning => {
                    tracing::error!(reported = true, "{}; {}", fault.message, fault.fix);
                }
                _ => tracing::info!("{}", fault.message),
            }
        }
        faults.insert(subject.to_owned(), (Instant::now() + lasting, fault));
    }

    /// Reports a `loss` that is over: as a warning at first, and then as a notice. A script that
    /// waits for a clean status after a restart is so not held up for long.
    pub(crate) fn report_loss(&self, subject: &str, loss: Condition) {
        let message = format!("{}; {}", loss.message, loss.fix);
        let notice = Condition::notice(&loss.kind, loss.service.clone(), message);
        self.report(subject, LOSS_WARNED, loss);
        self.report(&format!("{EARLIER}{subject}"), LOSS_NOTED, notice);
    }

    pub(crate) fn is_reported(&self, subject: &str) -> bool {
        self.faults
            .lock()
            .unpoisoned()
            .get(subject)
            .is_some_and(|(until, _)| Instant::now() < *until)
    }

    /// Ends the reports for which `is_over` is true.
    pub(crate) fn withdraw(&self, is_over: impl Fn(&Condition) -> bool) {
        self.faults.lock().unpoisoned().retain(|_, (_, fault)| !is_over(fault));
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let faults = self.current_faults();
        let is_repeated =
            |subject: &str| subject.strip_prefix(EARLIER).is_some_and(|it| faults.contains_key(it));
        let distinct = faults.iter().filter(|(subject, _)| !is_repeated(subject));
        distinct.map(|(_, (_, fault))| fault.clone()).collect()
    }

    fn current_faults(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, Condition)>> {
        let (mut faults, now) = (self.faults.lock().unpoisoned(), Instant::now());
        faults.retain(|_, (until, _)| now < *until);
        faults
    }
}

/// Returns whether something listens on the local `address`. The application sees no connection.
pub(crate) async fn is_listening(address: SocketAddr) -> bool {
    !matches!(timeout(PROBE_TIMEOUT, probe_port(address)).await, Ok(Err(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loss_is_a_warning_and_then_a_notice() {
        let state = MemberState::default();
        let severities = || Vec::from_iter(state.conditions().iter().map(|fault| fault.severity));
        state.report_loss("a", Condition::warning("lost", None, "text".into(), "fix".into()));
        assert_eq!(severities(), [Severity::Warning]);
        tokio::time::advance(LOSS_WARNED).await;
        assert_eq!(severities(), [Severity::Notice]);
        tokio::time::advance(LOSS_NOTED).await;
        assert_eq!(severities(), []);
    }
}
