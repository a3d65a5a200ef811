//! Revisions, which identify and order the states of the mesh.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Identifies a state of the mesh. Revisions are ordered by epoch, then by index.
///
/// The index is the Raft log index of the last change. Only a restore or recovery raises the epoch,
/// above any seen before. Receivers reject revisions older than the one that they hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "Revision", with = "String")
)]
#[cfg_attr(feature = "schema", schemars(extend("pattern" = r"^[0-9]+\.[0-9]+$")))]
pub struct Revision {
    /// Raised by restore and recovery only.
    pub epoch: u64,
    /// The Raft log index of the change.
    pub index: u64,
}

impl Revision {
    /// The revision before any state.
    pub const ZERO: Self = Self { epoch: 0, index: 0 };

    /// Creates a revision.
    pub fn new(epoch: u64, index: u64) -> Self {
        Self { epoch, index }
    }
}

/// The error for a string that is not `<epoch>.<index>`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revision is {0:?}, expected EPOCH.INDEX such as 1.42")]
pub struct InvalidRevision(String);

impl FromStr for Revision {
    type Err = InvalidRevision;

    fn from_str(text: &str) -> Result<Self, InvalidRevision> {
        let digits = |part: &str| {
            let plain = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
            plain.then(|| part.parse().ok()).flatten()
        };
        let parts = text.split_once('.').and_then(|(e, i)| Some((digits(e)?, digits(i)?)));
        let (epoch, index) = parts.ok_or_else(|| InvalidRevision(text.to_owned()))?;
        Ok(Self { epoch, index })
    }
}

impl TryFrom<String> for Revision {
    type Error = InvalidRevision;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl Serialize for Revision {
    /// Serializes the display form without allocating, because nearly every object in the state has
    /// a revision.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut text = [b'.'; 2 * 20 + 1];
        let dot = put_digits(self.index, &mut text) - 1;
        let begin = put_digits(self.epoch, &mut text[..dot]);
        serializer.serialize_str(str::from_utf8(&text[begin..]).unwrap_or_default())
    }
}

/// Writes `number` at the end of `text`, which must have room for 20 digits, and returns its start
/// offset.
fn put_digits(mut number: u64, text: &mut [u8]) -> usize {
    let mut begin = text.len();
    loop {
        begin -= 1;
        text[begin] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return begin;
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_order_by_epoch_then_index() {
        assert!(Revision::new(2, 1) > Revision::new(1, 900));
        assert!(Revision::new(1, 10) > Revision::new(1, 9));
    }

    #[test]
    fn revision_round_trips() {
        let revision = Revision::new(3, 1_000);
        assert_eq!(revision.to_string().parse(), Ok(revision));
        for bad in ["", "1", "1.", ".1", "1.-2", "+1.2", "1.2.3", "99999999999999999999.1"] {
            assert!(bad.parse::<Revision>().is_err(), "accepted {bad:?}");
        }
    }
}
