//! The last good config on disk, so that a host boots and serves with every server dead.
//!
//! Two files, written in turn: damage to the newest falls back to the older.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_proxy::state::config_store::{Live, Options};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

const CACHE_BYTES_MAX: u64 = 256 << 20;
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// So much the allocator maps apart (`mmap_threshold` in the unit), and gives back whole. A buffer that grew
/// would stay at the end of its thread's heap, which is not trimmed at rest.
const MAPPED_BYTES: usize = 1 << 20;

/// The cache of one agent. One writer at a time: the process that holds the data directory.
#[derive(Clone, Debug)]
pub struct Cache {
    dir: PathBuf,
    /// Rises with each write; its lowest bit names the file.
    next: u64,
    /// What is written with the snapshot: at first, what was read with it.
    options: Arc<Options>,
}

/// What was found on disk.
#[derive(Debug)]
pub struct Found {
    /// The newest good config.
    pub snapshot: Option<ProxySnapshot>,
    /// What was found, for people.
    pub note: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    sequence: u64,
    snapshot: ProxySnapshot,
    #[serde(default)]
    options: Options,
}

#[derive(Serialize)]
struct KeptRef<'a> {
    sequence: u64,
    snapshot: &'a ProxySnapshot,
    /// An agent that predates options rejects a file with this field, so it never serves without them.
    #[serde(skip_serializing_if = "Options::is_empty")]
    options: &'a Options,
}

impl Cache {
    /// Opens the cache in `cache` of the data directory, and reads the newest good config of
    /// `host`. Blocks on the disk.
    pub fn open(data_dir: &Path, host: &HostIdentity) -> (Self, Found) {
        let dir = data_dir.join("cache");
        let (mut written, mut bad) = (Vec::new(), Vec::new());
        for slot in 0..2 {
            match Written::read(slot_path(&dir, slot)) {
                Ok(found) => written.extend(found),
                Err(why) => bad.push(why),
            }
        }
        // The older one is decoded only if it is needed: what that took would stay with the process.
        written.sort_by_key(|one| one.sequence);
        let decoded = |one: Written| one.decode(host).map_err(|why| bad.push(why)).ok();
        let newest = written.into_iter().rev().find_map(decoded);
        let next = newest.as_ref().map_or(0, |kept| kept.sequence + 1);
        let (snapshot, options) = newest.map(|kept| (kept.snapshot, kept.options)).unzip();
        let options = Arc::new(options.unwrap_or_default());
        let note = note(snapshot.as_ref(), &bad);
        if !bad.is_empty() {
            tracing::error!("{note}");
        }
        // The next write must not go over the only good file.
        (Self { dir, next, options }, Found { snapshot, note })
    }

    /// The options that belong to the snapshot that was found.
    pub(crate) fn options(&self) -> &Arc<Options> {
        &self.options
    }

    /// Keeps `snapshot` in place of the older of the two files. Blocks on the disk.
    ///
    /// # Errors
    /// Why it is not kept, for people.
    pub fn write(&mut self, snapshot: &ProxySnapshot) -> Result<(), String> {
        std::fs::create_dir_all(&self.dir)
            .map_err(|why| format!("cannot make {}: {why}", self.dir.display()))?;
        let mut buffer = Vec::with_capacity(MAPPED_BYTES);
        let kept = KeptRef { sequence: self.next, snapshot, options: &self.options };
        let bytes =
            msgpack::to_buffer(&mut buffer, &kept).map_err(|why| Chain(&why).to_string())?;
        files::write_checked(&slot_path(&self.dir, self.next % 2), bytes)
            .map_err(|why| Chain(&why).to_string())?;
        self.next += 1;
        Ok(())
    }
}

/// Keeps what servers sent to `live`, at most once a second, until `shutdown`; `kept` is on disk
/// already, or has nothing worth keeping.
pub async fn run(
    mut cache: Cache, live: Arc<Live>, mut kept: Arc<ProxySnapshot>, shutdown: CancellationToken,
) {
    let mut changed = live.changed();
    loop {
        // Before the look, so that what was published last is not missed.
        let stopping = shutdown.is_cancelled();
        let in_force = live.in_force();
        let (now, options) = (Arc::clone(&in_force.snapshot), Arc::clone(&in_force.options));
        drop(in_force);
        if !live.hopes() && (!same_mesh(&kept, &now) || cache.options != options) {
            if std::mem::replace(&mut cache.options, options) != cache.options {
                // Both files: an older agent that rejects one must not fall back to the other.
                cache = write(cache, now.clone()).await;
            }
            cache = write(cache, now.clone()).await;
            kept = now;
            let _ = shutdown.run_until_cancelled(tokio::time::sleep(WRITE_PAUSE)).await;
        } else if !live.hopes() {
            // It says the same, and so no second one is held in memory.
            kept = now;
        }
        if stopping {
            return;
        }
        // Cancel safe: nothing is taken.
        tokio::select! {
            () = shutdown.cancelled() => {}
            gone = changed.changed() => if gone.is_err() { return },
        }
    }
}

