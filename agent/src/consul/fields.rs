//! Reads JSON objects as Go does: keys match in any case, with or without underscores, and a zero
//! value counts as absent. Pure.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::request::{ConsulError, invalid, parse_duration};

/// The fields of an object that have not been read yet, with their keys as the client wrote them.
pub(super) struct JsonFields(BTreeMap<String, (String, Value)>);

impl JsonFields {
    pub(super) fn parse(body: &[u8]) -> Result<Self, ConsulError> {
        let object = serde_json::from_slice(body);
        object.map(Self::new).or_else(|error| invalid(format!("Request decode failed: {error}")))
    }

    pub(super) fn new(object: Map<String, Value>) -> Self {
        let set = object.into_iter().filter(|(_, value)| !is_zero(value));
        Self(set.map(|(key, value)| (fold_key(&key), (key, value))).collect())
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.0.contains_key(&fold_key(key))
    }

    /// Like `has`, except for a duration such as `0s`.
    pub(super) fn duration_is_set(&self, key: &str) -> bool {
        self.0
            .get(&fold_key(key))
            .is_some_and(|(_, value)| value.as_str().and_then(parse_duration) != Some(0))
    }

    pub(super) fn take<T: DeserializeOwned>(
        &mut self, key: &str,
    ) -> Result<Option<T>, ConsulError> {
        let value = self.0.remove(&fold_key(key)).map(|(_, value)| serde_json::from_value(value));
        value.transpose().or_else(|error| invalid(format!("Request decode failed: {key}: {error}")))
    }

    /// Reads an object. A missing one is empty.
    pub(super) fn child(&mut self, key: &str) -> Result<Self, ConsulError> {
        Ok(Self::new(self.take(key)?.unwrap_or_default()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads a Go duration or a number of nanoseconds, as milliseconds.
    pub(super) fn duration(&mut self, key: &str) -> Result<Option<u64>, ConsulError> {
        let Some(value) = self.take::<Value>(key)? else { return Ok(None) };
        let nanoseconds = value.as_u64().map(|ns| ns.div_ceil(1_000_000));
        match value.as_str().and_then(parse_duration).or(nanoseconds) {
            Some(ms) => Ok(Some(ms).filter(|ms| *ms > 0)),
            None => invalid_duration(key, &value),
        }
    }

    /// Fails if a field is left, other than those that are documented to have `no_effect`.
    pub(super) fn finish(mut self, no_effect: &[&str]) -> Result<(), ConsulError> {
        no_effect.iter().for_each(|key| drop(self.0.remove(&fold_key(key))));
        match self.0.values().next() {
            Some((key, _)) => invalid(format!(
                "Request decode failed: json: unknown field {key:?}, which is not supported: remove it"
            )),
            None => Ok(()),
        }
    }
}

pub(super) fn invalid_duration<T>(key: &str, value: &Value) -> Result<T, ConsulError> {
    let text =
        value.as_str().map_or_else(|| value.to_string(), |text| text.escape_debug().to_string());
    invalid(format!(
        "Request decode failed: time: invalid duration {text} in {key}, expected one such as 10s"
    ))
}

pub(super) fn fold_key(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
