//! Caches the last known good config on disk, so that a host can boot and serve traffic while all
//! servers are down.
//!
//! Writes alternate between two files. If the newer one is corrupt, the older one is used.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_proxy::state::config_store::{ConfigStore, Options};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use crate::compat::control_cache_aliases::*;

const CACHE_BYTES_MAX: u64 = 256 << 20;
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// The allocator serves a buffer of this size with `mmap` (`mmap_threshold` in the systemd unit)
/// and releases it entirely. A buffer that grew gradually would stay at the top of its thread's
/// heap, which is not trimmed while idle.
const MAPPED_BYTES: usize = 1 << 20;

/// The on-disk config cache. Its only writer is the process that holds the data directory lock.
#[derive(Clone, Debug)]
pub struct Cache {
    dir: PathBuf,
    /// The next sequence number. Its lowest bit selects the file.
    next: u64,
    /// The options written with the snapshot. Initially these are the ones read from disk.
    options: Arc<Options>,
}

/// The result of loading the cache.
#[derive(Debug)]
pub struct CacheLoad {
    /// The newest valid config.
    pub snapshot: Option<ProxySnapshot>,
    /// A human-readable summary of the result.
    pub note: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CacheRecord {
    sequence: u64,
    snapshot: ProxySnapshot,
    #[serde(default)]
    options: Options,
}

#[derive(Serialize)]
struct CacheRecordRef<'a> {
    sequence: u64,
    snapshot: &'a ProxySnapshot,
    /// An agent that predates options rejects a file with this field, so it never serves without
    /// them.
    #[serde(skip_serializing_if = "Options::is_empty")]
    options: &'a Options,
}

impl Cache {
    /// Opens the `cache` subdirectory of the data directory and reads the newest valid config for
    /// `host`. Blocks on disk I/O.
    pub fn open(data_dir: &Path, host: &HostIdentity) -> (Self, CacheLoad) {
        let dir = data_dir.join("cache");
        let (mut cache_files, mut errors) = (Vec::new(), Vec::new());
        for slot in 0..2 {
            match CacheFile::read(slot_path(&dir, slot)) {
                Ok(found) => cache_files.extend(found),
                Err(error) => errors.push(error),
            }
        }
        // Decode the older file only if needed, because the memory used for decoding would stay
        // with the process.
        cache_files.sort_by_key(|file| file.sequence);
        let decoded = |file: CacheFile| file.decode(host).map_err(|error| errors.push(error)).ok();
        let newest = cache_files.into_iter().rev().find_map(decoded);
        let next = newest.as_ref().map_or(0, |record| record.sequence + 1);
        let (snapshot, options) = newest.map(|record| (record.snapshot, record.options)).unzip();
        let options = Arc::new(options.unwrap_or_default());
        let note = describe_load(snapshot.as_ref(), &errors);
        if !errors.is_empty() {
            tracing::error!("{note}");
        }
        // The next write must not overwrite the only valid file.
        (Self { dir, next, options }, CacheLoad { snapshot, note })
    }

    /// Returns the options that belong to the loaded snapshot.
    pub(crate) fn options(&self) -> &Arc<Options> {
        &self.options
    }

    /// Writes `snapshot` over the older of the two files. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns a human-readable reason.
    pub fn write(&mut self, snapshot: &ProxySnapshot) -> Result<(), String> {
        std::fs::create_dir_all(&self.dir)
            .map_err(|error| format!("cannot create {}: {error}", self.dir.display()))?;
        let mut buffer = Vec::with_capacity(MAPPED_BYTES);
        let record = CacheRecordRef { sequence: self.next, snapshot, options: &self.options };
        let bytes =
            msgpack::to_buffer(&mut buffer, &record).map_err(|error| Chain(&error).to_string())?;
        files::write_checked(&slot_path(&self.dir, self.next % 2), bytes)
            .map_err(|error| Chain(&error).to_string())?;
        self.next += 1;
        Ok(())
    }
}

