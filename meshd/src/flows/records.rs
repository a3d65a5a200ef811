//! Encodes flows as key-value records for the store, and decodes them. This module is pure.

use std::sync::Arc;

use mesh_core::api::NodeGap;
use mesh_core::flow::{FlowKey, Sums};
use mesh_core::time::UnixMillis;
use mesh_net::msgpack;
use mesh_net::msgpack::PackError;
use serde::Serialize;

use super::dedup::{Numbers, Process};
use super::ring::{Grain, Slot};

/// One change to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Write {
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
    Seen(Process, Numbers),
    /// A period for which a node's flows are missing.
    Gap(NodeGap),
}

const SINCE: u8 = 0;
const FLOW: u8 = 1;
const SEEN: u8 = 2;
const GAP: u8 = 3;

pub(super) fn since(at: UnixMillis) -> Result<Write, PackError> {
    Ok(Write::Put(vec![SINCE], msgpack::to_vec(&at)?))
}

pub(super) fn flow(slot: Slot, key: &Arc<FlowKey>, sums: &Sums) -> Result<Write, PackError> {
    let mut name = of_slot(slot);
    name.extend(msgpack::to_vec(&**key)?);
    Ok(Write::Put(name, msgpack::to_vec(sums)?))
}

pub(super) fn slot_dropped(slot: Slot) -> Write {
    Write::Drop(of_slot(slot))
}

pub(super) fn seen(process: &Process, numbers: Option<&Numbers>) -> Result<Write, PackError> {
    let name = named(SEEN, process)?;
    Ok(match numbers {
        Some(numbers) => Write::Put(name, msgpack::to_vec(numbers)?),
        None => Write::Drop(name),
    })
}

pub(super) fn gap(gap: &NodeGap, is_kept: bool) -> Result<Write, PackError> {
    let name = named(GAP, gap)?;
    Ok(if is_kept { Write::Put(name, Vec::new()) } else { Write::Drop(name) })
}

/// Builds a record key. No MessagePack value is a prefix of another, so deleting by prefix only
/// affects this key.
fn named(kind: u8, value: &impl Serialize) -> Result<Vec<u8>, PackError> {
    let mut name = vec![kind];
    name.extend(msgpack::to_vec(value)?);
    Ok(name)
}

fn of_slot((grain, slot): Slot) -> Vec<u8> {
    let mut name = vec![FLOW, grain as u8];
    name.extend(slot.to_be_bytes());
    name
}

/// Decodes a record. Returns `None` if it is malformed.
pub(super) fn read(name: &[u8], value: &[u8]) -> Option<Record> {
    let (kind, rest) = name.split_first()?;
    match *kind {
        SINCE => msgpack::from_slice(value).ok().map(Record::Since),
        FLOW => {
            let (grain, rest) = rest.split_first()?;
            let grain = Grain::ALL.into_iter().find(|known| *known as u8 == *grain)?;
            let (slot, key) = rest.split_first_chunk()?;
            let (key, sums) = (msgpack::from_slice(key).ok()?, msgpack::from_slice(value).ok()?);
            Some(Record::Flow((grain, u64::from_be_bytes(*slot)), key, sums))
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
        let (slot, sums) = ((Grain::Hour, 29_922_781), tests::sums(7));
        let key = Arc::new(tests::flow("web", "/a"));
        let process: Process = ("web-7".parse().unwrap(), 3);
        let missing = NodeGap {
            node: "web-7".parse().unwrap(),
            gap: Gap { from: UnixMillis(5), to: UnixMillis(9) },
        };
        let cases = [
            (since(UnixMillis(5)), Record::Since(UnixMillis(5))),
            (flow(slot, &key, &sums), Record::Flow(slot, (*key).clone(), sums)),
            (seen(&process, Some(&Numbers::default())), Record::Seen(process, Numbers::default())),
            (gap(&missing, true), Record::Gap(missing)),
        ];
        for (write, want) in cases {
            let Write::Put(name, value) = write.unwrap() else { panic!("{want:?} is dropped") };
            assert_eq!(read(&name, &value), Some(want.clone()));
            if matches!(want, Record::Flow(..)) {
                let Write::Drop(begin) = slot_dropped(slot) else { panic!("it is put") };
                assert!(name.starts_with(&begin));
            }
        }
        for name in [&[][..], &[9], &[FLOW, 1, 2], &[SEEN], &[GAP, 1]] {
            assert_eq!(read(name, &[1]), None, "{name:?}");
        }
    }
}
