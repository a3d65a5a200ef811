//! Encodes flows as key-value records for the store, and decodes them. This module is pure.

use std::sync::Arc;

use mesh_core::api::NodeGap;
use mesh_core::flow::{FlowKey, Sums};
use mesh_core::time::UnixMillis;
use mesh_net::msgpack;
use mesh_net::msgpack::PackError;
use serde::Serialize;

use super::dedup::{Process, ReportRanges};
use super::ring::{Resolution, Slot};

/// One change to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreWrite {
    /// Sets a key to a value.
    Put(Vec<u8>, Vec<u8>),
    /// Deletes all keys with this prefix.
    Drop(Vec<u8>),
}

/// A decoded record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// The time from which flows are known.
    Since(UnixMillis),
    /// The totals of one flow in one slot.
    Flow(Slot, FlowKey, Sums),
    /// The reports of an agent process that were counted.
    Seen(Process, ReportRanges),
    /// A period for which a node's flows are missing.
    Gap(NodeGap),
}

const SINCE: u8 = 0;
const FLOW: u8 = 1;
const SEEN: u8 = 2;
const GAP: u8 = 3;

pub(super) fn since(at: UnixMillis) -> Result<StoreWrite, PackError> {
    Ok(StoreWrite::Put(vec![SINCE], msgpack::to_vec(&at)?))
}

pub(super) fn flow(slot: Slot, key: &Arc<FlowKey>, sums: &Sums) -> Result<StoreWrite, PackError> {
    let mut name = slot_prefix(slot);
    name.extend(msgpack::to_vec(&**key)?);
    Ok(StoreWrite::Put(name, msgpack::to_vec(sums)?))
}

pub(super) fn slot_dropped(slot: Slot) -> StoreWrite {
    StoreWrite::Drop(slot_prefix(slot))
}

pub(super) fn seen(
    process: &Process, numbers: Option<&ReportRanges>,
) -> Result<StoreWrite, PackError> {
    let name = record_key(SEEN, process)?;
    Ok(match numbers {
        Some(numbers) => StoreWrite::Put(name, msgpack::to_vec(numbers)?),
        None => StoreWrite::Drop(name),
    })
}

pub(super) fn gap(gap: &NodeGap, exists: bool) -> Result<StoreWrite, PackError> {
    let name = record_key(GAP, gap)?;
    Ok(if exists { StoreWrite::Put(name, Vec::new()) } else { StoreWrite::Drop(name) })
}

/// Builds a record key. No MessagePack value is a prefix of another, so deleting by prefix only
/// affects this key.
fn record_key(kind: u8, value: &impl Serialize) -> Result<Vec<u8>, PackError> {
    let mut name = vec![kind];
    name.extend(msgpack::to_vec(value)?);
    Ok(name)
}

fn slot_prefix((resolution, slot): Slot) -> Vec<u8> {
    let mut name = vec![FLOW, resolution as u8];
    name.extend(slot.to_be_bytes());
    name
}

/// Decodes a record. Returns `None` if it is malformed.
pub(super) fn read(name: &[u8], value: &[u8]) -> Option<Record> {
    let (kind, rest) = name.split_first()?;
    match *kind {
        SINCE => msgpack::from_slice(value).ok().map(Record::Since),
        FLOW => {
            let (resolution, rest) = rest.split_first()?;
            let resolution =
                Resolution::ALL.into_iter().find(|known| *known as u8 == *resolution)?;
            let (slot, key) = rest.split_first_chunk()?;
            let (key, sums) = (msgpack::from_slice(key).ok()?, msgpack::from_slice(value).ok()?);
            Some(Record::Flow((resolution, u64::from_be_bytes(*slot)), key, sums))
        }
        SEEN => {
            Some(Record::Seen(msgpack::from_slice(rest).ok()?, msgpack::from_slice(value).ok()?))
        }
        GAP => msgpack::from_slice(rest).ok().map(Record::Gap),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::flow::Gap;

    use super::*;
    use crate::flows::tests;

    #[test]
    fn records_round_trip() {
        let (slot, sums) = ((Resolution::OneMinute, 29_922_781), tests::sums(7));
        let key = Arc::new(tests::flow("web", "/a"));
        let process: Process = ("web-7".parse().unwrap(), 3);
        let missing = NodeGap {
            node: "web-7".parse().unwrap(),
            gap: Gap { from: UnixMillis(5), to: UnixMillis(9) },
        };
        let cases = [
            (since(UnixMillis(5)), Record::Since(UnixMillis(5))),
            (flow(slot, &key, &sums), Record::Flow(slot, (*key).clone(), sums)),
            (
                seen(&process, Some(&ReportRanges::default())),
                Record::Seen(process, ReportRanges::default()),
            ),
            (gap(&missing, true), Record::Gap(missing)),
        ];
        for (write, want) in cases {
            let StoreWrite::Put(name, value) = write.unwrap() else {
                panic!("{want:?} is dropped")
            };
            assert_eq!(read(&name, &value), Some(want.clone()));
            if matches!(want, Record::Flow(..)) {
                let StoreWrite::Drop(begin) = slot_dropped(slot) else { panic!("it is put") };
                assert!(name.starts_with(&begin));
            }
        }
        for name in [&[][..], &[9], &[FLOW, 1, 2], &[SEEN], &[GAP, 1]] {
            assert_eq!(read(name, &[1]), None, "{name:?}");
        }
    }
}
