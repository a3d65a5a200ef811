//! Which instances of this host are out of service, and why. On disk: they stay so when the agent, or
//! the host, starts again.
//!
//! But for one that was drained and whose unit has started anew since: it is back, though nobody may have
//! been there to hear it say so.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_core::catalog::Out;
use mesh_core::hostfile::InstanceFile;
use mesh_core::limits::OUT_REASON_BYTES_MAX;
use mesh_core::name::InstanceId;
use mesh_core::unit::UnitPath;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use serde::{Deserialize, Serialize};

use super::HostState;

/// Bytes of the file that says who is out of service.
const OUT_BYTES_MAX: u64 = 4 << 20;

/// What becomes of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A person takes it out of service for this reason, or back into it.
    Maintenance(Option<String>),
    /// It is about to stop, for this reason, or is back.
    Drain(Option<String>),
}

/// The instances that are out of service, as on disk.
#[derive(Debug)]
pub(super) struct OutStore {
    path: PathBuf,
    held: BTreeMap<InstanceId, Held>,
    /// Where cgroup v2 is mounted, if it is.
    pub(super) cgroups: Option<PathBuf>,
    /// What the kernel calls this boot of the host, if that can be told.
    boot: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Held {
    out: Out,
    /// Which run of its unit was drained, if that could be told.
    run: Option<u64>,
    /// In which boot of the host: each counts its runs anew.
    #[serde(default)]
    boot: Option<String>,
}

impl OutStore {
    /// What `data_dir` holds. A file that is damaged takes nobody out of service, and is said.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("out-of-service");
        let read = files::read_checked(&path, OUT_BYTES_MAX);
        let unusable =
            |why: String| tracing::error!("it is forgotten who is out of service: {why}");
        let held = match read {
            Ok(bytes) => msgpack::from_slice(&bytes)
                .inspect_err(|why| unusable(Chain(why).to_string()))
                .unwrap_or_default(),
            Err(why) if why.is_not_found() => BTreeMap::new(),
            Err(why) => {
                unusable(Chain(&why).to_string());
                BTreeMap::new()
            }
        };
        let boot = std::fs::read_to_string(BOOT_ID).ok().map(|id| id.trim().to_owned());
        Self { path, held, cgroups: None, boot }
    }

    /// Why the instance that `file` declares is out of service.
    pub(super) fn of(&self, file: &InstanceFile) -> Out {
        let Some(Held { out, run, boot }) = self.held.get(&file.id) else { return Out::default() };
        let mut out = out.clone();
        let now = self.run(file);
        let is_other_boot = boot.is_some() && self.boot.is_some() && *boot != self.boot;
        if run.is_some() && now.is_some() && (now != *run || is_other_boot) {
            out.drained = None;
        }
        out
    }

    /// The number of the cgroup in which the instance's unit runs: another one each time that it starts
    /// in this boot.
    fn run(&self, file: &InstanceFile) -> Option<u64> {
        let unit: UnitPath = file.unit.as_deref()?.parse().ok()?;
        let cgroup = self.cgroups.as_ref()?.join(unit.as_str().trim_start_matches('/'));
        std::fs::metadata(cgroup).ok().map(|found| found.ino())
    }

    /// Changes what `name` means on a host that declares `state`: an instance, or all of a service.
    /// Gives them. Blocks on the disk: once it returns, the change survives a power cut.
    pub(super) fn change(
        &mut self, state: &HostState, name: &InstanceId, change: &Change,
    ) -> Result<Vec<InstanceId>, String> {
        let (Change::Maintenance(reason) | Change::Drain(reason)) = change;
        if let Some(len) =
            reason.as_ref().map(String::len).filter(|len| *len > OUT_REASON_BYTES_MAX)
        {
            return Err(format!("reason has {len} bytes, expected at most {OUT_REASON_BYTES_MAX}"));
        }
        let meant = state.meant(name)?;
        let mut next = self.held.clone();
        // What is no longer declared need not be remembered.
        next.retain(|id, _| state.instances.contains_key(id));
        for id in &meant {
            let held = next.entry(id.clone()).or_default();
            match change {
                Change::Maintenance(reason) => held.out.maintenance.clone_from(reason),
                Change::Drain(reason) => {
                    held.out.drained.clone_from(reason);
                    held.run = state.instances.get(id).and_then(|one| self.run(&one.file));
                    held.boot.clone_from(&self.boot);
                }
            }
        }
        next.retain(|_, held| !held.out.is_none());
        if next != self.held {
            let bytes = msgpack::to_vec(&next).map_err(|why| Chain(&why).to_string())?;
            files::write_checked(&self.path, &bytes).map_err(|why| Chain(&why).to_string())?;
            self.held = next;
        }
        Ok(meant)
    }
}

