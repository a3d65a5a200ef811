//! A daemon's listening sockets, which outlive its processes.
//!
//! Each socket is created once. systemd keeps a copy in its file descriptor store, and the next
//! process continues with the same open file, so a connection that arrives while no process is
//! running waits in the kernel instead of being refused. Every listening socket of a daemon is
//! created here.
//!
//! The sockets themselves are the only state that survives a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use mesh_sys::sync::Unpoisoned;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, getsockname, listen, socket_with,
    sockopt,
};

use crate::limits::listeners::{BACKLOG, FREE_POLL, FREE_WITHIN, NAME_BYTES_MAX};
use crate::notify;

/// The listening sockets of one process, shared by all clones.
///
/// By default they belong only to this process and are closed when their listener is dropped.
#[derive(Clone, Debug, Default)]
pub struct Listeners(Arc<Mutex<ListenersState>>);

#[derive(Debug, Default)]
struct ListenersState {
    fd_store: FdStore,
    /// Sockets inherited from the previous process and not yet claimed.
    inherited: BTreeMap<ListenAddress, OwnedFd>,
    /// Duplicates of the sockets in use, so that they can be handed over.
    open: BTreeMap<ListenAddress, OwnedFd>,
    /// The sockets that systemd stores.
    stored: BTreeSet<ListenAddress>,
}

/// Where copies of the sockets are stored for the next process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FdStore {
    /// They are not stored.
    #[default]
    Disabled,
    /// In systemd, once this process becomes the service's main process.
    Deferred,
    /// In systemd.
    Systemd,
    /// In systemd, but this process is exiting and sends no more updates.
    Exiting,
}

/// A socket's listen address, which identifies it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ListenAddress {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

/// A listening socket. Dropping it also closes it for the next process, unless this process is
/// about to exit.
#[derive(Debug)]
pub struct Listening<S> {
    socket: S,
    _claim: Claim,
}

#[derive(Debug)]
struct Claim {
    listen_address: ListenAddress,
    listeners: Listeners,
}

impl<S> Deref for Listening<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.socket
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = self.listeners.lock();
        if state.fd_store != FdStore::Exiting {
            state.open.remove(&self.listen_address);
        }
    }
}

impl Listeners {
    /// Creates the listeners of a process started by systemd, inheriting the sockets stored for it.
    /// Call this only once.
    pub fn of_service() -> Self {
        let listeners = Self::default();
        if notify::is_enabled() {
            listeners.lock().fd_store = FdStore::Systemd;
            listeners.adopt(mesh_sys::inherited::take(passed_fd_count()));
        }
        listeners
    }

    /// Creates the listeners of a process that takes over in a hot restart and receives its sockets
    /// through `adopt`.
    pub fn of_successor() -> Self {
        let listeners = Self::default();
        listeners.lock().fd_store = FdStore::Deferred;
        listeners
    }

    /// Takes over another process's sockets, all of which systemd already stores.
    pub fn adopt(&self, sockets: Vec<OwnedFd>) {
        let mut state = self.lock();
        for socket in sockets {
            match ListenAddress::of(&socket) {
                Some(listen_address) => {
                    state.stored.insert(listen_address.clone());
                    state.inherited.insert(listen_address, socket);
                }
                None => tracing::warn!("closing an inherited socket that is not listening"),
            }
        }
    }

