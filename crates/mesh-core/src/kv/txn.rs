//! The operations on keys. A single write is a transaction of one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::store::under;
use super::{KvEntry, KvReply, KvValue, KvWriter, Session};
use crate::policy::KvPrefix;

/// The maximum size of the results of a transaction that writes. Servers forward them to each other.
const RESULT_BYTES_MAX: usize = 768 << 10;
/// What a result takes besides its key and its value, at most.
pub(super) const RESULT_OVERHEAD_BYTES: usize = 160;

/// What an operation does. The names are Consul's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum KvVerb {
    /// Sets the value and the flags.
    Set,
    /// Sets them if the key's index is `index`, or if that is 0 and the key does not exist.
    Cas,
    /// Sets them and locks the key for `session`.
    Lock,
    /// Sets them and releases the lock of `session`.
    Unlock,
    /// Deletes the key.
    Delete,
    /// Deletes the key unless it has another index than `index`.
    DeleteCas,
    /// Deletes all keys that start with `key`.
    DeleteTree,
    /// Reads the key, which must exist.
    Get,
    /// Reads all keys that start with `key`.
    GetTree,
    /// Fails unless the key's index is `index`.
    CheckIndex,
    /// Fails unless `session` holds the key's lock.
    CheckSession,
    /// Fails if the key exists.
    CheckNotExists,
    /// Reads the key. A missing one has no value, and the index 0.
    GetOrEmpty,
}

impl KvVerb {
    /// Returns whether the operation can change the store.
    pub fn is_write(self) -> bool {
        use KvVerb::{CheckIndex, CheckNotExists, CheckSession, Get, GetOrEmpty, GetTree};
        !matches!(self, Get | GetOrEmpty | GetTree | CheckIndex | CheckSession | CheckNotExists)
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct KvOp {
    /// What it does.
    pub verb: KvVerb,
    /// The key, or the prefix of a tree.
    pub key: String,
    /// The value to set.
    #[serde(default)]
    pub value: KvValue,
    /// The flags to set.
    #[serde(default)]
    pub flags: u64,
    /// The index to compare with.
    #[serde(default)]
    pub index: u64,
    /// The ID of a session.
    #[serde(default)]
    pub session: Option<String>,
}

impl KvOp {
    /// The maximum number of operations in a transaction, as in current releases of Consul.
    pub const PER_TXN_MAX: usize = 128;

    /// Creates an operation without a value, an index or a session.
    pub fn new(verb: KvVerb, key: &str) -> Self {
        let (key, value) = (key.to_owned(), KvValue::default());
        Self { verb, key, value, flags: 0, index: 0, session: None }
    }

    /// Returns the size of its key and value, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_bytes().len()
    }

    /// Checks a transaction against the limits.
    ///
    /// # Errors
    /// Names the limit.
    pub fn check_all(ops: &[Self]) -> Result<(), String> {
        let values = ops.iter().map(|op| op.value.as_bytes().len()).sum();
        let keys =
            ops.iter().map(|op| op.key.len().max(op.session.as_ref().map_or(0, String::len)));
        let limits = [
            ("the number of operations", ops.len(), Self::PER_TXN_MAX),
            ("the size of the values in bytes", values, KvValue::BYTES_MAX),
            ("the length of a key", keys.max().unwrap_or(0), KvPrefix::KEY_BYTES_MAX),
        ];
        match limits.into_iter().find(|(_, found, max)| found > max) {
            Some((what, found, max)) => Err(format!("{what} is {found}, expected at most {max}")),
            None => Ok(()),
        }
    }
}

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct KvOpError {
    /// The operation's position in the transaction, from 0.
    pub op: u32,
    /// Whether a comparison failed or a lock is not available. Otherwise the operation is invalid.
    pub is_conflict: bool,
    /// The reason, in Consul's words.
    pub message: String,
}

enum OpFailure {
    Conflict(String),
    Invalid(String),
}

use OpFailure::{Conflict, Invalid};

type Results = Vec<(String, KvEntry)>;

impl KvWriter<'_> {
    /// Applies `ops`. If the reply has errors, this writer must be discarded.
    pub(crate) fn txn(&mut self, ops: &[KvOp]) -> KvReply {
        let mut reply = KvReply::default();
        let limit = match ops.iter().any(|op| op.verb.is_write()) {
            true => RESULT_BYTES_MAX,
            false => super::read::READ_BYTES_MAX,
        };
        let mut bytes = 0;
        for (op, number) in ops.iter().zip(0..) {
            let (is_conflict, message) = match self.apply(op) {
                Ok(results) => {
                    bytes += results.iter().map(result_bytes).sum::<usize>();
                    if bytes > limit {
                        let message = format!("the results exceed {limit} bytes: read fewer keys");
                        reply.errors.push(KvOpError { op: number, is_conflict: false, message });
                        break;
                    }
                    reply.entries.extend(results);
                    continue;
                }
                Err(Conflict(message)) => (true, message),
                Err(Invalid(message)) => (false, message),
            };
            reply.errors.push(KvOpError { op: number, is_conflict, message });
        }
        if !reply.errors.is_empty() {
            reply.entries.clear();
        }
        reply
    }

    /// Applies the `set` and `delete` operations of a restore to the keys that are not locked.
    pub(crate) fn restore(&mut self, ops: &[KvOp]) {
        for op in ops {
            let old = self.store.entries.get(op.key.as_str());
            if old.is_none_or(|old| old.session.is_none()) {
                drop(self.apply(op));
            }
        }
    }

