//! Tracks which of this host's instances are out of service, and why. The state is on disk, so it
//! survives agent restarts and reboots.
//!
//! The exception is a drained instance whose unit has since restarted. It returns to service even
//! if the agent was not running to be notified.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_core::catalog::OutOfServiceReason;
use mesh_core::hostfile::InstanceFile;
use mesh_core::limits::OUT_REASON_BYTES_MAX;
use mesh_core::name::InstanceId;
use mesh_core::unit::UnitPath;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use serde::{Deserialize, Serialize};

use super::HostState;

/// Maximum size of the out-of-service file, in bytes.
const OUT_BYTES_MAX: u64 = 4 << 20;

/// A change to an instance's maintenance or drain state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutOfServiceChange {
    /// An operator starts maintenance for this reason, or ends it with `None`.
    Maintenance(Option<String>),
    /// The instance is about to stop for this reason, or is back with `None`.
    Drain(Option<String>),
}

/// The on-disk record of instances that are out of service.
#[derive(Debug)]
pub(super) struct OutOfServiceStore {
    path: PathBuf,
    records: BTreeMap<InstanceId, OutOfServiceRecord>,
    /// The cgroup v2 mount point, if there is one.
    pub(super) cgroup_root: Option<PathBuf>,
    /// The kernel's boot id, if available.
    boot_id: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OutOfServiceRecord {
    out: OutOfServiceReason,
    /// The invocation of the unit that was drained, if known.
    run: Option<u64>,
    /// The boot id at that time. Invocation ids are only unique within a boot.
    #[serde(default)]
    boot: Option<String>,
}

impl OutOfServiceStore {
    /// Loads the store from `data_dir`. A corrupt file is logged and treated as empty.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("out-of-service");
        let read = files::read_checked(&path, OUT_BYTES_MAX);
        let unusable = |error: String| {
            tracing::error!(
                "cannot load the maintenance and drain state, so all instances return to service: {error}"
            )
        };
        let records = match read {
            Ok(bytes) => msgpack::from_slice(&bytes)
                .inspect_err(|error| unusable(Chain(error).to_string()))
                .unwrap_or_default(),
            Err(error) if error.is_not_found() => BTreeMap::new(),
            Err(error) => {
                unusable(Chain(&error).to_string());
                BTreeMap::new()
            }
        };
        let boot_id = std::fs::read_to_string(BOOT_ID).ok().map(|id| id.trim().to_owned());
        Self { path, records, cgroup_root: None, boot_id }
    }

    /// Returns why the instance that `file` declares is out of service.
    pub(super) fn of(&self, file: &InstanceFile) -> OutOfServiceReason {
        let Some(OutOfServiceRecord { out, run, boot }) = self.records.get(&file.id) else {
            return OutOfServiceReason::default();
        };
        let mut out = out.clone();
        let current_run = self.invocation_id(file);
        let is_other_boot = boot.is_some() && self.boot_id.is_some() && *boot != self.boot_id;
        let has_restarted =
            run.is_some() && current_run.is_some() && (current_run != *run || is_other_boot);
        // A slot is drained at every shutdown, also if its cgroup is unknown.
        if has_restarted || (is_other_boot && file.is_slot()) {
            out.drained = None;
        }
        out
    }

    /// Returns the cgroup id of the instance's unit, which changes on every start within a boot.
    fn invocation_id(&self, file: &InstanceFile) -> Option<u64> {
        let unit: UnitPath = file.unit.as_deref()?.parse().ok()?;
        let cgroup = self.cgroup_root.as_ref()?.join(unit.as_str().trim_start_matches('/'));
        std::fs::metadata(cgroup).ok().map(|metadata| metadata.ino())
    }

