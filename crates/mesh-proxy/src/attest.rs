//! Workload attestation: asks the kernel who owns a local connection and maps the owner to a
//! service.
//!
//! The kernel is queried at accept time, before any byte is read. `closed` keeps that possible for a
//! client that has already closed its socket.

mod cgroups;
mod closed;
mod kernel;
mod matching;
mod refusals;
mod sockets;
mod starts;
mod unix;
mod users;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use arc_swap::ArcSwap;
use cgroups::{CgroupIndex, CgroupLookup};
pub use closed::hold_back_fins;
pub(crate) use closed::{kernel_keeps_users, release_fin};
use kernel::SockDiagPool;
pub use matching::{AttestedCaller, Caller, CallerCgroup, CallerRule, Uid, UnknownReason, resolve};
use mesh_core::api::Condition;
use mesh_sys::sock_diag::TcpState;
use mesh_sys::sync::Unpoisoned;
use refusals::Refusals;
pub use sockets::{SocketLister, SocketsError};
pub use unix::UnixClient;
pub use users::{GETENT_TIMEOUT, UserError, uid_of};

/// Identifies the local service behind a connection. All workers share one instance.
///
/// The state is ephemeral, except for the rules, which come from the registrations.
#[derive(Debug)]
pub struct Callers {
    sock_diag: SockDiagPool,
    cgroup_root: Option<PathBuf>,
    /// The rules and the index of their units. They are swapped together, because an index only
    /// covers the units in its rules.
    rule_index: ArcSwap<RuleIndex>,
    refusals: Refusals,
}

#[derive(Debug)]
struct RuleIndex {
    rules: Vec<CallerRule>,
    /// `None` if no cgroup v2 tree is mounted. Never locked across an await.
    units: Option<Arc<Mutex<CgroupIndex>>>,
}