    /// Listens on `address`. Like all sockets created here, it is non-blocking.
    ///
    /// `[::]` accepts both IPv6 and IPv4, and falls back to `0.0.0.0` on a kernel without IPv6.
    /// Pass the address of each accepted connection through [`canonical`].
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn tcp(&self, address: SocketAddr) -> io::Result<Listening<TcpListener>> {
        if address.ip() != Ipv6Addr::UNSPECIFIED {
            return self.tcp_exactly(address);
        }
        let ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
        if self.lock().is_shared_with_predecessor(&ListenAddress::Tcp(ipv4)) {
            tracing::info!("listening on {ipv4} like the previous process; restart to add IPv6");
            return self.tcp_exactly(ipv4);
        }
        match self.tcp_exactly(address) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
                tracing::info!("listening on {ipv4}, because this host has no IPv6");
                self.tcp_exactly(ipv4)
            }
            result => result,
        }
    }

    /// Listens on exactly `address`. A socket that is not inherited ignores all packets, so that
    /// clients repeat their SYN, until `mesh_sys::tcp_info::drop_incoming` ends that.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn tcp_silent(&self, address: SocketAddr) -> io::Result<Listening<TcpListener>> {
        self.listen(ListenAddress::Tcp(address), || new_tcp_listener(address, true))
    }

    fn tcp_exactly(&self, address: SocketAddr) -> io::Result<Listening<TcpListener>> {
        self.listen(ListenAddress::Tcp(address), || new_tcp_listener(address, false))
    }

    /// Binds a datagram socket to `address`.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn udp(&self, address: SocketAddr) -> io::Result<Listening<UdpSocket>> {
        self.listen(ListenAddress::Udp(address), || {
            let socket = new_socket(address, SocketType::DGRAM)?;
            bind(&socket, &address)?;
            Ok(socket)
        })
    }

    /// Listens at `path`. Reuses an inherited socket if its file still exists, and otherwise calls
    /// `make`.
    ///
    /// # Errors
    /// Returns the error from `make` or the kernel.
    pub fn unix(
        &self, path: &Path, make: impl Fn() -> io::Result<UnixListener>,
    ) -> io::Result<Listening<UnixListener>> {
        let listen_address = ListenAddress::Unix(path.to_owned());
        if !path.exists() {
            // The file was removed, so no client could connect to the inherited socket.
            self.lock().close_inherited(&listen_address);
        }
        self.listen(listen_address, || {
            let socket = make()?;
            socket.set_nonblocking(true)?;
            Ok(socket.into())
        })
    }

    fn listen<S: From<OwnedFd>>(
        &self, listen_address: ListenAddress, make: impl Fn() -> io::Result<OwnedFd>,
    ) -> io::Result<Listening<S>> {
        let mut state = self.lock();
        state.release_stored(&listen_address);
        let socket = match state.inherited.remove(&listen_address) {
            Some(socket) => socket,
            None => match make() {
                Err(reason)
                    if reason.kind() == io::ErrorKind::AddrInUse
                        && state.close_conflicting(&listen_address) =>
                {
                    retry_until_free(make)?
                }
                result => result?,
            },
        };
        // A port chosen by the kernel differs on the next start, so it is not stored.
        if state.fd_store != FdStore::Disabled && !listen_address.is_any_port() {
            state.open.insert(listen_address.clone(), socket.try_clone()?);
        }
        let listeners = self.clone();
        Ok(Listening { socket: socket.into(), _claim: Claim { listen_address, listeners } })
    }

    /// Returns whether the sockets stay open after this process exits.
    pub fn outlive(&self) -> bool {
        self.lock().fd_store != FdStore::Disabled
    }

    /// Duplicates all sockets for a successor.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn copies(&self) -> io::Result<Vec<OwnedFd>> {
        let state = self.lock();
        state.open.values().chain(state.inherited.values()).map(OwnedFd::try_clone).collect()
    }

    /// Returns whether systemd's store matches the open sockets.
    pub fn is_settled(&self) -> bool {
        let state = self.lock();
        state.fd_store != FdStore::Systemd
            || (state.open.keys().all(|listen_address| state.stored.contains(listen_address))
                && state.gone().next().is_none())
    }

    /// Adds newly opened sockets to systemd's store and removes closed ones. Call this
    /// periodically, because failed updates are retried. Blocks for up to a second if systemd is
    /// not reading.
    pub fn settle(&self) {
        let (new, old) = self.lock().pending_store_changes();
        for (listen_address, socket) in new {
            match notify::store_fd(&listen_address.name(), socket.as_fd()) {
                Ok(()) => drop(self.lock().stored.insert(listen_address)),
                Err(error) => {
                    tracing::warn!(%error, "cannot store a socket in systemd");
                    return;
                }
            }
        }
        for listen_address in old {
            if notify::remove_fd(&listen_address.name()).is_err() {
                return;
            }
            self.lock().stored.remove(&listen_address);
        }
    }

    /// Closes the inherited sockets that this process does not use.
    pub fn close_unclaimed(&self) {
        for listen_address in std::mem::take(&mut self.lock().inherited).into_keys() {
            tracing::info!(
                socket = listen_address.name(),
                "closed an inherited socket that is no longer used"
            );
        }
    }

    /// Returns whether this process has yet to replace the one whose sockets it shares.
    pub fn has_predecessor(&self) -> bool {
        self.lock().fd_store == FdStore::Deferred
    }

    /// Records that this process has become the service's main process, whose notifications systemd
    /// accepts.
    pub fn lead(&self) {
        let mut state = self.lock();
        if state.fd_store == FdStore::Deferred {
            state.fd_store = FdStore::Systemd;
        }
    }

    /// Records that this process is about to exit, so that its open sockets are kept for the next
    /// one.
    pub fn leave(&self) {
        let mut state = self.lock();
        if state.fd_store != FdStore::Disabled {
            state.fd_store = FdStore::Exiting;
        }
    }

    /// Releases all sockets after another process has taken them over and become responsible for
    /// them.
    pub fn hand_over(&self) {
        self.leave();
        let mut state = self.lock();
        let sockets = (std::mem::take(&mut state.open), std::mem::take(&mut state.inherited));
        drop(state);
        drop(sockets);
    }

    fn lock(&self) -> MutexGuard<'_, ListenersState> {
        self.0.lock().unpoisoned()
    }
}