    fn apply(&mut self, op: &KvOp) -> Result<Results, OpFailure> {
        let key = op.key.as_str();
        if key.is_empty() && !matches!(op.verb, KvVerb::DeleteTree | KvVerb::GetTree) {
            return Err(Invalid("Must provide key".to_owned()));
        }
        let old = self.store.entries.get(key).cloned();
        let old_index = old.as_ref().map_or(0, |old| old.modify_index);
        let (value, flags) = (op.value.clone(), op.flags);
        // As in Consul, a plain write keeps the lock and resets its count.
        let session = old.as_ref().and_then(|old| old.session.clone());
        let new = KvEntry { value, flags, session, ..KvEntry::default() };
        let entry = match op.verb {
            KvVerb::Cas if old_index != op.index => {
                return Err(Conflict(format!("failed to set key {key:?}, index is stale")));
            }
            KvVerb::Set | KvVerb::Cas => self.put(key, new),
            KvVerb::Lock => self.lock(op, old.as_deref(), new)?,
            KvVerb::Unlock => self.unlock(op, old.as_deref(), new)?,
            KvVerb::DeleteCas if old.is_some() && old_index != op.index => {
                return Err(Conflict(format!("failed to delete key {key:?}, index is stale")));
            }
            KvVerb::Delete | KvVerb::DeleteCas => {
                self.delete(key);
                return Ok(Vec::new());
            }
            KvVerb::DeleteTree => {
                under(&self.store.entries.clone(), key).for_each(|(key, _)| self.delete(key));
                return Ok(Vec::new());
            }
            KvVerb::GetTree => {
                let all = under(&self.store.entries, key);
                let readable = all.filter(|(key, _)| self.access.may_read(key));
                return Ok(readable
                    .map(|(key, it)| (key.to_string(), KvEntry::clone(it)))
                    .collect());
            }
            KvVerb::Get => old.ok_or_else(|| Conflict(format!("key {key:?} doesn't exist")))?,
            KvVerb::GetOrEmpty => old.unwrap_or_default(),
            KvVerb::CheckNotExists if old.is_none() => return Ok(Vec::new()),
            KvVerb::CheckNotExists => return Err(Conflict(format!("key {key:?} exists"))),
            KvVerb::CheckIndex => check_index(op, old).map_err(Conflict)?,
            KvVerb::CheckSession => check_session(op, old).map_err(Conflict)?,
        };
        let value = if matches!(op.verb, KvVerb::Get | KvVerb::GetOrEmpty) {
            entry.value.clone()
        } else {
            KvValue::default()
        };
        Ok(vec![(op.key.clone(), KvEntry { value, ..KvEntry::clone(&entry) })])
    }

    fn lock(
        &mut self, op: &KvOp, old: Option<&KvEntry>, new: KvEntry,
    ) -> Result<Arc<KvEntry>, OpFailure> {
        let (key, id) = (op.key.as_str(), op.session.as_deref().unwrap_or_default());
        let own = self.store.delays.get(key).copied();
        let delays = own.into_iter().chain([self.store.counters.fenced_until]);
        if delays.into_iter().any(|until| Session::is_delayed(until, self.now)) {
            // An ended session is still named as such, because its client then creates a new one.
            if own.is_some() || self.store.session(id).is_some() {
                return Err(Conflict(format!("failed to lock key {key:?} due to lock delay")));
            }
        }
        if id.is_empty() {
            return Err(Invalid("missing session".to_owned()));
        }
        if self.store.session(id).is_none() {
            return Err(Invalid(format!("invalid session {id:?}")));
        }
        let count = old.map_or(0, |old| old.lock_index);
        let lock_index = match new.session.as_deref() {
            None => count.saturating_add(1),
            Some(holder) if holder == id => count,
            Some(_) => {
                return Err(Conflict(format!("failed to lock key {key:?}, lock is already held")));
            }
        };
        Ok(self.put(key, KvEntry { lock_index, session: op.session.clone(), ..new }))
    }

    fn unlock(
        &mut self, op: &KvOp, old: Option<&KvEntry>, new: KvEntry,
    ) -> Result<Arc<KvEntry>, OpFailure> {
        if op.session.as_ref().is_none_or(String::is_empty) {
            return Err(Invalid("missing session".to_owned()));
        }
        let Some(old) = old.filter(|old| old.session == op.session) else {
            return Err(Conflict(format!(
                "failed to unlock key {:?}, lock isn't held, or is held by another session",
                op.key
            )));
        };
        Ok(self.put(&op.key, KvEntry { lock_index: old.lock_index, session: None, ..new }))
    }
}

fn result_bytes((key, entry): &(String, KvEntry)) -> usize {
    RESULT_OVERHEAD_BYTES + key.len() + entry.value.as_bytes().len()
}

fn check_index(op: &KvOp, old: Option<Arc<KvEntry>>) -> Result<Arc<KvEntry>, String> {
    let KvOp { key, index, .. } = op;
    let old = old.ok_or_else(|| format!("failed to check index, key {key:?} doesn't exist"))?;
    match old.modify_index {
        found if found == *index => Ok(old),
        found => Err(format!(
            "failed index check for key {key:?}, current modify index {found} != {index}"
        )),
    }
}

fn check_session(op: &KvOp, old: Option<Arc<KvEntry>>) -> Result<Arc<KvEntry>, String> {
    let key = &op.key;
    let old = old.ok_or_else(|| format!("failed to check session, key {key:?} doesn't exist"))?;
    let [found, wanted] = [&old.session, &op.session].map(|id| id.clone().unwrap_or_default());
    if found == wanted {
        return Ok(old);
    }
    Err(format!("failed session check for key {key:?}, current session {found:?} != {wanted:?}"))
}