/// An error while setting up workload attestation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallersError {
    /// A sock_diag socket cannot be opened.
    #[error("cannot open sock_diag")]
    Kernel(#[source] io::Error),
    /// The mount table or the configured root cannot be read.
    #[error("cannot find the cgroup v2 tree")]
    Mounts(#[source] io::Error),
    /// The configured root is not a cgroup v2 mount.
    #[error("{root} is not a cgroup v2 mount", root = root.display())]
    NotCgroup2 {
        /// The configured root.
        root: PathBuf,
    },
}

/// Returns `configured` if it is in a cgroup v2 tree. Without one, detects the mount point.
///
/// # Errors
/// Returns `CallersError` if the mounts cannot be read or `configured` is something else.
pub fn find_cgroup_root(configured: Option<PathBuf>) -> Result<Option<PathBuf>, CallersError> {
    match configured {
        None => cgroups::find_root().map_err(CallersError::Mounts),
        Some(root) if cgroups::is_cgroup2(&root).map_err(CallersError::Mounts)? => Ok(Some(root)),
        Some(root) => Err(CallersError::NotCgroup2 { root }),
    }
}

impl Callers {
    /// Creates an attestor that applies `rules` in the calling thread's network namespace.
    ///
    /// `cgroup_root` is the cgroup v2 mount point; `None` detects it. On a host without one, any
    /// caller that could match a unit rule is unknown.
    ///
    /// # Errors
    /// Returns `CallersError` if the kernel cannot be queried or `cgroup_root` is not a cgroup v2
    /// mount.
    pub fn new(cgroup_root: Option<PathBuf>, rules: Vec<CallerRule>) -> Result<Self, CallersError> {
        let cgroup_root = find_cgroup_root(cgroup_root)?;
        let sock_diag = SockDiagPool::open().map_err(CallersError::Kernel)?;
        let rule_index = ArcSwap::from_pointee(RuleIndex::new(cgroup_root.as_ref(), rules));
        Ok(Self { sock_diag, cgroup_root, rule_index, refusals: Refusals::default() })
    }

    /// Applies `rules` to all connections that are identified after this call.
    pub fn set_rules(&self, rules: Vec<CallerRule>) {
        self.rule_index.store(Arc::new(RuleIndex::new(self.cgroup_root.as_ref(), rules)));
    }

    /// Returns the active rules.
    pub fn rules(&self) -> Vec<CallerRule> {
        self.rule_index.load().rules.clone()
    }

    /// Returns the cgroup v2 mount point, if there is one.
    pub fn cgroup_root(&self) -> Option<&Path> {
        self.cgroup_root.as_deref()
    }

    /// Returns whether systemd units can be identified, which requires a cgroup v2 mount.
    pub fn tells_units(&self) -> bool {
        self.cgroup_root.is_some()
    }

    /// Returns a notice for each recently refused caller, with its user and unit. Blocks the thread.
    pub fn refusal_notices(&self) -> Vec<Condition> {
        let list_units = || self.cgroup_root().map(sockets::units).unwrap_or_default();
        self.refusals.notices(Instant::now(), list_units)
    }

    /// Returns who owns the socket that `info` describes.
    pub fn owner_of(&self, info: &mesh_sys::sock_diag::SocketInfo) -> Caller {
        self.caller_at(Some(info.uid), info.cgroup_id, false)
    }

    /// Returns whether a local socket at `client` is still trying to connect to `server`.
    pub(crate) fn is_connecting(&self, client: SocketAddr, server: SocketAddr) -> bool {
        self.sock_diag.find(client, server).is_some_and(|found| found.state == TcpState::SYN_SENT)
    }

    /// Returns whether the kernel knows a local socket from `client` to `server`, in any state.
    pub(crate) fn has_socket(&self, client: SocketAddr, server: SocketAddr) -> bool {
        self.sock_diag.find(client, server).is_some()
    }

    /// Returns who owns the local socket at `client` that is trying to connect to `server`.
    pub(crate) fn connecting_caller(
        &self, client: SocketAddr, server: SocketAddr,
    ) -> Option<Caller> {
        let found = self.sock_diag.find(client, server)?;
        (found.state == TcpState::SYN_SENT).then(|| self.owner_of(&found))
    }

    /// Returns whether a socket of this host listens on `address`.
    pub(crate) fn has_listener(&self, address: SocketAddr) -> bool {
        let found = self.sock_diag.find(address, (address.ip(), 0).into());
        found.is_some_and(|found| found.state == TcpState::LISTEN)
    }

    /// Returns the addresses at which `port` has listeners.
    pub(crate) fn listeners_at(&self, port: u16) -> Vec<IpAddr> {
        let on_port = self.sock_diag.listeners().into_iter().filter(|at| at.port() == port);
        on_port.map(|address| address.ip().to_canonical()).collect()
    }

    /// Records that a request or connection was refused because of who made it.
    pub(crate) fn record_refusal(&self, uid: Option<u32>, reason: String) {
        self.refusals.record(uid, reason, Instant::now());
    }

    /// Identifies the peer of the TCP connection `accepted`. Call this right after accept, before
    /// reading.
    ///
    /// This is deliberately synchronous. It makes about six system calls that take tens of
    /// microseconds in total, which is cheaper than switching threads. Only the first caller from a
    /// new cgroup costs more, because the directories of the rules' units are rescanned, subject to
    /// a budget.
    pub fn identify_inline(&self, accepted: impl AsFd) -> Caller {
        self.identify(accepted.as_fd(), None)
    }

    /// Like `identify_inline`, for a redirected connection whose original destination is `original_dst`.
    pub(crate) fn identify_redirected_inline(
        &self, accepted: impl AsFd, original_dst: SocketAddr,
    ) -> Caller {
        self.identify(accepted.as_fd(), Some(original_dst))
    }

    fn identify(&self, accepted: BorrowedFd<'_>, original_dst: Option<SocketAddr>) -> Caller {
        let owner = match self.sock_diag.owner(accepted, original_dst) {
            Ok(owner) => owner,
            Err(reason) => return Caller::Unknown { reason },
        };
        let is_closed = owner.inode == 0;
        let uid = match is_closed && !kernel_keeps_users() {
            true => closed::stamped_user(accepted),
            false => Some(owner.uid),
        };
        let caller = self.caller_at(uid, owner.cgroup_id, is_closed);
        if let (Caller::Other { uid }, Some(id)) = (&caller, owner.cgroup_id) {
            self.refusals.note_cgroup(*uid, id);
        }
        caller
    }

    /// Returns the owner of a socket. The cgroup of one that `is_closed` may be gone.
    fn caller_at(&self, uid: Option<u32>, cgroup_id: Option<u64>, is_closed: bool) -> Caller {
        let rule_index = self.rule_index.load();
        let found = rule_index.find(cgroup_id, is_closed);
        let cgroup = CgroupLookup::place(found.as_ref());
        match uid {
            Some(uid) => resolve(AttestedCaller { uid, place: cgroup }, &rule_index.rules),
            None => matching::resolve_any_user(cgroup, &rule_index.rules),
        }
    }
}

impl CgroupLookup {
    fn place(found: Option<&Self>) -> CallerCgroup<'_> {
        match found {
            Some(Self::At(path)) => CallerCgroup::At(path),
            Some(Self::Elsewhere) => CallerCgroup::Elsewhere,
            Some(Self::Unresolved) => CallerCgroup::Unresolved,
            None => CallerCgroup::Unavailable,
        }
    }
}

impl RuleIndex {
    fn new(cgroup_root: Option<&PathBuf>, rules: Vec<CallerRule>) -> Self {
        let units = rules.iter().filter_map(|rule| rule.unit.clone()).collect();
        let index = cgroup_root.map(|root| CgroupIndex::new(root.clone(), units, Instant::now()));
        Self { rules, units: index.map(CgroupIndex::into_shared) }
    }

    /// Looks up a cgroup. Returns `None` if units cannot be identified.
    fn find(&self, cgroup: Option<u64>, may_be_gone: bool) -> Option<CgroupLookup> {
        let index = self.units.as_ref()?;
        let id = cgroup?;
        // A panic in the index leaves at worst a half-filled map, which the next walk replaces.
        let mut index = index.lock().unpoisoned();
        Some(match may_be_gone {
            true => index.find_if_seen(id, Instant::now()),
            false => index.find(id, Instant::now()),
        })
    }
}

#[cfg(test)]
mod tests;
