//! Stores the latest check results on disk. Losing them only costs one round of initial probes.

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

/// The time of the last update of each `ttl` check, by instance and check name.
pub(super) type TtlUpdateTimes = BTreeMap<InstanceId, BTreeMap<String, UnixMillis>>;

/// Stores check results in the data directory's `health` file, and TTL update times in
/// `health-said`.
#[derive(Clone, Debug)]
pub struct HealthStore {
    path: PathBuf,
    ttl_path: PathBuf,
}

impl HealthStore {
    /// Creates the store in `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("health"), ttl_path: data_dir.join("health-said") }
    }

    /// Returns the previous process's results, or none if the file is missing or corrupt.
    pub fn load(&self) -> BTreeMap<InstanceId, BTreeMap<String, CheckStatus>> {
        read(&self.path)
    }

    /// Returns the stored TTL update times, or none if the results file is newer. An older agent
    /// release does not write the times, so they would be stale after it has run.
    pub(super) fn load_ttl_times(&self) -> TtlUpdateTimes {
        let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
        if modified(&self.ttl_path) < modified(&self.path) {
            return TtlUpdateTimes::new();
        }
        read(&self.ttl_path)
    }

    /// Saves the results in `report` to one small file. Blocks on disk I/O.
    pub fn save(&self, report: &Report) {
        let outcomes: BTreeMap<&InstanceId, &BTreeMap<String, CheckStatus>> =
            report.iter().map(|(id, change)| (id, &change.checks)).collect();
        write(&self.path, &outcomes);
    }

    /// Saves `said` if it has changed. Most hosts have no TTL checks. Call this after `save`, which
    /// makes the stored times look stale.
    pub(super) fn save_ttl_times(&self, times: &TtlUpdateTimes) {
        if self.load_ttl_times() != *times {
            write(&self.ttl_path, times);
        }
    }
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = match files::read_checked(path, FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.is_not_found() => return T::default(),
        Err(error) => {
            tracing::warn!("ignoring the saved health state: {}", Chain(&error));
            return T::default();
        }
    };
    msgpack::from_slice(&bytes)
        .inspect_err(|error| tracing::warn!("ignoring the saved health state: {}", Chain(error)))
        .unwrap_or_default()
}

fn write(path: &Path, value: &impl Serialize) {
    let saved =
        msgpack::to_vec(value).map_err(|error| Chain(&error).to_string()).and_then(|bytes| {
            files::write_checked(path, &bytes).map_err(|error| Chain(&error).to_string())
        });
    if let Err(error) = saved {
        tracing::warn!("cannot save the health state: {error}");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Health;
    use mesh_core::command::HealthChange;

    use super::*;

    #[test]
    fn results_round_trip_and_corrupt_file_is_ignored() {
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
    fn ttl_update_times_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let store = HealthStore::new(dir.path());
        store.save_ttl_times(&TtlUpdateTimes::new());
        assert!(!dir.path().join("health-said").exists(), "there were no TTL updates");
        let times = BTreeMap::from([("ttl".to_owned(), UnixMillis(7))]);
        let said = TtlUpdateTimes::from([("web-1".parse().unwrap(), times)]);
        store.save(&Report::new());
        store.save_ttl_times(&said);
        assert_eq!(store.load_ttl_times(), said);
        let file = std::fs::File::open(dir.path().join("health-said")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(store.load_ttl_times(), TtlUpdateTimes::new(), "the results file is newer");
        store.save_ttl_times(&said);
        assert_eq!(store.load_ttl_times(), said);
    }
}
