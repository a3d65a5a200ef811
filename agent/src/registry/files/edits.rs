//! Decides which changes to the administrator's files apply. One that would stop traffic by mistake
//! waits, and its file keeps its last valid contents.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use mesh_core::hostfile::InstanceDefinition;
use mesh_net::escape::one_line;

use super::{LoadedFile, Loader, problem, read};
use crate::registry::conflicts::find_displacement;
use crate::registry::moved_listeners::find_blocked_move;
use crate::registry::validate::precedence;

/// A difference between one of the administrator's files and its last valid contents.
pub(super) enum Edit {
    Written { bytes: Vec<u8>, contents: LoadedFile },
    Deleted,
}

impl Edit {
    fn instances(&self) -> &[InstanceDefinition] {
        match self {
            Self::Written { contents, .. } => &contents.instances,
            Self::Deleted => &[],
        }
    }
}

pub(super) type Edits = BTreeMap<PathBuf, Edit>;

impl Loader {
    /// Accepts or rejects each of `edits`. They are judged together, so that files may swap ports.
    pub(super) fn apply_edits(&mut self, mut edits: Edits) {
        self.is_waiting_for_port = false;
        // A rejected file keeps what another edit may have counted on taking over.
        while self.reject_harmful(&mut edits) {}
        if let Err(error) = self.note_renames(&edits) {
            tracing::error!("cannot save the former names of instances: {error}");
        }
        for (path, edit) in edits {
            match edit {
                Edit::Written { bytes, contents } => self.accept(&path, &bytes, contents),
                Edit::Deleted => drop(self.loaded.remove(&path)),
            }
        }
    }

    /// Lets the instances that `edits` rename keep their callers and their maintenance.
    fn note_renames(&mut self, edits: &Edits) -> Result<(), String> {
        let before = Vec::from_iter(edits.keys().flat_map(|path| self.last_valid(path)));
        let after = Vec::from_iter(edits.values().flat_map(Edit::instances));
        if !self.former_names.update(&Vec::from_iter(&before), &after) {
            return Ok(());
        }
        for id in after.iter().map(|one| &one.file.id) {
            let latest = self.former_names.of(id).first();
            if let Some(old) = latest.filter(|old| before.iter().any(|it| it.file.id == **old)) {
                self.out_of_service.rename(old, id);
            }
        }
        if self.last_good.is_read_only {
            return Ok(());
        }
        self.out_of_service.save().and(self.former_names.save())
    }

    /// Returns the instances that would be replaced by one that cannot serve, each with that and why.
    fn refused_successors<'a>(
        &self, before: &[&'a InstanceDefinition], after: &[&'a InstanceDefinition],
    ) -> Vec<(&'a InstanceDefinition, &'a InstanceDefinition, String)> {
        let lacks = |all: &[&InstanceDefinition], one: &InstanceDefinition| {
            all.iter().all(|it| it.file.id != one.file.id || it.file.service != one.file.service)
        };
        let added = Vec::from_iter(after.iter().copied().filter(|new| lacks(before, new)));
        let (allowed, slots) = (self.allowed.borrow(), self.slots.borrow());
        let refusal = |old, new| {
            let reason = allowed.find_refusal(old, new).or_else(|| slots.find_rename(old, new))?;
            Some((old, new, reason))
        };
        let removed = before.iter().copied().filter(|old| lacks(after, old));
        removed.filter_map(|old| added.iter().find_map(|new| refusal(old, *new))).collect()
    }

    /// Rejects the edits that are harmful even if all others apply. Returns whether there were any.
    fn reject_harmful(&mut self, edits: &mut Edits) -> bool {
        let before = Vec::from_iter(edits.keys().map(|path| self.last_valid(path)));
        let unchanged = self.loaded.iter().filter(|(path, _)| {
            path.parent() == Some(&self.services_dir) && !edits.contains_key(*path)
        });
        let others = unchanged.clone().flat_map(|(_, loaded)| &loaded.instances);
        let edited = edits.values().flat_map(Edit::instances);
        let remaining = others.clone().chain(edited.clone());
        let invalid = unchanged.filter(|(_, loaded)| !loaded.problems.is_empty());
        let refused = self.refused_successors(
            &Vec::from_iter(before.iter().flatten()),
            &Vec::from_iter(edited.clone()),
        );
        let mut harmful = Vec::new();
        for ((path, edit), old) in edits.iter().zip(&before) {
            let mut removed =
                old.iter().filter(|one| remaining.clone().all(|it| it.file.id != one.file.id));
            let reason = find_displacement(old, edit.instances(), others.clone())
                .or_else(|| {
                    let is_involved =
                        |one: &InstanceDefinition| Path::new(&one.file.origin.file) == path;
                    let found =
                        refused.iter().find(|(old, new, _)| is_involved(old) || is_involved(new));
                    found.map(|(.., reason)| reason.clone())
                })
                .or_else(|| {
                    removed.find_map(|one| invalid.clone().find_map(|(to, _)| find_move(one, to)))
                })
                .or_else(|| {
                    // A duplicate that takes precedence is already in effect.
                    let losers = others.clone().filter(|one| {
                        precedence(Path::new(&one.file.origin.file)) > precedence(path)
                    });
                    let new = successors(old, edit, edited.clone().chain(losers));
                    let reason = find_blocked_move(old, &new, before.iter().flatten());
                    reason.inspect(|_| self.is_waiting_for_port = true)
                });
            harmful.extend(reason.map(|reason| (path.clone(), reason)));
        }
        for (path, reason) in &harmful {
            let what = match edits.remove(path) {
                Some(Edit::Deleted) => "this deleted file still applies",
                _ => "this change is not applied",
            };
            // Without a stamp it is read again, and applies once the obstacle is gone.
            self.reject(path, None, vec![problem(path, format!("{what}, because {reason}"))]);
        }
        !harmful.is_empty()
    }
}

/// Returns the instances of `edit`, and those of `elsewhere` that replace the rest of `old`.
fn successors<'a>(
    old: &[InstanceDefinition], edit: &'a Edit,
    elsewhere: impl Iterator<Item = &'a InstanceDefinition>,
) -> Vec<InstanceDefinition> {
    let moved = elsewhere.filter(|new| {
        let is_same = |one: &InstanceDefinition| one.file.id == new.file.id;
        old.iter().any(is_same) && !edit.instances().iter().any(is_same)
    });
    edit.instances().iter().chain(moved).cloned().collect()
}

/// Returns the reason to keep `instance` if the invalid file `path` may be meant to declare it.
fn find_move(instance: &InstanceDefinition, path: &Path) -> Option<String> {
    let name = instance.options.slot_of.as_ref().unwrap_or(&instance.file.id);
    let is_destination = match read(path, None) {
        Ok(contents) => has_table(&String::from_utf8_lossy(&contents?.2), name.as_str()),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    let path = one_line(&path.display().to_string());
    is_destination.then(|| {
        format!("{name} may be moving to {path}, which is invalid: fix or delete that file")
    })
}

/// Returns whether a table header or a key of `text`, which need not be valid TOML, has `name`.
fn has_table(text: &str, name: &str) -> bool {
    let keys = text.lines().filter_map(|line| line.split(['=', '#']).next());
    let is_separator = |c: char| !(c.is_alphanumeric() || c == '-' || c == '_');
    keys.flat_map(|key| key.split(is_separator)).any(|word| word == name)
}
