//! The in-memory state of the log, built by applying its records in order.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::WalError;
use super::record::{LogPosition, Record};

/// The contents of the log. Entries are contiguous and start right after `kept.purged`.
///
/// Every unpurged entry is held in memory. Periodic checkpoints limit their number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) metadata: LogMetadata,
    pub(super) entries: BTreeMap<u64, Bytes>,
    /// Sum of the entries' bodies, in bytes.
    pub(super) live_bytes: usize,
}

/// The vote, commit position and purge position. Each new segment starts with a copy, so that they
/// survive the removal of old segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogMetadata {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<LogPosition>,
    pub(super) purged: Option<LogPosition>,
}

impl LogMetadata {
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote.clone()),
            Record::Committed(position) => self.committed.clone_from(position),
            Record::Purge(position) => {
                if self.purged_index() < Some(position.index) {
                    self.purged = Some(position.clone());
                }
            }
            Record::Entry { .. } | Record::TruncateAfter(_) | Record::Batch(_) => {}
        }
    }

    pub(super) fn purged_index(&self) -> Option<u64> {
        self.purged.as_ref().map(|position| position.index)
    }

    /// Returns the records that restore this metadata in an empty log.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let vote = self.vote.clone().map(Record::Vote);
        let purged = self.purged.clone().map(Record::Purge);
        let committed = self.committed.clone().map(|position| Record::Committed(Some(position)));
        [vote, purged, committed].into_iter().flatten()
    }
}

impl Image {
    pub(super) fn last_index(&self) -> Option<u64> {
        self.entries.last_key_value().map(|(index, _)| *index)
    }

    /// Checks that an entry with `index` may be appended next.
    ///
    /// A log that has never had an entry may start at any index. A purged log continues after the
    /// purge position.
    pub(super) fn check_next(&self, index: u64) -> Result<(), WalError> {
        let before = self.last_index().max(self.metadata.purged_index());
        match before.map(|before| before.saturating_add(1)) {
            Some(expected) if expected != index => Err(WalError::Hole { found: index, expected }),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn apply(&mut self, record: &Record) {
        self.metadata.apply(record);
        match record {
            Record::Entry { index, body } => {
                self.live_bytes += body.len();
                if let Some(old) = self.entries.insert(*index, body.clone()) {
                    self.live_bytes -= old.len();
                }
            }
            Record::TruncateAfter(last) => {
                let removed = match last.map(|last| last.checked_add(1)) {
                    Some(Some(first)) => self.entries.split_off(&first),
                    Some(None) => BTreeMap::new(),
                    None => std::mem::take(&mut self.entries),
                };
                self.live_bytes -= body_bytes(&removed);
            }
            Record::Purge(position) => {
                let first = position.index.checked_add(1);
                let live = first.map(|first| self.entries.split_off(&first)).unwrap_or_default();
                let removed = std::mem::replace(&mut self.entries, live);
                self.live_bytes -= body_bytes(&removed);
            }
            Record::Vote(_) | Record::Committed(_) | Record::Batch(_) => {}
        }
    }
}

fn body_bytes(entries: &BTreeMap<u64, Bytes>) -> usize {
    entries.values().map(Bytes::len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> Record {
        Record::Entry { index, body: Bytes::from(vec![0; 10]) }
    }

    fn purge(index: u64) -> Record {
        Record::Purge(LogPosition { index, body: Bytes::new() })
    }

    #[test]
    fn truncation_is_exclusive_and_purge_inclusive() {
        let cases: &[(&str, Record, &[u64], Option<u64>)] = &[
            ("truncate inside", Record::TruncateAfter(Some(3)), &[1, 2, 3], None),
            ("truncate at the last", Record::TruncateAfter(Some(5)), &[1, 2, 3, 4, 5], None),
            ("truncate past the end", Record::TruncateAfter(Some(9)), &[1, 2, 3, 4, 5], None),
            ("truncate before the first", Record::TruncateAfter(Some(0)), &[], None),
            ("truncate all", Record::TruncateAfter(None), &[], None),
            ("purge nothing", purge(0), &[1, 2, 3, 4, 5], Some(0)),
            ("purge inside", purge(3), &[4, 5], Some(3)),
            ("purge all", purge(5), &[], Some(5)),
            ("purge past the end", purge(9), &[], Some(9)),
        ];
        for (name, record, left, purged) in cases {
            let mut image = Image::default();
            (1..=5).for_each(|index| image.apply(&entry(index)));
            image.apply(record);
            assert_eq!(image.entries.keys().copied().collect::<Vec<_>>(), *left, "{name}");
            assert_eq!(image.metadata.purged_index(), *purged, "{name}");
            assert_eq!(image.live_bytes, left.len() * 10, "{name}");
        }
    }

    #[test]
    fn only_next_index_can_be_appended() {
        let mut image = Image::default();
        assert!(image.check_next(7).is_ok(), "an empty log starts anywhere");
        image.apply(&purge(4));
        image.apply(&purge(2));
        assert_eq!(image.metadata.purged_index(), Some(4), "the purge position never regresses");
        assert!(image.check_next(5).is_ok());
        assert!(matches!(image.check_next(6), Err(WalError::Hole { found: 6, expected: 5 })));
        image.apply(&entry(5));
        assert!(image.check_next(5).is_err(), "no overwrite");
        assert!(image.check_next(6).is_ok());
    }
}
