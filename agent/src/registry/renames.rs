//! Remembers what renamed instances were called. Callers ask for the old name until the servers
//! tell them the new one, which in an outage can be after this agent has restarted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_core::hostfile::InstanceDefinition;
use mesh_core::name::InstanceId;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};

const FILE_BYTES_MAX: u64 = 4 << 20;
const NAMES_MAX: usize = 8;

/// The earlier names of each instance that has any, the latest first.
#[derive(Debug)]
pub(super) struct FormerNames {
    path: PathBuf,
    names: BTreeMap<InstanceId, Vec<InstanceId>>,
}

impl FormerNames {
    pub(super) fn open(data_dir: &Path) -> Self {
        let mut opened = Self { path: data_dir.join("former-names"), names: BTreeMap::new() };
        opened.reload();
        opened
    }

    /// A corrupt file is ignored, which affects only callers that have missed a rename.
    pub(super) fn reload(&mut self) {
        let bytes = files::read_checked(&self.path, FILE_BYTES_MAX).unwrap_or_default();
        if let Ok(names) = msgpack::from_slice(&bytes) {
            self.names = names;
        }
    }

    pub(super) fn of(&self, id: &InstanceId) -> &[InstanceId] {
        self.names.get(id).map_or(&[], Vec::as_slice)
    }

    /// Follows a change of declarations from `before` to `after`. Returns whether any name changed.
    pub(super) fn update(
        &mut self, before: &[&InstanceDefinition], after: &[&InstanceDefinition],
    ) -> bool {
        let previous = self.names.clone();
        let mut added = missing_in(before, after);
        for names in self.names.values_mut() {
            names.retain(|name| added.iter().all(|new| new.file.id != *name));
        }
        for old in missing_in(after, before) {
            let mut names = self.names.remove(&old.file.id).unwrap_or_default();
            let renamed = added.iter().position(|new| {
                new.file.service == old.file.service && is_same_application(old, new)
            });
            if let Some(index) = renamed {
                names.insert(0, old.file.id.clone());
                names.truncate(NAMES_MAX);
                self.names.insert(added.remove(index).file.id.clone(), names);
            }
        }
        self.names != previous
    }

    pub(super) fn save(&self) -> Result<(), String> {
        let bytes = msgpack::to_vec(&self.names).map_err(|error| Chain(&error).to_string())?;
        files::write_checked(&self.path, &bytes).map_err(|error| Chain(&error).to_string())
    }
}

/// Returns those of `all` whose names are not among `others`.
fn missing_in<'a>(
    others: &[&InstanceDefinition], all: &[&'a InstanceDefinition],
) -> Vec<&'a InstanceDefinition> {
    all.iter().copied().filter(|one| others.iter().all(|it| it.file.id != one.file.id)).collect()
}

/// Returns whether both declare the same listener or, without one, the same processes.
pub(super) fn is_same_application(a: &InstanceDefinition, b: &InstanceDefinition) -> bool {
    let template = |one: &InstanceDefinition| one.options.pool.as_ref().map(|it| it.unit.clone());
    (a.file.address, a.file.port, &a.options.socket)
        == (b.file.address, b.file.port, &b.options.socket)
        && (!a.file.is_client_only()
            || (&a.file.unit, &a.file.user, template(a))
                == (&b.file.unit, &b.file.user, template(b)))
}
