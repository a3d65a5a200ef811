//! The audit log: who changed what and when, each entry chained to the one before by its hash.
//!
//! State kind: *replicated*. `apply` appends to it, the same on every server; the oldest entries are
//! dropped beyond [`AUDIT_ENTRIES_MAX`], and the hash of the last
//! one dropped is kept, so that what is left is still a chain. Whoever kept the hash of an entry
//! elsewhere can tell that nothing up to it was written anew.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::catalog::KeyHash;
use crate::hash::sha256;
use crate::limits::{AUDIT_ENTRIES_MAX, AUDIT_TEXT_BYTES_MAX};
use crate::name::RequestId;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// The log: the newest entries, and where they begin and end. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditLog {
    /// The last entry that was dropped; number 0 before there was one.
    pub dropped: Mark,
    /// The newest entry.
    pub head: Mark,
    /// By number.
    pub entries: OrdMap<u64, Arc<AuditEntry>>,
}

/// Whose changes a log is about. Who may do less must not push out what others did, by changing
/// things over and over: so each kind has a log of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditOf {
    /// Admins, and servers by themselves.
    #[default]
    Admins,
    /// Operators, who may change some services only; and their logins.
    Operators,
    /// Nodes by themselves: what they host, and where they listen.
    Nodes,
}

impl AuditOf {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Admins, Self::Operators, Self::Nodes];

    /// Its word in requests and commands.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admins => "admins",
            Self::Operators => "operators",
            Self::Nodes => "nodes",
        }
    }
}

/// A word that names no audit log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("audit log is {0:?}, expected admins, operators or nodes")]
pub struct InvalidAuditOf(String);

impl FromStr for AuditOf {
    type Err = InvalidAuditOf;

    fn from_str(text: &str) -> Result<Self, InvalidAuditOf> {
        let known = Self::ALL.into_iter().find(|of| of.as_str() == text);
        known.ok_or_else(|| InvalidAuditOf(text.to_owned()))
    }
}

/// A place in the chain: an entry's number and hash, which stand for all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Mark"))]
pub struct Mark {
    /// Counted from 1.
    pub number: u64,
    /// The hash of the entry.
    pub hash: KeyHash,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AuditEntry"))]
pub struct AuditEntry {
    /// One more than that of the entry before.
    pub number: u64,
    /// When, by the mesh's clock.
    pub at: UnixMillis,
    /// The state that the change made.
    pub revision: Revision,
    /// On whose behalf, such as `token:k3v9` or `node:web-7`.
    pub by: String,
    /// The API request that asked for it; none for what servers do by themselves.
    pub request: Option<RequestId>,
    /// What was done, such as `create_token`.
    pub what: String,
    /// To what, such as `web-7`.
    pub target: String,
    /// How it was, in short; empty for what was not there.
    pub before: String,
    /// How it is, in short; empty for what is gone.
    pub after: String,
    /// The hash of the entry before.
    pub previous: KeyHash,
    /// Of all above.
    pub hash: KeyHash,
}

/// What an entry says, before it has a place in the chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Said {
    /// See [`AuditEntry::what`].
    pub what: &'static str,
    /// See [`AuditEntry::target`].
    pub target: String,
    /// See [`AuditEntry::before`].
    pub before: String,
    /// See [`AuditEntry::after`].
    pub after: String,
}

/// Who, when, and after which change.
#[derive(Clone, Debug)]
pub struct Asker {
    /// See [`AuditEntry::at`].
    pub at: UnixMillis,
    /// See [`AuditEntry::revision`].
    pub revision: Revision,
    /// See [`AuditEntry::by`].
    pub by: String,
    /// See [`AuditEntry::request`].
    pub request: Option<RequestId>,
}

/// Where entries are no chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// One is missing, was moved, or stands there twice.
    #[error("entry {expected} is missing: entry {found} stands in its place")]
    Order {
        /// The number that comes next.
        expected: u64,
        /// The one there.
        found: u64,
    },
    /// Its fields were changed.
    #[error("entry {0} was changed: its hash is not that of what it says")]
    Changed(u64),
    /// It was made for another chain, or the one before it was made anew.
    #[error("entry {0} does not follow the one before it: that one, or both, were written anew")]
    Link(u64),
    /// The newest are missing.
    #[error("entries {from} to {to} are missing at the end")]
    End {
        /// The first missing.
        from: u64,
        /// The newest, as the log says.
        to: u64,
    },
    /// The last entry is not the one it should be.
    #[error("entry {0} is not the one that was: everything up to it may have been written anew")]
    Other(u64),
}

