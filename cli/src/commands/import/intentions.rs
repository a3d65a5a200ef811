//! Translates intentions into allow and deny rules.
//!
//! In Consul the most specific intention decides, whereas here any deny wins. This module therefore
//! finds the deciding intention for each caller, and writes rules with the same result. What cannot
//! be expressed is denied.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::limits::SOURCES_PER_RULE_MAX;
use serde_json::{Value, json};

use super::draft::{FileDraft, section};
use super::entry::ConsulEntry;
use super::matches::request_match;
use super::names::NameMap;

const ANY: &str = "*";

pub(super) struct Intentions {
    /// By destination and source.
    verdicts: BTreeMap<String, BTreeMap<String, IntentionVerdict>>,
    default: IntentionVerdict,
}

#[derive(Clone, PartialEq)]
enum IntentionVerdict {
    Allow,
    Deny,
    /// Requests that match one of `allow` and none of `deny`. An empty `allow` matches all.
    Http {
        allow: Vec<Value>,
        deny: Vec<Value>,
    },
}

use IntentionVerdict::{Allow, Deny, Http};

impl Intentions {
    pub(super) fn new(default_allows: bool) -> Self {
        Self { verdicts: BTreeMap::new(), default: if default_allows { Allow } else { Deny } }
    }

    /// Reads a `service-intentions` entry.
    pub(super) fn add(&mut self, destination: &str, mut entry: ConsulEntry, names: &mut NameMap) {
        let mut rename = |name: &str| if name == ANY { ANY.to_owned() } else { names.get(name) };
        let mut verdicts = BTreeMap::new();
        for mut source in entry.children("Sources") {
            let name = source.text("Name").unwrap_or_default();
            let is_set = |key: &&str| source.peek(key).is_some_and(|value| value != ANY);
            if name.is_empty() || ["Peer", "Partition", "Namespace"].iter().any(is_set) {
                source.skip("it has no name, or is in a peer, partition or namespace");
                continue;
            }
            let verdict = self.verdict(source);
            verdicts.entry(rename(&name)).and_modify(|twice| *twice = Deny).or_insert(verdict);
        }
        entry.ignore(&["Meta"]);
        if !entry.is_empty() {
            entry.note("all callers are denied, because a condition cannot be translated");
            verdicts = BTreeMap::from([(ANY.to_owned(), Deny)]);
        }
        self.verdicts.insert(rename(destination), verdicts);
    }

    /// Returns whether a service that Consul does not know yet would accept any caller.
    pub(super) fn allows_new_services(&self) -> bool {
        let (named, others) = self.decide(ANY);
        named.into_values().chain([others]).any(|verdict| *verdict != Deny)
    }

    pub(super) fn needs_http(&self, service: &str) -> bool {
        let (named, others) = self.decide(service);
        named.into_values().chain([others]).any(|verdict| matches!(verdict, Http { .. }))
    }

    /// Writes the rules of `service`. An allow and its denies are added together or not at all.
    pub(super) fn write(&self, service: &str, known: &BTreeSet<String>, file: &mut FileDraft) {
        let (mut named, others) = self.decide(service);
        named.retain(|_, verdict| *verdict != others);
        if *others != Deny && named.values().all(|verdict| **verdict == Deny) {
            let denied: Vec<&str> = named.into_keys().collect();
            let piece = others.rules(service, &[ANY]) + &rule("deny", service, &denied, &[]);
            file.add("the rules, so all callers are denied", &piece);
            return;
        }
        if *others != Deny {
            file.note("the wildcard became a list of today's services, because it has exceptions");
            for caller in known {
                named.entry(caller.as_str()).or_insert(others);
            }
        }
        while let Some((_, &verdict)) = named.first_key_value() {
            let same = named.iter().filter(|(_, other)| **other == verdict);
            let callers: Vec<&str> = same.map(|(caller, _)| *caller).collect();
            let what = format!("the rules for {}, which is denied", callers.join(", "));
            file.add(&what, &verdict.rules(service, &callers));
            named.retain(|_, other| *other != verdict);
        }
    }

    /// Returns the verdicts for named callers, and for all others. An exact destination takes
    /// precedence over an exact source.
    fn decide(&self, service: &str) -> (BTreeMap<&str, &IntentionVerdict>, &IntentionVerdict) {
        let mut named = BTreeMap::new();
        for sources in [service, ANY].into_iter().filter_map(|name| self.verdicts.get(name)) {
            for (source, verdict) in sources {
                named.entry(source.as_str()).or_insert(verdict);
            }
            if let Some(others) = named.remove(ANY) {
                return (named, others);
            }
        }
        (named, &self.default)
    }

    fn verdict(&self, mut source: ConsulEntry) -> IntentionVerdict {
        source.ignore(&["Precedence", "Type", "Description", "LegacyID", "LegacyMeta"]);
        source.ignore(&["LegacyCreateTime", "LegacyUpdateTime"]);
        let permissions = source.children("Permissions");
        let verdict = match (source.text("Action").as_deref(), permissions.is_empty()) {
            (Some("allow"), true) => Some(Allow),
            (Some("deny"), true) => Some(Deny),
            (None, false) => self.http_verdict(permissions),
            _ => None,
        };
        verdict.filter(|_| source.is_empty()).unwrap_or_else(|| {
            source.note("the caller is denied, because its intention cannot be translated");
            Deny
        })
    }

    /// The first matching permission decides, and otherwise the default.
    fn http_verdict(&self, permissions: Vec<ConsulEntry>) -> Option<IntentionVerdict> {
        let mut steps = Vec::new();
        for mut permission in permissions {
            let allows = permission.text("Action")? == "allow";
            let matches = request_match(permission.child("HTTP"), false)?;
            steps.push(permission.is_empty().then_some((allows, matches, permission))?);
        }
        let mut rest_allowed = self.default == Allow;
        let everything = [json!({}), json!({ "path_prefix": "/" }), json!({ "path_regex": ".*" })];
        if let Some(last) = steps.iter().position(|(_, matches, _)| everything.contains(matches)) {
            rest_allowed = steps.drain(last..).next()?.0;
        }
        while steps.pop_if(|(allows, ..)| *allows == rest_allowed).is_some() {}
        if steps.is_empty() {
            return Some(if rest_allowed { Allow } else { Deny });
        }
        let (mut allow, mut deny) = (Vec::new(), Vec::new());
        for (allows, matches, permission) in steps {
            if !allows && !allow.is_empty() {
                permission.note("this deny now overrides the earlier allows where they overlap");
            }
            if allows { allow.push(matches) } else { deny.push(matches) }
        }
        Some(Http { allow: if rest_allowed { Vec::new() } else { allow }, deny })
    }
}

impl IntentionVerdict {
    fn rules(&self, service: &str, callers: &[&str]) -> String {
        match self {
            Deny => String::new(),
            Allow => rule("allow", service, callers, &[]),
            Http { allow, deny } if deny.is_empty() => rule("allow", service, callers, allow),
            Http { allow, deny } => {
                rule("allow", service, callers, allow) + &rule("deny", service, callers, deny)
            }
        }
    }
}

fn rule(kind: &str, service: &str, callers: &[&str], http: &[Value]) -> String {
    let header = format!("[[{kind}.{service}]]");
    let table = |from: &[&str]| section(&header, [("from", json!(from)), ("http", json!(http))]);
    callers.chunks(SOURCES_PER_RULE_MAX).map(table).collect()
}