/// Persists the config that servers send to `config_store`, at most once per second, until `shutdown`.
/// `persisted` is the snapshot that is already on disk or not worth saving.
pub async fn run(
    mut cache: Cache, config_store: Arc<ConfigStore>, mut persisted: Arc<ProxySnapshot>,
    shutdown: CancellationToken,
) {
    let mut changed = config_store.changed();
    loop {
        // Check before reading the config, so that the last update is not missed.
        let stopping = shutdown.is_cancelled();
        let active = config_store.load_active();
        let (current, options) = (Arc::clone(&active.snapshot), Arc::clone(&active.options));
        drop(active);
        if !config_store.hopes()
            && (!same_resources(&persisted, &current) || cache.options != options)
        {
            if std::mem::replace(&mut cache.options, options) != cache.options {
                // Both files: an older agent that rejects one must not fall back to the other.
                cache = write(cache, current.clone()).await;
            }
            cache = write(cache, current.clone()).await;
            persisted = current;
            let _ = shutdown.run_until_cancelled(tokio::time::sleep(WRITE_PAUSE)).await;
        } else if !config_store.hopes() {
            // The contents are equal, so drop the old snapshot to avoid holding two in memory.
            persisted = current;
        }
        if stopping {
            return;
        }
        // Cancel safe: neither branch consumes anything.
        tokio::select! {
            () = shutdown.cancelled() => {}
            result = changed.changed() => if result.is_err() { return },
        }
    }
}

/// Writes the snapshot on the blocking pool. A failed write is not retried, because the next config
/// will be written anyway.
async fn write(cache: Cache, snapshot: Arc<ProxySnapshot>) -> Cache {
    let mut writer = cache.clone();
    let written = tokio::task::spawn_blocking(move || writer.write(&snapshot).map(|()| writer));
    match written.await.map_err(|error| error.to_string()) {
        Ok(Ok(writer)) => writer,
        Ok(Err(error)) | Err(error) => {
            tracing::error!("cannot save the config to disk: {error}");
            cache
        }
    }
}

/// Returns whether both snapshots hold the same server-provided resources.
///
/// The revision advances every few seconds even if nothing changed for this host. An agent that
/// starts from the older revision reports it and receives only the resources that changed since.
fn same_resources(a: &ProxySnapshot, b: &ProxySnapshot) -> bool {
    a.revision.epoch == b.revision.epoch
        && a.bundle == b.bundle
        && a.routes == b.routes
        && a.endpoints == b.endpoints
        && a.access == b.access
}

fn slot_path(dir: &Path, slot: u64) -> PathBuf {
    dir.join(format!("snapshot.{slot}"))
}

/// A cache file with a valid checksum.
struct CacheFile {
    path: PathBuf,
    bytes: Vec<u8>,
    sequence: u64,
}

impl CacheFile {
    /// Reads the file. Returns `None` if it does not exist.
    fn read(path: PathBuf) -> Result<Option<Self>, String> {
        #[derive(Deserialize)]
        struct Head {
            sequence: u64,
        }
        let bytes = match files::read_checked(&path, CACHE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(Chain(&error).to_string()),
        };
        let Head { sequence } = decode(&path, &bytes)?;
        Ok(Some(Self { path, bytes, sequence }))
    }

    fn decode(self, host: &HostIdentity) -> Result<CacheRecord, String> {
        let record: CacheRecord = decode(&self.path, &self.bytes)?;
        let found = &record.snapshot.host;
        if found != host {
            let (found, expected) = (found.node_id(), host.node_id());
            return Err(format!("{} belongs to {found}, expected {expected}", self.path.display()));
        }
        Ok(record)
    }
}

fn decode<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, String> {
    msgpack::from_slice(bytes).map_err(|error| format!("{}: {}", path.display(), Chain(&error)))
}

