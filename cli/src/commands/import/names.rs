//! Maps Consul's names to valid names of the mesh.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::ServiceName;

use super::entry::Notes;

/// Leaves room for a numeric suffix.
const STEM_CHARS_MAX: usize = 56;

/// Two different names never map to the same one, because they would share their permissions.
pub(super) struct NameMap {
    /// What is named, such as `service`.
    noun: String,
    assigned: BTreeMap<String, String>,
    taken: BTreeSet<String>,
    notes: Notes,
}

impl NameMap {
    /// Creates a map in which the valid ones of the `known` names keep their spelling.
    pub(super) fn new<'a>(noun: &str, known: impl Iterator<Item = &'a str>, notes: &Notes) -> Self {
        let taken: BTreeSet<_> = known.filter(|name| is_valid(name)).map(str::to_owned).collect();
        let assigned = taken.iter().map(|name| (name.clone(), name.clone())).collect();
        Self { noun: noun.to_owned(), assigned, taken, notes: notes.clone() }
    }

    pub(super) fn get(&mut self, original: &str) -> String {
        if let Some(name) = self.assigned.get(original) {
            return name.clone();
        }
        let stem = original.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let stem: String = stem.chars().take(STEM_CHARS_MAX).collect();
        let stem = Some(stem.trim_matches('-')).filter(|it| !it.is_empty()).unwrap_or("unnamed");
        let numbered = (2_u64..).map(|number| format!("{stem}-{number}"));
        let mut candidates = [original, stem].map(str::to_owned).into_iter().chain(numbered);
        let name =
            candidates.find(|it| is_valid(it) && !self.taken.contains(it)).unwrap_or_default();
        if name != original {
            self.notes.add(&format!("{} {original}", self.noun), format!("renamed to {name}"));
        }
        self.taken.insert(name.clone());
        self.assigned.insert(original.to_owned(), name.clone());
        name
    }

    /// Returns the name that `original` already has.
    pub(super) fn find(&self, original: &str) -> Option<&String> {
        self.assigned.get(original)
    }

    /// Returns all names that are in use.
    pub(super) fn all(&self) -> &BTreeSet<String> {
        &self.taken
    }
}

/// No other kind of name has stricter rules than a service's.
fn is_valid(name: &str) -> bool {
    name.parse::<ServiceName>().is_ok()
}