/// A config that cannot be written is not tried again: the next one will be.
async fn write(cache: Cache, snapshot: Arc<ProxySnapshot>) -> Cache {
    let mut writer = cache.clone();
    let written = tokio::task::spawn_blocking(move || writer.write(&snapshot).map(|()| writer));
    match written.await.map_err(|why| why.to_string()) {
        Ok(Ok(writer)) => writer,
        Ok(Err(why)) | Err(why) => {
            tracing::error!("config is not kept on disk: {why}");
            cache
        }
    }
}

/// Whether both hold the same of what servers sent.
///
/// Revisions rise every few seconds though nothing changed for this host. An agent that starts from the
/// older one tells a server so, and is sent what changed since then: nothing of what is the same.
fn same_mesh(a: &ProxySnapshot, b: &ProxySnapshot) -> bool {
    a.revision.epoch == b.revision.epoch
        && a.bundle == b.bundle
        && a.routes == b.routes
        && a.endpoints == b.endpoints
        && a.access == b.access
}

fn slot_path(dir: &Path, slot: u64) -> PathBuf {
    dir.join(format!("snapshot.{slot}"))
}

/// A file of the cache whose checksum holds.
struct Written {
    path: PathBuf,
    bytes: Vec<u8>,
    sequence: u64,
}

impl Written {
    /// `None` if there is no such file.
    fn read(path: PathBuf) -> Result<Option<Self>, String> {
        #[derive(Deserialize)]
        struct Head {
            sequence: u64,
        }
        let bytes = match files::read_checked(&path, CACHE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(why) if why.is_not_found() => return Ok(None),
            Err(why) => return Err(Chain(&why).to_string()),
        };
        let Head { sequence } = decode(&path, &bytes)?;
        Ok(Some(Self { path, bytes, sequence }))
    }

    fn decode(self, host: &HostIdentity) -> Result<Kept, String> {
        let kept: Kept = decode(&self.path, &self.bytes)?;
        let found = &kept.snapshot.host;
        if found != host {
            let (found, expected) = (found.node_id(), host.node_id());
            return Err(format!("{} is of {found}, expected {expected}", self.path.display()));
        }
        Ok(kept)
    }
}

fn decode<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, String> {
    msgpack::from_slice(bytes).map_err(|why| format!("{}: {}", path.display(), Chain(&why)))
}

fn note(snapshot: Option<&ProxySnapshot>, bad: &[String]) -> String {
    match (snapshot.map(|snapshot| snapshot.revision), bad) {
        (Some(revision), []) => format!("serving revision {revision} from disk"),
        (Some(revision), bad) => {
            format!("serving revision {revision} from disk, another is lost: {}", bad.join("; "))
        }
        (None, []) => "nothing on disk yet".to_owned(),
        (None, bad) => format!("starting without a config: {}", bad.join("; ")),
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
    fn damage_falls_back_to_the_older_file_then_to_none() {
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
        assert!(found.note.contains("another is lost"), "{}", found.note);
        cache.write(&at(4)).unwrap();
        let (_, found) = Cache::open(dir.path(), &host);
        assert_eq!(found.snapshot.unwrap(), at(4), "went over the damaged file");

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
    fn a_revision_alone_is_not_worth_a_write() {
        let held = at(7);
        let now =
            |epoch, index| ProxySnapshot { revision: Revision::new(epoch, index), ..held.clone() };
        assert!(same_mesh(&held, &now(1, 8)));
        assert!(!same_mesh(&held, &now(2, 7)), "the next batch would be refused");
        assert!(!same_mesh(&held, &at(8)), "its endpoints changed");
    }

    #[tokio::test]
    async fn what_servers_send_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, _) = Cache::open(dir.path(), &empty().host);
        let live = Live::new(empty());
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(run(cache, live.clone(), live.load(), shutdown.clone()));
        let revision = Revision::new(1, 7);
        let resources = vec![endpoints("db", revision)];
        let wanted = BTreeSet::from([ResourceKey::Endpoints("db".parse().unwrap())]);
        let batch = MeshBatch { revision, full: true, resources, deltas: vec![] };
        live.publish_mesh(&batch, &wanted).unwrap();
        shutdown.cancel();
        tokio::time::timeout(Duration::from_secs(5), task).await.unwrap().unwrap();
        let (_, found) = Cache::open(dir.path(), &empty().host);
        assert_eq!(found.snapshot.unwrap().revision, revision);
    }
}
