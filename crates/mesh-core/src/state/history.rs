//! The policy history: who made each version, and how to undo it.
//!
//! Each entry stores the texts that its version replaced. The oldest entry can therefore be dropped
//! independently, and any retained version can be rebuilt by undoing entries from the active
//! policy.
//!
//! Operators, who may change only some services, must not be able to evict the history of others.
//! Once most of the history is theirs, their consecutive versions are merged instead of dropping
//! older entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{ActiveFile, MeshState, PolicyVersion};
use crate::feature::Feature;
use crate::limits::{POLICY_HISTORY_BYTES_MAX, POLICY_VERSIONS_MAX};
use crate::trust::{Principal, Role};

type Versions = OrdMap<u64, Arc<PolicyVersion>>;

/// Policy texts by file name.
pub type PolicyTexts<'a> = BTreeMap<&'a str, &'a str>;

impl PolicyVersion {
    fn bytes(&self) -> usize {
        let texts = self.replaced.iter().map(|(name, text)| {
            let text = text.as_ref().map_or(0, String::len);
            name.len() + text
        });
        texts.sum()
    }
}

impl MeshState {
    /// Returns the active texts.
    pub fn texts(&self) -> PolicyTexts<'_> {
        let files = self.policy.files.iter();
        files.map(|(name, active_file)| (name.as_str(), active_file.file.text.as_str())).collect()
    }

    /// Returns the texts of `version`, or `None` if that version is not in the history.
    pub fn texts_at(&self, version: u64) -> Option<PolicyTexts<'_>> {
        let versions = &self.policy.versions;
        // The predecessor of the oldest entry is the only known version without an entry. That does
        // not hold if the oldest entry is a restore, whose predecessor may be the backup's number
        // and was never active here.
        let oldest = versions.get_min().filter(|(_, oldest)| oldest.message != RESTORED);
        let known = version == self.policy.version
            || versions.contains_key(&version)
            || oldest.is_some_and(|(_, oldest)| oldest.since == version);
        let mut texts = known.then(|| self.texts())?;
        let newer = versions.iter().rev().take_while(|(number, _)| **number > version);
        newer.for_each(|(_, entry)| undo(&mut texts, entry));
        Some(texts)
    }

    /// Records that the active version replaced the files `before`, and trims the history to its
    /// limits.
    pub(super) fn record_version(
        &mut self, before: &OrdMap<String, Arc<ActiveFile>>, by: &Principal, message: &str,
    ) {
        if !self.supports(Feature::PolicyHistory) {
            return;
        }
        let entry = PolicyVersion {
            at: self.clock,
            revision: self.revision,
            by: by.to_string(),
            message: message.to_owned(),
            since: self.policy.version.saturating_sub(1),
            operators: matches!(by.role(), Some(Role::Operator { .. })),
            replaced: replaced_texts(before, &self.policy.files),
        };
        let versions = &mut self.policy.versions;
        versions.insert(self.policy.version, Arc::new(entry));
        while let Some(size) = exceeded_measure(versions) {
            if !(mostly_operators(versions, size) && merge_operator_versions(versions)) {
                let Some((oldest, _)) = versions.get_min().cloned() else { break };
                versions.remove(&oldest);
            }
        }
    }

    /// Preserves the history of `current` across a restore, and records the restore as a new version. A
    /// recreated mesh continues the history of the lost one.
    pub(super) fn preserve_versions(&mut self, current: &Self, by: &Principal) {
        let created_at = |state: &Self| state.mesh.as_ref().map(|mesh| mesh.created_at);
        let is_recreated =
            created_at(self) != created_at(current) && !self.policy.versions.is_empty();
        let before =
            if is_recreated { self.policy.files.clone() } else { current.policy.files.clone() };
        if !is_recreated {
            self.policy.versions.clone_from(&current.policy.versions);
        }
        self.record_version(&before, by, RESTORED);
    }
}

/// If the history exceeds its count or size limit, returns the function that measures an entry
/// against that limit.
fn exceeded_measure(versions: &Versions) -> Option<fn(&PolicyVersion) -> usize> {
    if versions.len() > POLICY_VERSIONS_MAX {
        return Some(|_| 1);
    }
    let bytes: usize = versions.values().map(|entry| entry.bytes()).sum();
    (bytes > POLICY_HISTORY_BYTES_MAX && versions.len() > 1).then_some(PolicyVersion::bytes)
}

/// Returns whether operators made more than half of the history.
fn mostly_operators(versions: &Versions, size: fn(&PolicyVersion) -> usize) -> bool {
    let total: usize = versions.values().map(|entry| size(entry)).sum();
    let operator_total = versions.values().filter(|entry| entry.operators);
    let operator_total: usize = operator_total.map(|entry| size(entry)).sum();
    operator_total > total / 2
}

/// Merges the oldest two consecutive operator versions. Returns false if there is no such pair.
fn merge_operator_versions(versions: &mut Versions) -> bool {
    let mut pairs = versions.iter().zip(versions.iter().skip(1));
    let pair = pairs.find(|((_, old), (_, new))| old.operators && new.operators);
    let Some(((old, older), (new, newer))) = pair else { return false };
    let (old, new, mut merged) = (*old, *new, PolicyVersion::clone(newer));
    merged.since = older.since;
    merged.replaced.extend(older.replaced.clone());
    versions.remove(&old);
    versions.insert(new, Arc::new(merged));
    true
}

/// Reverts `texts` to what they were before `version`.
pub fn undo<'a>(texts: &mut PolicyTexts<'a>, version: &'a PolicyVersion) {
    for (name, text) in &version.replaced {
        match text {
            Some(text) => texts.insert(name, text),
            None => texts.remove(name.as_str()),
        };
    }
}

/// Returns the previous text of each file that was added, changed or removed between `before` and
/// `after`.
fn replaced_texts(
    before: &OrdMap<String, Arc<ActiveFile>>, after: &OrdMap<String, Arc<ActiveFile>>,
) -> BTreeMap<String, Option<String>> {
    let replaced = before.diff(after).filter_map(|item| match item {
        DiffItem::Add(name, _) => Some((name.clone(), None)),
        DiffItem::Update { old: (name, old), new: (_, new) } => {
            (old.file.text != new.file.text).then(|| (name.clone(), Some(old.file.text.clone())))
        }
        DiffItem::Remove(name, old) => Some((name.clone(), Some(old.file.text.clone()))),
    });
    replaced.collect()
}

/// The message of a version created by a restore. It is stored in the state and must not change.
const RESTORED: &str = "a backup was restored";

#[cfg(test)]
mod tests {
    use crate::testing::{World, admin, restore};

    #[test]
    fn versions_skipped_by_restore_do_not_exist() {
        let mut world = World::new();
        world.level(2);
        let blank = world.state.clone();
        world.policy("a.toml", "# 1\n");
        let first = world.state.clone();
        world.policy("a.toml", "# 2\n");
        world.policy("a.toml", "# 3\n");
        let backup = world.state.clone();
        // The servers were running from an older state when the backup was restored.
        for (older, v1) in [(blank, None), (first, Some(vec!["# 1\n"]))] {
            world.state = older;
            world.apply_ok(&admin(), restore(2, &backup));
            let texts = |version: u64| {
                let texts = world.state.texts_at(version)?;
                Some(texts.into_values().collect::<Vec<_>>())
            };
            assert_eq!((texts(4), texts(3), texts(1)), (Some(vec!["# 3\n"]), None, v1));
        }
    }
}
