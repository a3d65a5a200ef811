//! Finds the files with shared policy, so that compiling a service does not visit all files.
//!
//! The stored form of `MeshState` has no place for this index. It depends on nothing but the files,
//! so it is memoized for the few policy versions that a process works with at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use super::Files;
use crate::name::ServiceName;
use crate::policy::{ExtensionKind, PatternRule};

/// Room for the active policy, the one before it, and candidates.
const MEMOIZED_MAX: usize = 4;

/// The most recently used entry is last. Each keeps its files alive, so their address is not reused.
static MEMOIZED: Mutex<Vec<(Files, Arc<SharedIndex>)>> = Mutex::new(Vec::new());

/// The names of the files that have shared objects.
#[derive(Default)]
pub(super) struct SharedIndex {
    pub(super) defaults: Option<String>,
    by_prefix: BTreeMap<String, BTreeSet<String>>,
}

impl SharedIndex {
    pub(super) fn of(files: &Files) -> Arc<Self> {
        let mut memoized = MEMOIZED.lock().unwrap_or_else(PoisonError::into_inner);
        let index = match memoized.iter().position(|(known, _)| known.ptr_eq(files)) {
            Some(position) => memoized.remove(position).1,
            None => Arc::new(Self::build(files)),
        };
        if memoized.len() == MEMOIZED_MAX {
            memoized.remove(0);
        }
        memoized.push((files.clone(), Arc::clone(&index)));
        index
    }

    fn build(files: &Files) -> Self {
        let mut index = Self::default();
        for (name, active) in files {
            for object in active.file.shared_objects() {
                if let Some(rule) = PatternRule::of(object) {
                    let prefix = rule.services.prefix().to_owned();
                    index.by_prefix.entry(prefix).or_default().insert(name.clone());
                } else {
                    index.defaults = Some(name.clone());
                }
            }
        }
        index
    }

    /// Returns the files with a pattern that matches `service`.
    pub(super) fn files_matching(&self, service: &ServiceName) -> BTreeSet<&String> {
        super::prefixes(service).filter_map(|prefix| self.by_prefix.get(prefix)).flatten().collect()
    }
}