impl ListenersState {
    /// Returns whether the socket at `listen_address` comes from a process that is still running,
    /// as in a hot restart. Its port cannot be bound again.
    fn is_shared_with_predecessor(&self, listen_address: &ListenAddress) -> bool {
        self.fd_store == FdStore::Deferred && self.inherited.contains_key(listen_address)
    }

    /// Returns the sockets to add to systemd's store, and those to remove from it.
    fn pending_store_changes(&self) -> (Vec<(ListenAddress, OwnedFd)>, Vec<ListenAddress>) {
        if self.fd_store != FdStore::Systemd {
            return (Vec::new(), Vec::new());
        }
        let new =
            self.open.iter().filter(|(listen_address, _)| !self.stored.contains(listen_address));
        let copy = |(listen_address, fd): (&ListenAddress, &OwnedFd)| {
            Some((listen_address.clone(), fd.try_clone().ok()?))
        };
        (new.filter_map(copy).collect(), self.gone().cloned().collect())
    }

    /// Returns the stored sockets that are no longer open.
    fn gone(&self) -> impl Iterator<Item = &ListenAddress> {
        let is_open = |listen_address: &ListenAddress| {
            self.open.contains_key(listen_address) || self.inherited.contains_key(listen_address)
        };
        self.stored.iter().filter(move |listen_address| !is_open(listen_address))
    }

    /// Removes systemd's copies of the closed sockets that would keep `listen_address` in use.
    fn release_stored(&mut self, listen_address: &ListenAddress) {
        let closed = self.gone().filter(|other| other.conflicts_with(listen_address));
        for other in Vec::from_iter(closed.cloned()) {
            if self.fd_store == FdStore::Systemd && notify::remove_fd(&other.name()).is_ok() {
                self.stored.remove(&other);
            }
        }
    }

    /// Closes the inherited sockets that conflict with `listen_address` on the same port. Returns whether
    /// there were any.
    fn close_conflicting(&mut self, listen_address: &ListenAddress) -> bool {
        let others = self.inherited.keys().filter(|other| other.conflicts_with(listen_address));
        let others: Vec<ListenAddress> = others.cloned().collect();
        others.iter().for_each(|other| self.close_inherited(other));
        !others.is_empty()
    }

