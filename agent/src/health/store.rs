//! The last outcomes of checks, on disk. Losing them costs one round of first tries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_core::catalog::CheckStatus;
use mesh_core::name::InstanceId;
use mesh_core::time::UnixMillis;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Report;

const FILE_BYTES_MAX: u64 = 32 << 20;

/// When somebody said last how instances are, by the names of their `ttl` checks.
pub(super) type Said = BTreeMap<InstanceId, BTreeMap<String, UnixMillis>>;

/// Keeps outcomes in `health` of the data directory, and in `health-said` when they were told.
#[derive(Clone, Debug)]
pub struct HealthStore {
    path: PathBuf,
    said: PathBuf,
}

impl HealthStore {
    /// The store of the agent with this data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("health"), said: data_dir.join("health-said") }
    }

    /// The outcomes of the process before; empty if there are none or they are damaged.
    pub fn load(&self) -> BTreeMap<InstanceId, BTreeMap<String, CheckStatus>> {
        read(&self.path)
    }

    /// When those were told that are; empty if the outcomes are newer. An agent of an earlier version
    /// keeps no times: after it, those here are of words long past.
    pub(super) fn load_said(&self) -> Said {
        let modified = |path: &Path| path.metadata().and_then(|found| found.modified()).ok();
        if modified(&self.said) < modified(&self.path) {
            return Said::new();
        }
        read(&self.said)
    }

    /// Keeps the outcomes of `report`. Blocks on the disk, for one small file.
    pub fn save(&self, report: &Report) {
        let outcomes: BTreeMap<&InstanceId, &BTreeMap<String, CheckStatus>> =
            report.iter().map(|(id, change)| (id, &change.checks)).collect();
        write(&self.path, &outcomes);
    }

    /// Keeps `said`, if it is news: most hosts have no check that is told. Comes after [`Self::save`],
    /// which makes the times on disk the older ones.
    pub(super) fn save_said(&self, said: &Said) {
        if self.load_said() != *said {
            write(&self.said, said);
        }
    }
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = match files::read_checked(path, FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(why) if why.is_not_found() => return T::default(),
        Err(why) => {
            tracing::warn!("kept health is not used: {}", Chain(&why));
            return T::default();
        }
    };
    msgpack::from_slice(&bytes)
        .inspect_err(|why| tracing::warn!("kept health is not used: {}", Chain(why)))
        .unwrap_or_default()
}

fn write(path: &Path, kept: &impl Serialize) {
    let saved = msgpack::to_vec(kept).map_err(|why| Chain(&why).to_string()).and_then(|bytes| {
        files::write_checked(path, &bytes).map_err(|why| Chain(&why).to_string())
    });
    if let Err(why) = saved {
        tracing::warn!("health is not kept: {why}");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Health;
    use mesh_core::command::HealthChange;

    use super::*;

    #[test]
    fn outcomes_come_back_and_damage_costs_only_them() {
        let dir = tempfile::tempdir().unwrap();
        let store = HealthStore::new(dir.path());
        assert!(store.load().is_empty());
        let status = CheckStatus { passing: true, output: "up".to_owned() };
        let checks = BTreeMap::from([("tcp".to_owned(), status)]);
        let id: InstanceId = "web-1".parse().unwrap();
        let change = HealthChange { health: Health::Passing, checks: checks.clone() };
        store.save(&BTreeMap::from([(id.clone(), change)]));
        assert_eq!(store.load(), BTreeMap::from([(id, checks)]));
        std::fs::write(dir.path().join("health"), "damaged").unwrap();
        assert!(store.load().is_empty());
    }

    #[test]
    fn the_time_of_a_word_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let store = HealthStore::new(dir.path());
        store.save_said(&Said::new());
        assert!(!dir.path().join("health-said").exists(), "nobody said anything");
        let times = BTreeMap::from([("ttl".to_owned(), UnixMillis(7))]);
        let said = Said::from([("web-1".parse().unwrap(), times)]);
        store.save(&Report::new());
        store.save_said(&said);
        assert_eq!(store.load_said(), said);
        let file = std::fs::File::open(dir.path().join("health-said")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(store.load_said(), Said::new(), "somebody else kept outcomes since");
        store.save_said(&said);
        assert_eq!(store.load_said(), said);
    }
}
