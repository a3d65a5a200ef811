//! Collects what the import leaves out or changes.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};

use mesh_net::escape::one_line;
use mesh_sys::sync::Unpoisoned;

/// A handle to the notes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Notes(Arc<Mutex<SortedNotes>>);

#[derive(Default)]
pub(super) struct SortedNotes {
    /// What can change which requests succeed, or where they go.
    pub(super) traffic: BTreeSet<String>,
    pub(super) harmless: BTreeSet<String>,
}

impl Notes {
    /// Adds a note about something that can change traffic.
    pub(super) fn add(&self, place: &str, text: impl Display) {
        self.lock().traffic.insert(one_line(&format!("{place}: {text}")));
    }

    pub(super) fn add_harmless(&self, place: &str, text: impl Display) {
        self.lock().harmless.insert(one_line(&format!("{place}: {text}")));
    }

    pub(super) fn take(&self) -> SortedNotes {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, SortedNotes> {
        self.0.lock().unpoisoned()
    }
}

impl SortedNotes {
    pub(super) fn all(&self) -> impl Iterator<Item = &String> {
        self.traffic.iter().chain(&self.harmless)
    }

    /// Returns one note on each line, under a heading for each kind.
    pub(super) fn to_text(&self) -> String {
        let kinds =
            [("These can change traffic", &self.traffic), ("These are harmless", &self.harmless)];
        let sections = kinds.into_iter().filter(|(_, notes)| !notes.is_empty());
        let section = |(heading, notes): (&str, &BTreeSet<String>)| {
            notes.iter().fold(format!("# {heading}\n"), |text, note| text + note + "\n")
        };
        Vec::from_iter(sections.map(section)).join("\n")
    }
}
