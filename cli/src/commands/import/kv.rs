//! Copies the KV store, and proposes its `[[consul.kv]]` tables.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::acl::{KeyAccess, KeyRules};
use super::draft::{FileDraft, section};
use super::notes::Notes;
use crate::commands::kv::dump::{self, DumpedKey};
use crate::error::count;

pub(super) const KEYS_FILE: &str = "kv.json";
/// No service has a dot in its name.
const POLICY_FILE: &str = "policy/consul.kv.toml";
/// With more top-level directories than this, one table covers the whole store.
const TABLES_MAX: usize = 64;
/// The default and the highest `max_size`, in MiB.
const SIZE_MIB: (usize, usize) = (16, 128);
/// What a key counts besides its text and its value.
const OVERHEAD_BYTES: usize = 128;

/// An entry of Consul's KV store.
#[derive(Deserialize)]
pub(super) struct ConsulKey {
    #[serde(flatten)]
    dumped: DumpedKey,
    #[serde(rename = "Session")]
    session: Option<String>,
}

/// Returns the path and the text of the keys' file, and the policy.
pub(super) fn translate(
    mut keys: Vec<ConsulKey>, rules: &KeyRules, notes: &Notes,
) -> ((String, String), FileDraft) {
    keys.retain(|ConsulKey { dumped, .. }| {
        let start: String = dumped.key.chars().take(80).collect();
        let note = |reason: &String| notes.add("KV store", format!("left out {start}: {reason}"));
        dumped.check().inspect_err(note).is_ok()
    });
    let mut sizes = BTreeMap::<&str, usize>::new();
    for dumped in keys.iter().map(|one| &one.dumped) {
        let directory = dumped.key.split_inclusive('/').next().unwrap_or_default();
        *sizes.entry(directory).or_default() += bytes_of(dumped);
    }
    if sizes.len() > TABLES_MAX {
        sizes = [("", sizes.values().sum())].into();
    }
    for prefix in rules.0.keys() {
        let own = keys.iter().map(|key| &key.dumped).filter(|own| own.key.starts_with(prefix));
        sizes.insert(prefix, own.map(bytes_of).sum());
    }
    let mut policy = FileDraft::policy(POLICY_FILE.to_owned(), notes);
    for (prefix, bytes) in sizes {
        let mib = Some((2 * bytes).div_ceil(1 << 20).min(SIZE_MIB.1)).filter(|it| *it > SIZE_MIB.0);
        let [read, write] = [KeyAccess::Read, KeyAccess::Write].map(|access| {
            json!(Some(rules.services(prefix, access)).filter(|all| !all.is_empty()))
        });
        let pairs = [
            ("prefix", json!(prefix)),
            ("read", read),
            ("write", write),
            ("max_size", json!(mib.map(|it| format!("{it}MiB")))),
        ];
        policy.add("a prefix", &section("[[consul.kv]]", pairs));
    }
    policy.note(match rules.0.is_empty() {
        true => "no service may use the keys yet: add `read` and `write` to each prefix",
        false => {
            "review `read` and `write`, which come from the services that the ACL policies name"
        }
    });
    let (locked, free): (Vec<_>, Vec<_>) = keys.into_iter().partition(|one| one.session.is_some());
    if let Some(first) = locked.first() {
        let (all, key) = (count(locked.len(), "locked key"), &first.dumped.key);
        let text = format!("left out {all}, such as {key}: move all users of a lock at once");
        notes.add("KV store", text);
    }
    let free = Vec::from_iter(free.into_iter().map(|one| one.dumped));
    ((KEYS_FILE.to_owned(), dump::print(&free)), policy)
}

fn bytes_of(DumpedKey { key, value, .. }: &DumpedKey) -> usize {
    OVERHEAD_BYTES + key.len() + value.as_bytes().len()
}