impl Default for AuditLog {
    fn default() -> Self {
        Self { dropped: Mark::BEGIN, head: Mark::BEGIN, entries: OrdMap::new() }
    }
}

impl AuditLog {
    /// Appends what was `said`, and drops the oldest entry beyond the bound.
    pub fn push(&mut self, asker: Asker, said: Said) {
        let Asker { at, revision, by, request } = asker;
        let mut entry = AuditEntry {
            number: self.head.number + 1,
            at,
            revision,
            by: cut(by),
            request,
            what: said.what.to_owned(),
            target: cut(said.target),
            before: cut(said.before),
            after: cut(said.after),
            previous: self.head.hash,
            hash: Mark::BEGIN.hash,
        };
        entry.hash = entry.computed();
        self.head = entry.mark();
        self.entries.insert(entry.number, Arc::new(entry));
        while self.entries.len() > AUDIT_ENTRIES_MAX {
            let Some((_, oldest)) = self.entries.get_min().cloned() else { break };
            self.entries.remove(&oldest.number);
            self.dropped = oldest.mark();
        }
    }

    /// Whether the entries are the chain from where the log begins to where it ends.
    ///
    /// # Errors
    /// [`Broken`], by the first entry that is wrong.
    pub fn verify(&self) -> Result<(), Broken> {
        let keys = self.entries.iter().find(|(number, entry)| **number != entry.number);
        if let Some((expected, entry)) = keys {
            return Err(Broken::Order { expected: *expected, found: entry.number });
        }
        verify(self.dropped, self.entries.values().map(Arc::as_ref), self.head)
    }
}

/// Whether `entries` are the chain that follows `dropped` and ends with `head`.
///
/// # Errors
/// [`Broken`], by the first entry that is wrong.
pub fn verify<'a>(
    dropped: Mark, entries: impl IntoIterator<Item = &'a AuditEntry>, head: Mark,
) -> Result<(), Broken> {
    let mut last = dropped;
    for entry in entries {
        let expected = last.number.saturating_add(1);
        if entry.number != expected {
            return Err(Broken::Order { expected, found: entry.number });
        }
        if entry.hash != entry.computed() {
            return Err(Broken::Changed(entry.number));
        }
        if entry.previous != last.hash {
            return Err(Broken::Link(entry.number));
        }
        last = entry.mark();
    }
    if last.number < head.number {
        return Err(Broken::End { from: last.number + 1, to: head.number });
    }
    if last == head { Ok(()) } else { Err(Broken::Other(last.number)) }
}

impl AuditEntry {
    /// Its place in the chain.
    pub fn mark(&self) -> Mark {
        Mark { number: self.number, hash: self.hash }
    }

    /// The hash of what it says and of the hash before: each text with its length in front, so
    /// that nothing can move from one to the next.
    fn computed(&self) -> KeyHash {
        let Self { number, at, revision, by, request, what, target, before, after, .. } = self;
        let mut bytes = Vec::with_capacity(256 + before.len() + after.len());
        bytes.extend_from_slice(b"mesh audit 1");
        bytes.extend_from_slice(&self.previous.0);
        for count in [*number, at.0, revision.epoch, revision.index] {
            bytes.extend_from_slice(&count.to_be_bytes());
        }
        // no id is empty
        let request = request.as_ref().map_or("", RequestId::as_str);
        for text in [by, request, what, target, before, after] {
            bytes.extend_from_slice(&(text.len() as u64).to_be_bytes());
            bytes.extend_from_slice(text.as_bytes());
        }
        KeyHash(sha256(&bytes))
    }
}

impl Mark {
    /// Before the first entry.
    pub const BEGIN: Self = Self { number: 0, hash: KeyHash([0; 32]) };
}

/// Prints as `57:9f86…`, with all digits.
impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.number, self.hash)
    }
}

/// A text that is no mark.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("mark is {0:?}, expected NUMBER:HASH, as `mesh audit verify` prints it")]
pub struct InvalidMark(String);

impl FromStr for Mark {
    type Err = InvalidMark;

    fn from_str(text: &str) -> Result<Self, InvalidMark> {
        let parse = || {
            let (number, hash) = text.split_once(':')?;
            Some(Self { number: number.parse().ok()?, hash: hash.parse().ok()? })
        };
        parse().ok_or_else(|| InvalidMark(text.to_owned()))
    }
}

/// `text` within the bound of an entry's texts, with a mark where something was left out.
fn cut(mut text: String) -> String {
    const MORE: &str = "...";
    if text.len() <= AUDIT_TEXT_BYTES_MAX {
        return text;
    }
    let mut end = AUDIT_TEXT_BYTES_MAX - MORE.len();
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text + MORE
}

#[cfg(test)]
mod tests;
