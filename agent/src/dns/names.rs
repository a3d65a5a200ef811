//! [`Names`]: which services are called by name on this host.
//!
//! Those that its files declare as upstreams without a port of their own, and those that were ever
//! looked up: many applications ask once, when they start, and hold on to the address. So what was
//! looked up outlives the agent's process, in a file; and so do the ports at their addresses that other
//! programs of the host were found on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::name::ServiceName;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::limits::{FILE_BYTES_MAX, LOOKED_UP_MAX};
use crate::registry::HostState;

/// The services that are called by name. Ephemeral, but for what is kept of it on disk.
#[derive(Debug)]
pub(crate) struct Names {
    known: Mutex<Known>,
    all: watch::Sender<BTreeSet<ServiceName>>,
    others: watch::Sender<BTreeSet<u16>>,
    path: PathBuf,
    /// What was on disk.
    was_kept: Kept,
}

/// What is on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    looked_up: BTreeSet<ServiceName>,
    others: BTreeSet<u16>,
}

#[derive(Debug, Default)]
struct Known {
    declared: BTreeSet<ServiceName>,
    looked_up: BTreeSet<ServiceName>,
}

impl Names {
    /// What the process before knew, by the file `names` of the data directory; nothing if that is
    /// damaged. Blocks on the disk.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("names");
        let was_kept = read(&path);
        let Kept { looked_up, others } = was_kept.clone();
        let all = watch::Sender::new(looked_up.clone());
        let known = Mutex::new(Known { declared: BTreeSet::new(), looked_up });
        Self { known, all, others: watch::Sender::new(others), path, was_kept }
    }

    /// Takes what another process answered for since this one was started, and gives all that was
    /// looked up. Blocks on the disk.
    pub(crate) fn take_over(&self) -> BTreeSet<ServiceName> {
        let Kept { looked_up, .. } = read(&self.path);
        self.change(|known| {
            known.looked_up.extend(looked_up);
            known.looked_up.clone()
        })
    }

    /// Ports at the addresses of services that are other programs'.
    pub(crate) fn others(&self) -> watch::Sender<BTreeSet<u16>> {
        self.others.clone()
    }

    /// All of them, as they change.
    pub(crate) fn all(&self) -> watch::Receiver<BTreeSet<ServiceName>> {
        self.all.subscribe()
    }

    /// Those that were looked up.
    pub(crate) fn looked_up(&self) -> BTreeSet<ServiceName> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).looked_up.clone()
    }

    /// Takes the upstreams of `host` without a port.
    pub(crate) fn declare(&self, host: &HostState) {
        let upstreams = host.instances.values().flat_map(|declared| &declared.file.upstreams);
        let by_name = upstreams.filter(|upstream| upstream.listen.is_none());
        let declared = by_name.map(|upstream| upstream.service.clone()).collect();
        self.change(|known| known.declared = declared);
    }

    /// Remembers that `service` was looked up. At the bound those make room that `is_there` does not
    /// hold of; says whether there was room.
    pub(super) fn look_up(
        &self, service: &ServiceName, is_there: impl Fn(&ServiceName) -> bool,
    ) -> bool {
        if self.known.lock().unwrap_or_else(PoisonError::into_inner).looked_up.contains(service) {
            return true;
        }
        self.change(|known| {
            if known.looked_up.len() >= LOOKED_UP_MAX {
                known.looked_up.retain(is_there);
            }
            let has_room = known.looked_up.len() < LOOKED_UP_MAX;
            if has_room {
                known.looked_up.insert(service.clone());
            }
            has_room
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Known) -> T) -> T {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut known);
        let next = &known.declared | &known.looked_up;
        self.all.send_if_modified(|all| {
            let is_new = *all != next;
            *all = next;
            is_new
        });
        changed
    }

    fn kept(&self) -> Kept {
        Kept { looked_up: self.looked_up(), others: self.others.borrow().clone() }
    }

    /// Keeps it on disk. Blocks on that, for one small file.
    fn save(&self, kept: &Kept) {
        let bytes = msgpack::to_vec(kept).map_err(|why| Chain(&why).to_string());
        let saved = bytes.and_then(|bytes| {
            files::write_checked(&self.path, &bytes).map_err(|why| Chain(&why).to_string())
        });
        if let Err(why) = saved {
            tracing::warn!("names that were looked up are not kept: {why}");
        }
    }
}

