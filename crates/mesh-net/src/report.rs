//! Builds a daemon's diagnostic report, with secrets redacted.

use std::collections::BTreeMap;

use mesh_core::api::Report;
use mesh_core::redact::{REDACTED, is_secret, redact, redact_keys};
use serde::Serialize;
use serde_json::Value;

use crate::limits::report::FILE_BYTES_MAX;
use crate::log_buffer;

/// The files of a `Report`.
#[derive(Clone, Debug, Default)]
pub struct Files(BTreeMap<String, String>);

impl Files {
    /// Creates the files that every daemon reports: its version and its most recent log lines.
    pub fn new(version: &str) -> Self {
        let mut files = Self::default();
        files.text("version.txt", &format!("{version}\n"));
        files.text("log.txt", &log_buffer::log());
        files.text("access.txt", &log_buffer::access_log());
        files
    }

    /// Adds a text file, with secrets redacted.
    pub fn text(&mut self, name: &str, text: &str) {
        // Redact before truncating, because part of a secret is still a secret.
        self.put(name, &redact(text));
    }

    /// Adds `value` as JSON, with secrets redacted.
    pub fn json(&mut self, name: &str, value: &impl Serialize) {
        match json(value) {
            Ok(text) => self.put(name, &text),
            Err(error) => self.put(name, &format!("cannot serialize this file: {error}")),
        }
    }

    /// Stores a file. If it is too long, only its end is kept.
    fn put(&mut self, name: &str, text: &str) {
        let mut from = text.len().saturating_sub(FILE_BYTES_MAX);
        while !text.is_char_boundary(from) {
            from += 1;
        }
        let mark = if from == 0 { "" } else { "(the beginning is truncated)\n" };
        self.0.insert(name.to_owned(), format!("{mark}{}", &text[from..]));
    }

    /// Returns the finished report.
    pub fn report(self) -> Report {
        Report { files: self.0 }
    }
}

/// Formats `value` as indented JSON. Redacts keys, tokens, all header values in policy, and other
/// headers and fields whose names suggest a secret.
///
/// # Errors
/// Returns the serializer's error.
pub fn json(value: &impl Serialize) -> Result<String, serde_json::Error> {
    let mut value = serde_json::to_value(value)?;
    redact_strings(&mut value, false);
    Ok(redact_keys(&serde_json::to_string_pretty(&value)?).into_owned())
}

/// Redacts the strings in `value` whose names suggest a secret, or all of them if `all` is set.
fn redact_strings(value: &mut Value, all: bool) {
    let has_secret_name =
        |name: Option<&Value>| name.and_then(Value::as_str).is_some_and(is_secret);
    match value {
        Value::String(text) if all => REDACTED.clone_into(text),
        Value::Array(items) => {
            // A header as a `[name, value]` pair.
            let is_secret_header = items.len() == 2 && has_secret_name(items.first());
            let items = items.iter_mut().enumerate();
            items.for_each(|(at, item)| redact_strings(item, all || (is_secret_header && at == 1)));
        }
        Value::Object(fields) => {
            // A header as an object with `name` and `value`.
            let is_secret_header = has_secret_name(fields.get("name"));
            for (name, field) in fields {
                if name == "headers" {
                    redact_header_values(field);
                }
                let is_secret_field = field.is_string() && is_secret(name);
                redact_strings(
                    field,
                    all || is_secret_field || (is_secret_header && name == "value"),
                );
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Redacts all header values in policy, because any of them may be a credential regardless of its
/// name. The names are kept.
fn redact_header_values(headers: &mut Value) {
    match headers {
        // Descend into the request and response sections and their set and add lists.
        Value::Object(changes) => changes.values_mut().for_each(redact_header_values),
        Value::Array(items) => {
            for item in items {
                let value = match item {
                    Value::Array(pair) => pair.get_mut(1),
                    item => item.get_mut("value"),
                };
                if let Some(value) = value {
                    redact_strings(value, true);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_bounded_and_without_secrets() {
        let mut files = Files::new("0.1.0");
        let secret = format!("mesh1.a.k3v9.{0}.{0}", "ab".repeat(32));
        files.json("status.json", &serde_json::json!({ "password": "x1y2", "seen": secret }));
        let header = serde_json::json!({
            "set": [["authorization", "Basic h1"], ["x-tier", "gold"]],
            "match": { "name": "x-api-key", "value": { "Exact": { "text": "h2" } } },
            "password-reset": { "port": "h3" },
            "headers": { "request": { "set": [["x-auth", "h4"]], "remove": ["x-a", "x-b"] } },
            "matches": { "headers": [{ "name": "x-c", "value": { "Exact": { "text": "h5" } } }] },
        });
        files.json("config.json", &header);
        files.text("long.txt", &"é\n".repeat(FILE_BYTES_MAX));
        let files = files.report().files;
        assert_eq!(files["version.txt"], "0.1.0\n");
        assert!(files.contains_key("log.txt") && files.contains_key("access.txt"));
        let status = &files["status.json"];
        assert!(!status.contains("x1y2") && !status.contains("abab"), "{status}");
        assert!(status.contains("mesh1.a.k3v9.(redacted)"), "{status}");
        let config = &files["config.json"];
        let found = ["h1", "h2", "h3", "gold"].map(|text| config.contains(text));
        assert_eq!(found, [false, false, true, true], "{config}");
        let found = ["h4", "h5", "x-auth", "x-b", "x-c"].map(|text| config.contains(text));
        assert_eq!(found, [false, false, true, true, true], "{config}");
        let long = &files["long.txt"];
        assert!(long.len() <= FILE_BYTES_MAX + 64 && long.starts_with("(the beginning"));
    }
}