fn describe_load(snapshot: Option<&ProxySnapshot>, errors: &[String]) -> String {
    match (snapshot.map(|snapshot| snapshot.revision), errors) {
        (Some(revision), []) => format!("serving revision {revision} from disk"),
        (Some(revision), errors) => {
            format!(
                "serving revision {revision} from disk, the other cache file is unusable: {}",
                errors.join("; ")
            )
        }
        (None, []) => "nothing on disk yet".to_owned(),
        (None, errors) => format!("starting without a config: {}", errors.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]
    use std::collections::BTreeSet;
    use std::time::Duration;

    use mesh_core::resource::ResourceKey;
    use mesh_core::revision::Revision;
    use mesh_proxy::state::config_store::MeshBatch;
    use mesh_proxy::testing::{empty, endpoints};

    use super::*;

    fn at(index: u64) -> ProxySnapshot {
        let revision = Revision::new(1, index);
        empty().with_batch(revision, true, vec![endpoints("db", revision)]).unwrap()
    }

    fn damage(path: &Path) {
        let mut bytes = std::fs::read(path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(path, bytes).unwrap();
    }

    #[test]
    fn corruption_falls_back_to_older_file_then_none() {
        let dir = tempfile::tempdir().unwrap();
        let host = empty().host;
        let (mut cache, found) = Cache::open(dir.path(), &host);
        assert!(found.snapshot.is_none() && found.note == "nothing on disk yet");
        for index in 1..=3 {
            cache.write(&at(index)).unwrap();
        }
        let (_, found) = Cache::open(dir.path(), &host);
        assert_eq!(found.snapshot.unwrap(), at(3));

        damage(&dir.path().join("cache/snapshot.0"));
        let (mut cache, found) = Cache::open(dir.path(), &host);
        assert_eq!(found.snapshot.unwrap(), at(2), "{}", found.note);
        assert!(found.note.contains("the other cache file is unusable"), "{}", found.note);
        cache.write(&at(4)).unwrap();
        let (_, found) = Cache::open(dir.path(), &host);
        assert_eq!(found.snapshot.unwrap(), at(4), "the write must replace the corrupt file");

        damage(&dir.path().join("cache/snapshot.0"));
        damage(&dir.path().join("cache/snapshot.1"));
        let (_, found) = Cache::open(dir.path(), &host);
        assert!(found.snapshot.is_none());
        assert!(found.note.starts_with("starting without a config"), "{}", found.note);
    }

    #[test]
    fn a_cache_of_another_node_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let (mut cache, _) = Cache::open(dir.path(), &empty().host);
        cache.write(&at(1)).unwrap();
        let host = HostIdentity { node: "other".parse().unwrap(), ..empty().host };
        let (_, found) = Cache::open(dir.path(), &host);
        assert!(found.snapshot.is_none() && found.note.contains("node/other"), "{}", found.note);
    }

    #[test]
    fn revision_change_alone_is_not_written() {
        let held = at(7);
        let now =
            |epoch, index| ProxySnapshot { revision: Revision::new(epoch, index), ..held.clone() };
        assert!(same_resources(&held, &now(1, 8)));
        assert!(!same_resources(&held, &now(2, 7)), "the next batch would be refused");
        assert!(!same_resources(&held, &at(8)), "its endpoints changed");
    }

    #[tokio::test]
    async fn received_config_is_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, _) = Cache::open(dir.path(), &empty().host);
        let config_store = ConfigStore::new(empty());
        let shutdown = CancellationToken::new();
        let task =
            tokio::spawn(run(cache, config_store.clone(), config_store.load(), shutdown.clone()));
        let revision = Revision::new(1, 7);
        let resources = vec![endpoints("db", revision)];
        let wanted = BTreeSet::from([ResourceKey::Endpoints("db".parse().unwrap())]);
        let batch = MeshBatch { revision, full: true, resources, deltas: vec![] };
        config_store.publish_mesh(&batch, &wanted).unwrap();
        shutdown.cancel();
        tokio::time::timeout(Duration::from_secs(5), task).await.unwrap().unwrap();
        let (_, found) = Cache::open(dir.path(), &empty().host);
        assert_eq!(found.snapshot.unwrap().revision, revision);
    }
}