/// What is on disk; nothing if that is damaged.
fn read(path: &Path) -> Kept {
    let kept = match files::read_checked(path, FILE_BYTES_MAX) {
        Ok(bytes) => msgpack::from_slice(&bytes).map_err(|why| Chain(&why).to_string()),
        Err(why) if why.is_not_found() => Ok(Kept::default()),
        Err(why) => Err(Chain(&why).to_string()),
    };
    kept.unwrap_or_else(|why| {
        tracing::warn!("names that were looked up are forgotten: {why}");
        Kept::default()
    })
}

/// Keeps `names` what `host` declares, and on disk what was looked up, until `stop`: whoever answers
/// for them next then finds all of it there.
pub(super) async fn keep(
    names: Arc<Names>, mut host: watch::Receiver<Arc<HostState>>, stop: CancellationToken,
) {
    let (mut all, mut others) = (names.all(), names.others.subscribe());
    let mut saved = names.was_kept.clone();
    loop {
        let is_last = stop.is_cancelled();
        let declared = host.borrow_and_update().clone();
        names.declare(&declared);
        all.mark_unchanged();
        others.mark_unchanged();
        let now = names.kept();
        if now != saved {
            let (names, kept) = (names.clone(), now.clone());
            // a panic there has been said, and costs only the file
            let _ = tokio::task::spawn_blocking(move || names.save(&kept)).await;
            saved = now;
        }
        if is_last {
            return;
        }
        // Cancel safe: nothing is taken.
        let gone = tokio::select! {
            changed = host.changed() => changed.is_err(),
            changed = all.changed() => changed.is_err(),
            changed = others.changed() => changed.is_err(),
            () = stop.cancelled() => false,
        };
        if gone {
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
    fn what_was_looked_up_outlives_the_process_and_damage_costs_only_that() {
        let dir = tempfile::tempdir().unwrap();
        let names = Names::open(dir.path());
        assert!(names.look_up(&name("orders"), |_| true));
        names.others().send_replace([80].into());
        names.save(&names.kept());
        let again = Names::open(dir.path());
        assert_eq!(*again.all().borrow(), BTreeSet::from([name("orders")]));
        assert_eq!(*again.others().borrow(), [80].into());
        std::fs::write(dir.path().join("names"), "damaged").unwrap();
        assert!(Names::open(dir.path()).looked_up().is_empty());
    }

    #[tokio::test]
    async fn what_is_looked_up_while_another_process_takes_over_is_known_there() {
        let dir = tempfile::tempdir().unwrap();
        let old = Arc::new(Names::open(dir.path()));
        let (_host, host) = watch::channel(Arc::default());
        let stop = CancellationToken::new();
        let keeping = tokio::spawn(keep(old.clone(), host, stop.clone()));
        // it has read the file, and does not answer yet
        let new = Names::open(dir.path());
        assert!(old.look_up(&name("late"), |_| true));
        stop.cancel();
        keeping.await.unwrap();
        assert_eq!(new.take_over(), BTreeSet::from([name("late")]));
        assert!(new.all().borrow().contains(&name("late")), "nothing would listen for it");
    }

    #[test]
    fn names_that_are_nobodys_any_more_make_room() {
        let dir = tempfile::tempdir().unwrap();
        let names = Names::open(dir.path());
        for number in 0..LOOKED_UP_MAX {
            assert!(names.look_up(&name(&format!("s-{number}")), |_| true));
        }
        assert!(!names.look_up(&name("late"), |_| true), "all are there");
        assert!(names.look_up(&name("s-7"), |_| true), "known before");
        assert!(names.look_up(&name("late"), |there| there.as_str() == "s-7"));
        assert_eq!(names.looked_up(), BTreeSet::from([name("late"), name("s-7")]));
    }
}
