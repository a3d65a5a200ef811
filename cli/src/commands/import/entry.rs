//! Reads Consul's objects, and keeps track of what was not translated.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::hcl::into_list;
use super::notes::Notes;

/// Keys that only Consul's storage uses.
const BOOKKEEPING: [&str; 5] = ["CreateIndex", "ModifyIndex", "Hash", "CreatedAt", "UpdatedAt"];
/// Keys that have no effect on traffic wherever they stand, as `fold_key` spells them.
const HARMLESS: &str = "meta description status token outputmaxsize failuresbeforewarning shell \
    deregistercriticalserviceafter tlsskipverify tlsservername accesslogs tracing locality";

/// An object whose keys match in any case and with or without underscores.
///
/// Reading a key removes it. Dropping the object notes the keys that remain, without their values,
/// which may be secret. As in Go, a zero value is the same as none.
pub(super) struct ConsulEntry {
    /// What to call it in notes.
    pub(super) place: String,
    members: Map<String, Value>,
    notes: Notes,
}

impl ConsulEntry {
    pub(super) fn new(place: String, value: Value, notes: &Notes) -> Self {
        let mut members = match value {
            Value::Object(members) => members,
            other => Map::from_iter([("a value that is not an object".to_owned(), other)]),
        };
        members.retain(|key, value| {
            let scopes = ["namespace", "partition", "sourcens", "destinationns"];
            *value != "default" || !scopes.iter().any(|scope| fold_key(key).ends_with(scope))
        });
        let mut entry = Self { place, members, notes: notes.clone() };
        entry.ignore(&BOOKKEEPING);
        entry
    }

    pub(super) fn peek(&self, key: &str) -> Option<&Value> {
        self.members.get(&self.spelling(key)?).filter(|value| !is_zero(value))
    }

