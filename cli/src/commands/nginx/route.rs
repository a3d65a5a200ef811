//! A route of an imported site, and how policy is printed.

use mesh_core::policy::text;
use serde_json::{Value, json};

use super::config::Directive;
use super::notes::{Gap, Notes};

/// Keys in this order come first.
const ORDER: [&str; 7] = ["gateway", "hosts", "tls", "match", "unless", "to", "respond"];

#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) comment: String,
    pub(super) keys: Value,
}

impl Route {
    pub(super) fn new(source: &Directive, matched: Value) -> Self {
        let comment = mesh_net::escape::one_line(&source.to_string());
        Self { comment, keys: json!({ "match": matched, "unless": [] }) }
    }

    pub(super) fn with(&self, key: &str, value: Value) -> Self {
        let mut route = self.clone();
        route.keys[key] = value;
        route
    }

    pub(super) fn skip(&mut self, matched: Value) {
        self.keys["unless"].as_array_mut().into_iter().for_each(|all| all.push(matched.clone()));
    }

    pub(super) fn tests_header(&self, name: &str) -> bool {
        let mut all = self.keys["unless"].as_array().into_iter().flatten();
        let is_tested = |matched: &Value| !matched["header"][name].is_null();
        is_tested(&self.keys["match"]) || all.any(is_tested)
    }

    pub(super) fn responding(&self, status: u16) -> Self {
        self.with("respond", json!({ "status": status }))
    }

    /// Returns a route that takes these requests until the operator has dealt with `gaps`.
    pub(super) fn guard(&self, gaps: Vec<Gap>, notes: &mut Notes) -> Option<Self> {
        let reasons = Vec::from_iter(gaps.into_iter().map(|Gap(reason)| reason));
        notes.refused.extend(reasons.iter().cloned());
        let comment = format!("NOT TRANSLATED. Replace this route:\n# {}", reasons.join("\n# "));
        (!reasons.is_empty()).then(|| Self { comment, ..self.responding(503) })
    }

    /// Fails if policy cannot hold the route that was made from `source`.
    pub(super) fn checked(self, source: &Directive) -> Result<Self, Gap> {
        let site = "[site.a]\ngateway = \"a\"\nhosts = [\"a\"]\ntls = false\n";
        match text::parse("a.toml", &format!("{site}{}", self.print("a"))) {
            Ok(_) => Ok(self),
            Err(errors) => Err(Gap::new(source, errors.first().map_or("", |first| &first.message))),
        }
    }

    pub(super) fn print(&self, site: &str) -> String {
        let mut keys = self.keys.clone();
        // Without anchors, `mesh policy lint` takes the pattern of a refusal for a search.
        if let Some(pattern) = self.keys["match"]["path_regex"].as_str()
            && self.keys["respond"]["status"].as_u64() >= Some(400)
        {
            let (flags, rest) = pattern.split_at(if pattern.starts_with("(?i)") { 4 } else { 0 });
            keys["match"]["path_regex"] = format!("{flags}^(?:{rest})$").into();
        }
        format!("\n# {}\n{}", self.comment, table(&format!("[site.{site}.route]"), &keys))
    }
}

/// Prints the table `name`, without its keys that are null or empty.
pub(super) fn table(name: &str, keys: &Value) -> String {
    let mut pairs = Vec::from_iter(entries(keys));
    pairs
        .sort_by_key(|(key, _)| ORDER.iter().position(|first| first == key).unwrap_or(ORDER.len()));
    let lines = pairs.into_iter().map(|(key, value)| format!("{key} = {value}\n"));
    format!("[{name}]\n{}", String::from_iter(lines))
}

fn entries(keys: &Value) -> impl Iterator<Item = (&str, String)> {
    let all = keys.as_object().into_iter().flatten();
    all.filter_map(|(key, value)| Some((key.as_str(), toml(value)?)))
}

fn toml(value: &Value) -> Option<String> {
    let joined = |items: Vec<String>| (!items.is_empty()).then(|| items.join(", "));
    match value {
        Value::Null => None,
        Value::String(text) => Some(toml::Value::from(text.as_str()).to_string()),
        Value::Array(items) => {
            Some(format!("[{}]", joined(items.iter().filter_map(toml).collect())?))
        }
        Value::Object(_) => {
            let pairs = entries(value).map(|(key, value)| format!("{key} = {value}"));
            Some(format!("{{ {} }}", joined(pairs.collect())?))
        }
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
    }
}
