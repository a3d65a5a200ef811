//! Tracks which services are addressed by name on this host.
//!
//! These are the upstreams declared without a port, plus every name that was ever looked up,
//! because many applications resolve a name once at startup and keep the address. Looked-up names
//! are therefore stored in a file that survives agent restarts, along with the virtual IP ports
//! found in use by other programs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mesh_core::name::ServiceName;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::limits::{FILE_BYTES_MAX, LOOKED_UP_MAX};
use crate::registry::Host;

/// The services that are addressed by name. Ephemeral, except for the part stored on disk.
#[derive(Debug)]
pub(crate) struct NameTracker {
    sets: Mutex<NameSets>,
    all: watch::Sender<BTreeSet<ServiceName>>,
    foreign_ports: watch::Sender<BTreeSet<u16>>,
    path: PathBuf,
    /// The state that was on disk at startup.
    initial: StoredNames,
}

/// The state stored on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredNames {
    looked_up: BTreeSet<ServiceName>,
    others: BTreeSet<u16>,
}

#[derive(Debug, Default)]
struct NameSets {
    declared: BTreeSet<ServiceName>,
    looked_up: BTreeSet<ServiceName>,
}

impl NameTracker {
    /// Loads the previous process's state from the file `names` in the data directory. A corrupt
    /// file is treated as empty. Blocks on disk I/O.
    pub(crate) fn open(data_dir: &Path) -> Self {
        Self::at(data_dir.join("names"))
    }

    /// The same for the names that containers look up, which need no listeners on the host.
    pub(crate) fn of_containers(data_dir: &Path) -> Self {
        Self::at(data_dir.join("container-names"))
    }

    fn at(path: PathBuf) -> Self {
        let initial = read(&path);
        let StoredNames { looked_up, others: foreign_ports } = initial.clone();
        let all = watch::Sender::new(looked_up.clone());
        let sets = Mutex::new(NameSets { declared: BTreeSet::new(), looked_up });
        Self { sets, all, foreign_ports: watch::Sender::new(foreign_ports), path, initial }
    }

    /// Merges in the names that another process resolved since this one started, and returns all
    /// looked-up names. Blocks on disk I/O.
    pub(crate) fn take_over(&self) -> BTreeSet<ServiceName> {
        let StoredNames { looked_up, .. } = read(&self.path);
        self.change(|sets| {
            sets.looked_up.extend(looked_up);
            sets.looked_up.clone()
        })
    }

    /// Returns the virtual IP ports that other programs use.
    pub(crate) fn foreign_ports(&self) -> watch::Sender<BTreeSet<u16>> {
        self.foreign_ports.clone()
    }

    /// Returns a receiver of all names in use.
    pub(crate) fn all(&self) -> watch::Receiver<BTreeSet<ServiceName>> {
        self.all.subscribe()
    }

    /// Returns the names that were looked up.
    pub(crate) fn looked_up(&self) -> BTreeSet<ServiceName> {
        self.sets.lock().unpoisoned().looked_up.clone()
    }

    /// Sets the declared names to the upstreams of `host` that have no port.
    pub(crate) fn declare(&self, host: &Host) {
        let upstreams = host.instances.values().flat_map(|declared| &declared.upstreams);
        let by_name = upstreams.filter(|upstream| upstream.listen.is_none());
        let declared = by_name.map(|upstream| upstream.service.clone()).collect();
        self.change(|sets| sets.declared = declared);
    }

