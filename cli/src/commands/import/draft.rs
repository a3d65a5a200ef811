//! Builds TOML files piece by piece. The mesh's own parsers check each piece, so the limits of the
//! formats are not repeated here.

use mesh_core::hostfile;
use mesh_core::policy::text::{self, Diagnostic};
use serde_json::Value;

use super::entry::Notes;

/// A file that is valid after every step.
pub(super) struct FileDraft {
    pub(super) path: String,
    pub(super) text: String,
    errors: fn(&str) -> Option<Vec<Diagnostic>>,
    notes: Notes,
}

impl FileDraft {
    pub(super) fn policy(path: String, notes: &Notes) -> Self {
        let errors = |toml: &str| text::parse("draft.toml", toml).err();
        Self { path, text: String::new(), errors, notes: notes.clone() }
    }

    pub(super) fn service_file(path: String, notes: &Notes) -> Self {
        let errors = |toml: &str| hostfile::parse_definitions("draft.toml", toml).err();
        Self { path, text: String::new(), errors, notes: notes.clone() }
    }

    /// Appends `piece`, or notes why `what` is left out and returns false.
    pub(super) fn add(&mut self, what: &str, piece: &str) -> bool {
        let next = format!("{}{piece}", self.text);
        let Some(errors) = (self.errors)(&next) else {
            next.trim_start().clone_into(&mut self.text);
            return true;
        };
        errors.iter().for_each(|error| self.note(&format!("left out {what}: {}", error.message)));
        false
    }

    /// Appends a key to the last table, unless its value is empty.
    pub(super) fn set(&mut self, key: &str, value: Value) {
        if let Some(line) = pair(key, value) {
            self.add(key, &line);
        }
    }

    /// Returns the path, and the text as `mesh fmt` writes it.
    pub(super) fn finish(self) -> (String, String) {
        let formatted = text::format(&self.path, self.text.as_bytes());
        (self.path, formatted.unwrap_or(self.text))
    }

    pub(super) fn note(&self, text: &str) {
        self.notes.add(&self.path, text);
    }
}

/// Formats a table without its empty values.
pub(super) fn section<'a>(
    header: &str, pairs: impl IntoIterator<Item = (&'a str, Value)>,
) -> String {
    let lines: String = pairs.into_iter().filter_map(|(key, value)| pair(key, value)).collect();
    format!("\n{header}\n{lines}")
}

fn pair(key: &str, mut value: Value) -> Option<String> {
    let value = prune(&mut value).then(|| toml::Value::try_from(&value))?;
    // Only an integer beyond 64 bits fails. Its empty text then makes the piece invalid.
    Some(format!("{key} = {}\n", value.map(|value| value.to_string()).unwrap_or_default()))
}

/// Removes nulls, empty lists and empty objects from objects. Returns whether anything remains.
pub(super) fn prune(value: &mut Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => {
            for item in items.iter_mut() {
                prune(item);
            }
            !items.is_empty()
        }
        Value::Object(members) => {
            members.retain(|_, member| prune(member));
            !members.is_empty()
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}
