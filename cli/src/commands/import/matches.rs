//! Translates the HTTP matches of routes and intentions.

use serde_json::{Map, Value, json};

use super::draft::prune;
use super::entry::ConsulEntry;

/// Returns a match for the same requests, or `None` if there is none.
///
/// Consul's `PathPrefix` is a prefix of the text and ours is one of whole segments, so it becomes a
/// pattern. A route that `rewrites` the prefix cannot have one.
pub(super) fn request_match(mut http: ConsulEntry, rewrites: bool) -> Option<Value> {
    let (mut prefix, mut pattern) = (http.text("PathPrefix"), http.text("PathRegex"));
    if let Some(text) = prefix.take_if(|prefix| !rewrites && prefix != "/") {
        // Patterns see the canonical path, in which all other characters are escaped.
        let is_literal = |c: char| c.is_ascii_alphanumeric() || "/-._~!$&'()*,=:@".contains(c);
        pattern = Some(text.chars().all(is_literal).then(|| format!("{}.*", escape(&text)))?);
    } else if let Some(prefix) = prefix.as_ref().filter(|prefix| *prefix != "/") {
        http.note(format!("the prefix {prefix} now matches whole path segments"));
    }
    let mut translated = json!({
        "path": http.text("PathExact"),
        "path_prefix": prefix,
        "path_regex": pattern,
        "methods": http.take::<Vec<String>>("Methods"),
        "header": value_matches(http.children("Header"))?,
        "query": value_matches(http.children("QueryParam"))?,
    });
    prune(&mut translated);
    http.is_empty().then_some(translated)
}

fn value_matches(entries: Vec<ConsulEntry>) -> Option<Map<String, Value>> {
    let mut matches = Map::new();
    for mut entry in entries {
        let suffix = entry.text("Suffix").map(|text| format!(".*{}", escape(&text)));
        let contains = entry.text("Contains").map(|text| format!(".*{}.*", escape(&text)));
        let mut matcher = json!({
            "exact": entry.text("Exact"),
            "prefix": entry.text("Prefix"),
            "regex": entry.text("Regex").or(suffix).or(contains),
            "present": entry.take::<bool>("Present"),
            "ignore_case": entry.take::<bool>("IgnoreCase"),
        });
        let name = entry.text("Name")?;
        if !entry.is_empty() || !prune(&mut matcher) || matches.insert(name, matcher).is_some() {
            return None;
        }
    }
    Some(matches)
}

fn escape(text: &str) -> String {
    let escaped = |c: char| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escaped).collect()
}