    /// Closes the inherited socket at `listen_address`, and removes systemd's copy, which would otherwise
    /// keep listening.
    fn close_inherited(&mut self, listen_address: &ListenAddress) {
        let was_inherited = self.inherited.remove(listen_address).is_some();
        if was_inherited
            && self.fd_store == FdStore::Systemd
            && notify::remove_fd(&listen_address.name()).is_ok()
        {
            self.stored.remove(listen_address);
        }
    }
}

impl ListenAddress {
    /// Returns the address that the kernel reports for `socket`, or `None` if it is not listening.
    fn of(socket: &OwnedFd) -> Option<Self> {
        let name = getsockname(socket).ok()?;
        let kind = sockopt::socket_type(socket).ok()?;
        if kind == SocketType::DGRAM {
            return SocketAddr::try_from(name).ok().map(Self::Udp);
        }
        if !sockopt::socket_acceptconn(socket).ok()? {
            return None;
        }
        if let Ok(address) = SocketAddr::try_from(name.clone()) {
            return Some(Self::Tcp(address));
        }
        let name = SocketAddrUnix::try_from(name).ok()?;
        let path = OsStr::from_bytes(name.path_bytes()?).to_owned();
        Some(Self::Unix(path.into()))
    }

    /// Returns its name in systemd's store: printable and without colons (FDNAME in sd_notify(3)).
    fn name(&self) -> String {
        let text = match self {
            Self::Tcp(address) => format!("tcp-{address}"),
            Self::Udp(address) => format!("udp-{address}"),
            Self::Unix(path) => format!("unix-{}", path.display()),
        };
        let sanitize = |c: char| if c.is_ascii_graphic() && c != ':' { c } else { '_' };
        text.chars().map(sanitize).take(NAME_BYTES_MAX).collect()
    }

    fn is_any_port(&self) -> bool {
        matches!(self, Self::Tcp(address) | Self::Udp(address) if address.port() == 0)
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(one), Self::Tcp(other)) | (Self::Udp(one), Self::Udp(other)) => {
                let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
                one.port() == other.port() && (is_any || one.ip() == other.ip())
            }
            (Self::Tcp(_) | Self::Udp(_) | Self::Unix(_), _) => false,
        }
    }
}

/// Converts the IPv4-mapped address by which a dual-stack listener reports an IPv4 peer, such as
/// `[::ffff:10.0.0.7]:4000`, to `10.0.0.7:4000`. Other addresses are unchanged.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Retries `make` until the address is free, because systemd closes its copies shortly after being
/// notified.
fn retry_until_free(make: impl Fn() -> io::Result<OwnedFd>) -> io::Result<OwnedFd> {
    let deadline = Instant::now() + FREE_WITHIN;
    loop {
        match make() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(FREE_POLL);
            }
            result => return result,
        }
    }
}

fn new_tcp_listener(address: SocketAddr, is_silent: bool) -> io::Result<OwnedFd> {
    let socket = new_socket(address, SocketType::STREAM)?;
    // Allow binding while an earlier process's connections are in TIME_WAIT. A live listener on the
    // port still prevents it.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if is_silent {
        mesh_sys::tcp_info::drop_incoming(&socket, true)?;
    }
    bind(&socket, &address)?;
    listen(&socket, BACKLOG)?;
    Ok(socket)
}

fn new_socket(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // The default depends on the sysctl net.ipv6.bindv6only.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    Ok(socket)
}

/// Returns the number of file descriptors that systemd passed to this process.
fn passed_fd_count() -> u32 {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let ours = number("LISTEN_PID") == Some(std::process::id());
    number("LISTEN_FDS").filter(|_| ours).unwrap_or(0)
}

#[cfg(test)]
mod tests;