impl HostState {
    /// The instances that `name` means: that one, or all of the service of that name.
    ///
    /// # Errors
    /// What is declared, if neither is.
    pub fn meant(&self, name: &InstanceId) -> Result<Vec<InstanceId>, String> {
        if self.instances.contains_key(name) {
            return Ok(vec![name.clone()]);
        }
        let of_service =
            self.instances.values().filter(|one| one.file.service.as_str() == name.as_str());
        let meant: Vec<InstanceId> = of_service.map(|declared| declared.file.id.clone()).collect();
        if !meant.is_empty() {
            return Ok(meant);
        }
        let known: Vec<&str> = self.instances.keys().map(InstanceId::as_str).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(format!("{name} is no instance or service of this host, which declares {known}"))
    }
}

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::registry::tests::host;

    const FILES: &str = "[instance.web-1]\nservice = \"web\"\nport = 1\n\
                         [instance.web-2]\nservice = \"web\"\nport = 2\n\
                         [instance.db]\nservice = \"sql\"\nport = 3\n";

    fn id(text: &str) -> InstanceId {
        text.parse().unwrap()
    }

    #[test]
    fn what_is_out_of_service_stays_so_over_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let state = host(FILES);
        let mut store = OutStore::open(dir.path());
        let why = |text: &str| Some(text.to_owned());
        let both = store.change(&state, &id("web"), &Change::Maintenance(why("a disk"))).unwrap();
        assert_eq!(both, [id("web-1"), id("web-2")], "all of the service");
        store.change(&state, &id("web-1"), &Change::Drain(why(""))).unwrap();

        let mut store = OutStore::open(dir.path());
        let out = Out { maintenance: why("a disk"), drained: why("") };
        let of = |store: &OutStore, name: &str| store.of(&state.instances[&id(name)].file);
        assert_eq!((of(&store, "web-1"), of(&store, "db")), (out, Out::default()));
        store.change(&state, &id("web-1"), &Change::Drain(None)).unwrap();
        assert_eq!(of(&store, "web-1").maintenance, why("a disk"), "that is another thing");
        store.change(&state, &id("web"), &Change::Maintenance(None)).unwrap();
        assert!(store.held.is_empty() && OutStore::open(dir.path()).held.is_empty());
    }

    #[test]
    fn a_unit_that_starts_anew_is_drained_no_more() {
        let dir = tempfile::tempdir().unwrap();
        let text = "[instance.web]\nservice = \"web\"\nport = 1\nunit = \"web.service\"\n";
        let state = host(text);
        let cgroup = dir.path().join("system.slice/web.service");
        std::fs::create_dir_all(&cgroup).unwrap();
        let mut store = OutStore::open(dir.path());
        store.cgroups = Some(dir.path().to_owned());
        let out = |store: &OutStore| store.of(&state.instances[&id("web")].file);
        let why = Some("it stops".to_owned());
        store.change(&state, &id("web"), &Change::Drain(why.clone())).unwrap();
        store.change(&state, &id("web"), &Change::Maintenance(why.clone())).unwrap();
        assert_eq!(out(&store).drained, why, "the run that is about to end");
        // not removed: the next one may not get its number
        std::fs::rename(&cgroup, dir.path().join("other")).unwrap();
        assert_eq!(out(&store).drained, why, "it does not run");
        std::fs::create_dir(&cgroup).unwrap();
        assert_eq!(out(&store), Out { maintenance: why, drained: None }, "a new run");
    }

    #[test]
    fn a_unit_that_runs_in_another_boot_is_drained_no_more() {
        let dir = tempfile::tempdir().unwrap();
        let state = host("[instance.web]\nservice = \"web\"\nport = 1\nunit = \"web.service\"\n");
        let cgroup = dir.path().join("system.slice/web.service");
        let why = Some("the host stops".to_owned());
        // in which boot it is drained and looked at, and whether it still is
        let cases =
            [(Some("a"), Some("a"), true), (Some("a"), Some("b"), false), (None, Some("b"), true)];
        for (before, after, stays) in cases {
            let open = |boot: Option<&str>| {
                let mut store = OutStore::open(dir.path());
                store.cgroups = Some(dir.path().to_owned());
                store.boot = boot.map(str::to_owned);
                store
            };
            std::fs::create_dir_all(&cgroup).unwrap();
            open(before).change(&state, &id("web"), &Change::Drain(why.clone())).unwrap();
            // the cgroup has its old number
            let out = open(after).of(&state.instances[&id("web")].file);
            assert_eq!(out.drained.is_some(), stays, "{before:?} {after:?}");
        }
    }

    #[test]
    fn who_is_not_meant_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = OutStore::open(dir.path());
        let unknown = store.change(&host(FILES), &id("mail"), &Change::Drain(None)).unwrap_err();
        assert!(unknown.ends_with("which declares db, web-1, web-2"), "{unknown}");
        let long = Change::Drain(Some("x".repeat(OUT_REASON_BYTES_MAX + 1)));
        assert!(
            store.change(&host(FILES), &id("db"), &long).unwrap_err().contains("expected at most")
        );
        std::fs::write(dir.path().join("out-of-service"), "damaged").unwrap();
        assert!(OutStore::open(dir.path()).held.is_empty());
    }
}