    /// Applies `change` to the instance `name`, or to all instances of the service `name`, and
    /// returns them. Blocks until the change is durable on disk.
    pub(super) fn change(
        &mut self, state: &HostState, name: &InstanceId, change: &OutOfServiceChange,
    ) -> Result<Vec<InstanceId>, String> {
        let (OutOfServiceChange::Maintenance(reason) | OutOfServiceChange::Drain(reason)) = change;
        if let Some(len) =
            reason.as_ref().map(String::len).filter(|len| *len > OUT_REASON_BYTES_MAX)
        {
            return Err(format!("reason has {len} bytes, expected at most {OUT_REASON_BYTES_MAX}"));
        }
        let matched = state.meant(name)?;
        let mut next = self.records.clone();
        // Forget instances that are no longer declared.
        next.retain(|id, _| state.instances.contains_key(id));
        for id in &matched {
            let record = next.entry(id.clone()).or_default();
            match change {
                OutOfServiceChange::Maintenance(reason) => {
                    record.out.maintenance.clone_from(reason)
                }
                OutOfServiceChange::Drain(reason) => {
                    record.out.drained.clone_from(reason);
                    record.run = state
                        .instances
                        .get(id)
                        .and_then(|declared| self.invocation_id(&declared.file));
                    record.boot.clone_from(&self.boot_id);
                }
            }
        }
        next.retain(|_, record| !record.out.is_none());
        if next != self.records {
            let before = std::mem::replace(&mut self.records, next);
            self.save().inspect_err(|_| self.records = before)?;
        }
        Ok(matched)
    }

    pub(super) fn rename(&mut self, old: &InstanceId, new: &InstanceId) {
        if let Some(record) = self.records.remove(old) {
            self.records.insert(new.clone(), record);
        }
    }

    pub(super) fn save(&self) -> Result<(), String> {
        let bytes = msgpack::to_vec(&self.records).map_err(|error| Chain(&error).to_string())?;
        files::write_checked(&self.path, &bytes).map_err(|error| Chain(&error).to_string())
    }
}

