//! Reads who may use which keys from Consul's ACL policies.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::entry::ConsulEntry;
use super::hcl::{self, into_list};
use super::names::NameMap;
use super::notes::Notes;

/// Only a policy has these rules.
const OWN_RULES: &str = "key key_prefix service_prefix node_prefix session session_prefix agent \
    agent_prefix event_prefix query_prefix";

/// Among a service's rules for one prefix, the highest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyAccess {
    Read,
    Write,
    Deny,
}

pub(super) struct AclPolicy {
    pub(super) name: String,
    /// The services that it may register, or whose tokens have it.
    pub(super) holders: BTreeSet<String>,
    prefixes: Vec<(String, KeyAccess)>,
}

/// By prefix and service, what the policies say.
#[derive(Default)]
pub(super) struct KeyRules(pub(super) BTreeMap<String, BTreeMap<String, KeyAccess>>);

impl AclPolicy {
    pub(super) fn is_in(document: &ConsulEntry) -> bool {
        document.peek("Rules").is_some()
            || !rules(document, "service").is_empty()
            || OWN_RULES.split_whitespace().any(|kind| !rules(document, kind).is_empty())
    }

    /// Reads a file of rules, or a policy as the API returns it.
    pub(super) fn read(mut document: ConsulEntry) -> Self {
        let stem = std::path::Path::new(&document.place).file_stem().unwrap_or_default();
        let stem = stem.to_string_lossy().into_owned();
        let name = document.text("Name").unwrap_or(stem);
        if let Some(text) = document.text("Rules") {
            document.discard();
            match serde_json::from_str(&text).or_else(|_| hcl::parse(&text)) {
                Ok(rules) => document = document.nested(&name, rules),
                Err(error) => document.note(format!("the rules of {name} were not read: {error}")),
            }
        }
        let mut prefixes = rules(&document, "key");
        if let Some((key, _)) = prefixes.first() {
            document
                .note(format!("a rule for one key, such as {key:?}, now also covers longer keys"));
        }
        prefixes.extend(rules(&document, "key_prefix"));
        let services = rules(&document, "service").into_iter();
        let registered = services.filter(|(name, access)| {
            *access == KeyAccess::Write && !name.is_empty() && !name.ends_with("-sidecar-proxy")
        });
        let holders = registered.map(|(name, _)| name).collect();
        // Whoever may write keys may have sessions, and every service may register itself.
        document.ignore(&["key", "key_prefix", "service", "session", "session_prefix"]);
        Self { name, holders, prefixes }
    }
}

/// Returns the name and the access of each rule of `kind`.
fn rules(document: &ConsulEntry, kind: &str) -> Vec<(String, KeyAccess)> {
    let blocks = into_list(document.peek(kind).cloned().unwrap_or_default());
    let named = blocks.iter().filter_map(Value::as_object).flatten();
    let found =
        named.filter(|(name, _)| !name.eq_ignore_ascii_case("meta")).filter_map(|(name, rule)| {
            let access = match into_list(rule.clone()).first()?.get("policy")?.as_str()? {
                "read" | "list" => KeyAccess::Read,
                "write" => KeyAccess::Write,
                _ => KeyAccess::Deny,
            };
            Some((name.clone(), access))
        });
    found.collect()
}

impl KeyRules {
    /// A policy without a holder belongs to the service that has its name.
    pub(super) fn of(policies: Vec<AclPolicy>, names: &mut NameMap, notes: &Notes) -> Self {
        let mut all = Self::default();
        for AclPolicy { name, holders, prefixes } in policies {
            let mut holders = Vec::from_iter(holders.iter().map(|holder| names.get(holder)));
            if holders.is_empty() {
                holders.extend(names.find(name.trim_end_matches("-policy")).cloned());
            }
            for (prefix, access) in prefixes {
                if holders.is_empty() && access != KeyAccess::Deny {
                    let key = if access == KeyAccess::Read { "read" } else { "write" };
                    let text = format!(
                        "names no service: add its users to `{key}` of the prefix {prefix:?}"
                    );
                    notes.add(&format!("ACL policy {name}"), text);
                }
                let of_prefix = all.0.entry(prefix).or_default();
                for holder in &holders {
                    let known = of_prefix.entry(holder.clone()).or_insert(access);
                    *known = access.max(*known);
                }
            }
        }
        all
    }

    /// Returns the services whose longest rule for `prefix` gives `access`. In the mesh, the longest
    /// table decides for all services at once.
    pub(super) fn services(&self, prefix: &str, access: KeyAccess) -> Vec<&String> {
        let shortest_first = self.0.iter().filter(|(own, _)| prefix.starts_with(*own));
        let mut effective = BTreeMap::new();
        effective.extend(shortest_first.flat_map(|(_, services)| services));
        effective.retain(|_, own: &mut &KeyAccess| **own == access);
        effective.into_keys().collect()
    }
}
