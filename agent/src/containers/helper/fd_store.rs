//! systemd's file descriptor store, which keeps the containers' networks and listeners open while
//! the helper restarts.

use std::collections::BTreeMap;
use std::os::fd::{BorrowedFd, OwnedFd};

use mesh_net::notify;

/// What the previous helper has stored, by name.
pub(super) type Stored = BTreeMap<String, Vec<OwnedFd>>;

/// Takes what systemd passes: the helper's socket, and then the store.
pub(super) fn inherit() -> (Option<OwnedFd>, Stored) {
    let [count, names] =
        ["LISTEN_FDS", "LISTEN_FDNAMES"].map(|name| std::env::var(name).unwrap_or_default());
    let mut fds = mesh_sys::inherited::take(count.parse().unwrap_or(0)).into_iter();
    let (socket, mut stored) = (fds.next(), Stored::new());
    for (name, fd) in names.split(':').skip(1).zip(fds) {
        stored.entry(name.to_owned()).or_default().push(fd);
    }
    (socket, stored)
}

pub(super) fn add(name: &str, fd: BorrowedFd<'_>) {
    if let Err(error) = notify::store_fd(name, fd) {
        tracing::warn!("cannot store {name} in systemd: {error}");
    }
}

/// Removes all descriptors that have `name`.
pub(super) fn remove(name: &str) {
    if let Err(error) = notify::remove_fd(name) {
        tracing::warn!("cannot remove {name} from systemd's store: {error}");
    }
}