    /// Records that `service` was looked up. At the limit, names for which `exists` is false are
    /// evicted first. Returns `false` if there is still no capacity.
    pub(super) fn record_lookup(
        &self, service: &ServiceName, exists: impl Fn(&ServiceName) -> bool,
    ) -> bool {
        if self.sets.lock().unpoisoned().looked_up.contains(service) {
            return true;
        }
        self.change(|sets| {
            if sets.looked_up.len() >= LOOKED_UP_MAX {
                sets.looked_up.retain(exists);
            }
            let has_room = sets.looked_up.len() < LOOKED_UP_MAX;
            if has_room {
                sets.looked_up.insert(service.clone());
            }
            has_room
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut NameSets) -> T) -> T {
        let mut sets = self.sets.lock().unpoisoned();
        let changed = change(&mut sets);
        let next = &sets.declared | &sets.looked_up;
        self.all.send_if_modified(|all| {
            let is_new = *all != next;
            *all = next;
            is_new
        });
        changed
    }

    fn to_stored(&self) -> StoredNames {
        StoredNames { looked_up: self.looked_up(), others: self.foreign_ports.borrow().clone() }
    }

    /// Writes the state to one small file. Blocks on disk I/O.
    fn save(&self, stored: &StoredNames) {
        let bytes = msgpack::to_vec(stored).map_err(|error| Chain(&error).to_string());
        let saved = bytes.and_then(|bytes| {
            files::write_checked(&self.path, &bytes).map_err(|error| Chain(&error).to_string())
        });
        if let Err(error) = saved {
            tracing::warn!("cannot save the looked-up DNS names: {error}");
        }
    }
}

/// Reads the stored state. A corrupt file is treated as empty.
fn read(path: &Path) -> StoredNames {
    let stored = match files::read_checked(path, FILE_BYTES_MAX) {
        Ok(bytes) => msgpack::from_slice(&bytes).map_err(|error| Chain(&error).to_string()),
        Err(error) if error.is_not_found() => Ok(StoredNames::default()),
        Err(error) => Err(Chain(&error).to_string()),
    };
    stored.unwrap_or_else(|error| {
        tracing::warn!("cannot load the looked-up DNS names, starting without them: {error}");
        StoredNames::default()
    })
}

/// Keeps `names` in sync with the declarations in `host` and persists looked-up names until `stop`,
/// so that the next process finds all of them.
pub(super) async fn run_name_tracker(
    names: Arc<NameTracker>, mut host: watch::Receiver<Arc<Host>>, stop: CancellationToken,
) {
    let (mut all, mut foreign_ports) = (names.all(), names.foreign_ports.subscribe());
    let mut saved = names.initial.clone();
    loop {
        let is_last = stop.is_cancelled();
        let declared = host.borrow_and_update().clone();
        names.declare(&declared);
        all.mark_unchanged();
        foreign_ports.mark_unchanged();
        let current = names.to_stored();
        if current != saved {
            let (names, stored) = (names.clone(), current.clone());
            // A panic is already logged, and only loses this write.
            let _ = tokio::task::spawn_blocking(move || names.save(&stored)).await;
            saved = current;
        }
        if is_last {
            return;
        }
        // Cancel safe: no branch consumes anything.
        let closed = tokio::select! {
            changed = host.changed() => changed.is_err(),
            changed = all.changed() => changed.is_err(),
            changed = foreign_ports.changed() => changed.is_err(),
            () = stop.cancelled() => false,
        };
        if closed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn name(text: &str) -> ServiceName {
        text.parse().unwrap()
    }

    #[test]
    fn names_survive_restart_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let names = NameTracker::open(dir.path());
        assert!(names.record_lookup(&name("orders"), |_| true));
        names.foreign_ports().send_replace([80].into());
        names.save(&names.to_stored());
        let again = NameTracker::open(dir.path());
        assert_eq!(*again.all().borrow(), BTreeSet::from([name("orders")]));
        assert_eq!(*again.foreign_ports().borrow(), [80].into());
        std::fs::write(dir.path().join("names"), "damaged").unwrap();
        assert!(NameTracker::open(dir.path()).looked_up().is_empty());
    }

    #[tokio::test]
    async fn lookup_during_hot_restart_reaches_new_process() {
        let dir = tempfile::tempdir().unwrap();
        let old = Arc::new(NameTracker::open(dir.path()));
        let (_host, host) = watch::channel(Arc::default());
        let stop = CancellationToken::new();
        let keeping = tokio::spawn(run_name_tracker(old.clone(), host, stop.clone()));
        // The new process has read the file but is not serving yet.
        let new = NameTracker::open(dir.path());
        assert!(old.record_lookup(&name("late"), |_| true));
        stop.cancel();
        keeping.await.unwrap();
        assert_eq!(new.take_over(), BTreeSet::from([name("late")]));
        assert!(
            new.all().borrow().contains(&name("late")),
            "the new process must listen for the name"
        );
    }

    #[test]
    fn names_of_removed_services_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let names = NameTracker::open(dir.path());
        for number in 0..LOOKED_UP_MAX {
            assert!(names.record_lookup(&name(&format!("s-{number}")), |_| true));
        }
        assert!(!names.record_lookup(&name("late"), |_| true), "all services still exist");
        assert!(names.record_lookup(&name("s-7"), |_| true), "already recorded");
        assert!(names.record_lookup(&name("late"), |there| there.as_str() == "s-7"));
        assert_eq!(names.looked_up(), BTreeSet::from([name("late"), name("s-7")]));
    }
}
