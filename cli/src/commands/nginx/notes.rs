//! What an import could not translate, and what is left to do.

use std::collections::BTreeSet;

use mesh_net::escape::one_line;
use serde::Serialize;

use super::config::Directive;

/// A directive that might refuse requests and cannot be translated, with the reason.
#[derive(Debug)]
pub(super) struct Gap(pub(super) String);

impl Gap {
    pub(super) fn new(directive: &Directive, why: &str) -> Self {
        Self(one_line(&format!("{directive}: {why}")))
    }
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Notes {
    /// Where the site responds with 503, because of a `Gap`.
    pub(super) refused: BTreeSet<String>,
    pub(super) untranslated: BTreeSet<String>,
    /// The names of the directives that only tune nginx.
    pub(super) unneeded: BTreeSet<String>,
    pub(super) steps: BTreeSet<String>,
}

impl Notes {
    pub(super) fn differs(&mut self, directive: &Directive, how: &str) {
        self.untranslated.insert(Gap::new(directive, how).0);
    }

    pub(super) fn step(&mut self, text: &str) {
        self.steps.insert(one_line(text));
    }

    pub(super) fn to_text(&self) -> String {
        let names = Vec::from_iter(self.unneeded.iter().map(|name| one_line(name))).join(", ");
        let unneeded = BTreeSet::from_iter((!names.is_empty()).then_some(names));
        let sections = [
            ("not translated, so the site responds with 503 there", &self.refused),
            ("not translated, or not exactly", &self.untranslated),
            ("left out, because they only tune nginx", &unneeded),
            ("before you apply the policy", &self.steps),
        ];
        let mut text = String::new();
        for (heading, notes) in sections.into_iter().filter(|(_, notes)| !notes.is_empty()) {
            text.extend([heading, ":\n"]);
            text.extend(notes.iter().flat_map(|note| ["  ", note, "\n"]));
        }
        text
    }
}
