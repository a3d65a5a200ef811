//! Parses the `meta = { version = "2" }` tables of subsets and instances.

use std::collections::BTreeMap;
use std::ops::Range;

use super::value::Value;
use super::walk::TomlReader;
use crate::limits::{META_BYTES_MAX, META_KEYS_MAX};

/// Free-form metadata of an instance or subset, such as `version = "2"`.
pub type Meta = BTreeMap<String, String>;

impl TomlReader<'_> {
    /// Parses `value` as up to `META_KEYS_MAX` pairs of strings without control characters.
    pub(crate) fn meta(&mut self, value: &Value<'_>) -> Meta {
        let expected = "a table such as { version = \"2\" }";
        let Some(table) = self.table("meta", value, expected) else { return Meta::new() };
        if table.entries.len() > META_KEYS_MAX {
            let count = table.entries.len();
            let message = format!("meta has {count} keys, expected at most {META_KEYS_MAX}");
            self.error(table.span.clone(), message);
        }
        let mut meta = Meta::new();
        for (key, span, value) in table.iter() {
            self.meta_text("meta key", key, span);
            let expected = "a string such as \"2\"";
            if let Some(text) = self.string(&format!("meta {key:?}"), value, expected) {
                self.meta_text("meta value", text, value.span());
                meta.insert(key.to_owned(), text.to_owned());
            }
        }
        meta
    }

    fn meta_text(&mut self, what: &str, text: &str, span: Range<usize>) {
        if text.is_empty() || text.len() > META_BYTES_MAX {
            let len = text.len();
            let message = format!("{what} has {len} bytes, expected 1 to {META_BYTES_MAX}");
            self.error(span, message);
        } else if text.contains(char::is_control) {
            self.error(span, format!("{what} is {text:?}, expected no control characters"));
        }
    }
}