impl HostState {
    /// Returns the instance `name`, or all instances of the service or pool `name`.
    ///
    /// # Errors
    /// Fails if there is neither, listing the declared instances.
    pub fn meant(&self, name: &InstanceId) -> Result<Vec<InstanceId>, String> {
        let is_in_pool = |file: &InstanceFile| file.pool_name() == Some(name.as_str());
        if self.instances.get(name).is_some_and(|one| !is_in_pool(&one.file)) {
            return Ok(vec![name.clone()]);
        }
        let of_service = self
            .instances
            .values()
            .filter(|one| one.file.service.as_str() == name.as_str() || is_in_pool(&one.file));
        let matched: Vec<InstanceId> =
            of_service.map(|declared| declared.file.id.clone()).collect();
        if !matched.is_empty() {
            return Ok(matched);
        }
        let known: Vec<&str> = self.instances.keys().map(InstanceId::as_str).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(format!("{name} is not an instance or service on this host, which declares {known}"))
    }
}

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn host(text: &str) -> HostState {
        crate::registry::tests::host(text).to_state()
    }

    const FILES: &str = "[instance.web-1]\nservice = \"web\"\nport = 1\n\
                         [instance.web-2]\nservice = \"web\"\nport = 2\n\
                         [instance.db]\nservice = \"sql\"\nport = 3\n";

    fn id(text: &str) -> InstanceId {
        text.parse().unwrap()
    }

    #[test]
    fn out_of_service_state_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let state = host(FILES);
        let mut store = OutOfServiceStore::open(dir.path());
        let reason = |text: &str| Some(text.to_owned());
        let both = store
            .change(&state, &id("web"), &OutOfServiceChange::Maintenance(reason("a disk")))
            .unwrap();
        assert_eq!(both, [id("web-1"), id("web-2")], "all of the service");
        store.change(&state, &id("web-1"), &OutOfServiceChange::Drain(reason(""))).unwrap();

        let mut store = OutOfServiceStore::open(dir.path());
        let out = OutOfServiceReason { maintenance: reason("a disk"), drained: reason("") };
        let of = |store: &OutOfServiceStore, name: &str| store.of(&state.instances[&id(name)].file);
        assert_eq!((of(&store, "web-1"), of(&store, "db")), (out, OutOfServiceReason::default()));
        store.change(&state, &id("web-1"), &OutOfServiceChange::Drain(None)).unwrap();
        assert_eq!(
            of(&store, "web-1").maintenance,
            reason("a disk"),
            "maintenance is independent of draining"
        );
        store.change(&state, &id("web"), &OutOfServiceChange::Maintenance(None)).unwrap();
        assert!(store.records.is_empty() && OutOfServiceStore::open(dir.path()).records.is_empty());
    }

    #[test]
    fn restarted_unit_is_undrained() {
        let dir = tempfile::tempdir().unwrap();
        let text = "[instance.web]\nservice = \"web\"\nport = 1\nunit = \"web.service\"\n";
        let state = host(text);
        let cgroup = dir.path().join("system.slice/web.service");
        std::fs::create_dir_all(&cgroup).unwrap();
        let mut store = OutOfServiceStore::open(dir.path());
        store.cgroup_root = Some(dir.path().to_owned());
        let out = |store: &OutOfServiceStore| store.of(&state.instances[&id("web")].file);
        let reason = Some("it stops".to_owned());
        store.change(&state, &id("web"), &OutOfServiceChange::Drain(reason.clone())).unwrap();
        store.change(&state, &id("web"), &OutOfServiceChange::Maintenance(reason.clone())).unwrap();
        assert_eq!(out(&store).drained, reason, "the run that is about to end");
        // Rename instead of removing, so that the next cgroup cannot reuse the inode number.
        std::fs::rename(&cgroup, dir.path().join("other")).unwrap();
        assert_eq!(out(&store).drained, reason, "it does not run");
        std::fs::create_dir(&cgroup).unwrap();
        assert_eq!(
            out(&store),
            OutOfServiceReason { maintenance: reason, drained: None },
            "a new run"
        );
    }

    #[test]
    fn unit_is_undrained_after_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let state = host("[instance.web]\nservice = \"web\"\nport = 1\nunit = \"web.service\"\n");
        let cgroup = dir.path().join("system.slice/web.service");
        let reason = Some("the host stops".to_owned());
        // The boot id at the drain, the boot id at the check, and whether the instance is still
        // drained.
        let cases =
            [(Some("a"), Some("a"), true), (Some("a"), Some("b"), false), (None, Some("b"), true)];
        for (before, after, stays) in cases {
            let open = |boot: Option<&str>| {
                let mut store = OutOfServiceStore::open(dir.path());
                store.cgroup_root = Some(dir.path().to_owned());
                store.boot_id = boot.map(str::to_owned);
                store
            };
            std::fs::create_dir_all(&cgroup).unwrap();
            open(before)
                .change(&state, &id("web"), &OutOfServiceChange::Drain(reason.clone()))
                .unwrap();
            // The cgroup has the same id as before.
            let out = open(after).of(&state.instances[&id("web")].file);
            assert_eq!(out.drained.is_some(), stays, "{before:?} {after:?}");
        }
    }

    #[test]
    fn invalid_changes_are_rejected_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = OutOfServiceStore::open(dir.path());
        let unknown =
            store.change(&host(FILES), &id("mail"), &OutOfServiceChange::Drain(None)).unwrap_err();
        assert!(unknown.ends_with("which declares db, web-1, web-2"), "{unknown}");
        let long = OutOfServiceChange::Drain(Some("x".repeat(OUT_REASON_BYTES_MAX + 1)));
        assert!(
            store.change(&host(FILES), &id("db"), &long).unwrap_err().contains("expected at most")
        );
        std::fs::write(dir.path().join("out-of-service"), "damaged").unwrap();
        assert!(OutOfServiceStore::open(dir.path()).records.is_empty());
    }
}