    /// Reads a key. A value of another type stays, and is therefore noted.
    pub(super) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let found = self.peek(key)?;
        // Templates write 80 as "80" or 80.0.
        let converted = || {
            let number = found.as_f64().map(|number| number.to_string());
            serde_json::from_str(found.as_str().or(number.as_deref())?).ok()
        };
        let value = T::deserialize(found).ok().or_else(converted)?;
        self.remove(key);
        Some(value)
    }

    pub(super) fn text(&mut self, key: &str) -> Option<String> {
        self.take(key)
    }

    pub(super) fn flag(&mut self, key: &str) -> bool {
        self.take(key).unwrap_or(false)
    }

    /// Reads a number whose zero differs from its absence.
    pub(super) fn number(&mut self, key: &str) -> Option<u64> {
        self.take(key).or_else(|| self.peek(key).is_none().then(|| self.remove(key)?.as_u64())?)
    }

    /// Reads a duration, which is a string or a number of nanoseconds.
    pub(super) fn duration(&mut self, key: &str) -> Option<String> {
        self.text(key).or_else(|| Some(format!("{}ms", self.take::<f64>(key)? / 1e6)))
    }

    /// Reads an object with arbitrary keys, which HCL may spread over several blocks.
    pub(super) fn map<T: DeserializeOwned>(&mut self, key: &str) -> BTreeMap<String, T> {
        let value = self.spelling(key).and_then(|key| self.members.get(&key)).cloned();
        let blocks = Value::Array(into_list(value.unwrap_or_default()));
        let Ok(blocks) = serde_json::from_value::<Vec<BTreeMap<String, T>>>(blocks) else {
            return BTreeMap::new();
        };
        self.remove(key);
        blocks.into_iter().flatten().collect()
    }

    pub(super) fn children(&mut self, key: &str) -> Vec<Self> {
        let all = into_list(self.remove(key).unwrap_or_default());
        let has_several = all.len() > 1;
        let name = |index| if has_several { format!("{key}[{index}]") } else { key.to_owned() };
        all.into_iter().enumerate().map(|(index, value)| self.nested(&name(index), value)).collect()
    }

    /// Reads a single object. A missing one is empty, and several stay unread.
    pub(super) fn child(&mut self, key: &str) -> Self {
        let has_several = self.peek(key).and_then(Value::as_array).is_some_and(|all| all.len() > 1);
        let only = if has_several { None } else { self.children(key).pop() };
        only.unwrap_or_else(|| self.nested(key, Value::Null))
    }

    pub(super) fn nested(&self, name: &str, value: Value) -> Self {
        Self::new(format!("{}, {name}", self.place), value, &self.notes)
    }

    /// Removes keys that have no effect on traffic.
    pub(super) fn ignore(&mut self, keys: &[&str]) {
        for key in keys {
            self.remove(key);
        }
    }

    /// Removes `Datacenter` from the upstreams and redirects that name the `local` one.
    pub(super) fn omit_datacenter(&mut self, local: &str) {
        self.members.iter_mut().for_each(|(key, value)| omit_datacenter(key, value, local));
    }

    /// Returns whether every key has been read.
    pub(super) fn is_empty(&self) -> bool {
        self.members.values().all(is_zero)
    }

    pub(super) fn note(&self, text: impl Display) {
        self.notes.add(&self.place, text);
    }

    pub(super) fn note_harmless(&self, text: impl Display) {
        self.notes.add_harmless(&self.place, text);
    }

    /// Gives up on the keys that have not been read, which do not concern the mesh.
    pub(super) fn skip_harmless(&mut self, reason: impl Display) {
        if !self.is_empty() {
            self.note_harmless(format!("{reason}: {}", Vec::from_iter(self.unread()).join(", ")));
        }
        self.discard();
    }

    /// Moves the listed keys into an object of their own.
    pub(super) fn split_off<'a>(&mut self, keys: impl Iterator<Item = &'a str>) -> Self {
        let members =
            keys.filter_map(|key| Some((self.spelling(key)?, self.remove(key)?))).collect();
        Self { place: self.place.clone(), members, notes: self.notes.clone() }
    }

    /// Gives up on the whole object.
    pub(super) fn skip(&mut self, reason: impl Display) {
        self.note(format!("skipped: {reason}"));
        self.discard();
    }

    /// Forgets an object that the mesh does not need.
    pub(super) fn discard(&mut self) {
        self.members.clear();
    }

    fn unread(&self) -> impl Iterator<Item = &str> {
        self.members.iter().filter(|(_, value)| !is_zero(value)).map(|(key, _)| key.as_str())
    }

    fn remove(&mut self, key: &str) -> Option<Value> {
        self.members.remove(&self.spelling(key)?)
    }

    fn spelling(&self, key: &str) -> Option<String> {
        let wanted = fold_key(key);
        self.members.keys().find(|key| fold_key(key) == wanted).cloned()
    }
}

impl Drop for ConsulEntry {
    fn drop(&mut self) {
        let is_harmless = |key: &&str| HARMLESS.split_whitespace().any(|it| it == fold_key(key));
        let (harmless, others): (Vec<_>, Vec<_>) = self.unread().partition(is_harmless);
        if !others.is_empty() {
            self.note(format!("not translated: {}", others.join(", ")));
        }
        if !harmless.is_empty() {
            self.note_harmless(format!("not translated: {}", harmless.join(", ")));
        }
    }
}

fn omit_datacenter(key: &str, value: &mut Value, local: &str) {
    if let Value::Array(items) = value {
        items.iter_mut().for_each(|item| omit_datacenter(key, item, local));
    } else if let Value::Object(members) = value {
        if matches!(fold_key(key).as_str(), "upstreams" | "redirect" | "targets") {
            members.retain(|key, value| fold_key(key) != "datacenter" || *value != local);
        }
        members.iter_mut().for_each(|(key, value)| omit_datacenter(key, value, local));
    }
}

fn fold_key(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_zero),
    }
}
