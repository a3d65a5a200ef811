//! Where the bad exchanges of a service are: on which instance, and from which host.
//!
//! Every cell keeps a few slots, which show where traffic is healthy. The cells of a service with a
//! symptom keep theirs for longer, so that little traffic adds up to enough.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::track::{Kind, Onset, SLOT_MS};
use super::{InstanceSample, Sample};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

const HEALTHY_MS: u64 = 2 * SLOT_MS;
const TROUBLED_MS: u64 = 120_000;
/// A service is healthy in a place once it has had this many exchanges there.
const HEALTHY_COUNT_MIN: u64 = 4;
/// The cells that are kept, and those that are passed on. A service that exceeds either is not
/// located.
const KEPT_MAX: usize = 200_000;
const PASSED_MAX: usize = 10_000;

/// The recent exchanges of the callers on one host with one instance that has a symptom.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Cell {
    pub(crate) from: NodeName,
    pub(crate) node: NodeName,
    pub(crate) instance: InstanceId,
    pub(crate) bad: u64,
    pub(crate) of: u64,
}

/// The calls from one host, to one host, or both.
pub(crate) type Way = (Option<NodeName>, Option<NodeName>);

/// The cells of the services that have symptoms, and the healthy traffic beside them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Places {
    pub(crate) cells: BTreeMap<ServiceName, Vec<Cell>>,
    /// For each way that a bad exchange took. Sorted.
    healthy: Vec<(Way, Healthy)>,
}

/// The number of services without a symptom, and of those that speak HTTP.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Healthy {
    pub(crate) all: usize,
    pub(crate) http: usize,
}

/// The host of the callers, and the instance's host and ID.
type Key = (NodeName, NodeName, InstanceId);

#[derive(Debug, Default)]
pub(super) struct Cells {
    all: BTreeMap<ServiceName, BTreeMap<Key, VecDeque<(UnixMillis, Sample)>>>,
    count: usize,
}

impl Places {
    /// Counts the services that are healthy when they are called `from` a host, or on `node`.
    pub(crate) fn healthy(&self, from: Option<&NodeName>, node: Option<&NodeName>) -> Healthy {
        let find = |((a, b), _): &(Way, Healthy)| (a.as_ref(), b.as_ref()).cmp(&(from, node));
        self.healthy.binary_search_by(find).map_or(Healthy::default(), |at| self.healthy[at].1)
    }
}

impl Cells {
    pub(super) fn add(&mut self, from: &NodeName, row: &InstanceSample, now: UnixMillis) {
        let cells = self.all.entry(row.dst.clone()).or_default();
        let key = (from.clone(), row.node.clone(), row.instance.clone());
        if self.count < KEPT_MAX || cells.contains_key(&key) {
            let slots = cells.entry(key).or_default();
            self.count += usize::from(slots.is_empty());
            match slots.back_mut().filter(|(at, _)| at.0 / SLOT_MS == now.0 / SLOT_MS) {
                Some((_, sample)) => sample.add(&row.sample),
                None => slots.push_back((now, row.sample.clone())),
            }
        }
    }

    pub(super) fn expire(&mut self, is_troubled: impl Fn(&ServiceName) -> bool, now: UnixMillis) {
        self.all.retain(|service, cells| {
            let kept_ms = if is_troubled(service) { TROUBLED_MS } else { HEALTHY_MS };
            cells.retain(|_, slots| {
                slots.retain(|(at, _)| now.since(*at) <= kept_ms);
                !slots.is_empty()
            });
            !cells.is_empty()
        });
        self.count = self.all.values().map(BTreeMap::len).sum();
    }

    /// Judges the cells of each service by its `onsets`.
    pub(super) fn places(&self, onsets: &BTreeMap<&ServiceName, Vec<&Onset>>) -> Places {
        let (mut places, mut room) = (Places::default(), PASSED_MAX);
        let mut troubled = Vec::from_iter(onsets);
        troubled.sort_by_key(|(_, onsets)| !onsets.iter().any(|onset| onset.is_firm));
        for (service, onsets) in troubled {
            let Some(cells) = self.all.get(*service).filter(|it| it.len() <= room) else {
                continue;
            };
            room -= cells.len();
            let judged = cells.iter().map(|(key, slots)| judge(key, slots, onsets));
            places.cells.insert((*service).clone(), judged.collect());
        }
        let bad = places.cells.values().flatten().filter(|cell| cell.bad > 0);
        let bad = bad.flat_map(|cell| [(&cell.from, &cell.node), (&cell.node, &cell.from)]);
        let wanted = BTreeSet::from_iter(bad.flat_map(|(from, node)| ways(from, node)));
        if wanted.is_empty() {
            return places;
        }
        let mut healthy = BTreeMap::<_, Healthy>::new();
        for (_, cells) in self.all.iter().filter(|(service, _)| !onsets.contains_key(service)) {
            let is_tcp = cells.values().flatten().any(|(_, sample)| sample.sent > 0);
            let mut counts = BTreeMap::<_, u64>::new();
            for ((from, node, _), slots) in cells {
                let good = slots.iter().map(|(_, sample)| sample.count - sample.failed());
                let good = good.fold(0, u64::saturating_add).min(HEALTHY_COUNT_MIN);
                for way in ways(from, node).filter(|way| wanted.contains(way)) {
                    *counts.entry(way).or_default() += good;
                }
            }
            for (way, _) in counts.into_iter().filter(|(_, good)| *good >= HEALTHY_COUNT_MIN) {
                let sum = healthy.entry(way).or_default();
                (sum.all, sum.http) = (sum.all + 1, sum.http + usize::from(!is_tcp));
            }
        }
        let owned =
            healthy.into_iter().map(|((from, to), count)| ((from.cloned(), to.cloned()), count));
        places.healthy = owned.collect();
        places
    }
}

/// Returns the ways that a call takes. One within a host uses no network.
fn ways<'a>(
    from: &'a NodeName, node: &'a NodeName,
) -> impl Iterator<Item = (Option<&'a NodeName>, Option<&'a NodeName>)> {
    let all = [(None, Some(node)), (Some(from), None), (Some(from), Some(node))];
    all.into_iter().take(if from == node { 1 } else { 3 })
}

/// Counts the exchanges since the start of `onsets`, and those that are bad by any of them.
fn judge(key: &Key, slots: &VecDeque<(UnixMillis, Sample)>, onsets: &[&Onset]) -> Cell {
    let since = onsets.iter().map(|onset| onset.since).min().unwrap_or_default();
    let mut sum = Sample::default();
    slots.iter().filter(|(at, _)| *at >= since).for_each(|(_, sample)| sum.add(sample));
    let waiting =
        if onsets.iter().any(|onset| onset.kind == Kind::Stuck) { sum.waiting } else { 0 };
    let bad = onsets.iter().map(|onset| onset.measure.count(&sum).0).fold(0, u64::saturating_add);
    let (bad, of) = (bad.min(sum.count).saturating_add(waiting), sum.count.saturating_add(waiting));
    let (from, node, instance) = key.clone();
    Cell { from, node, instance, bad, of }
}
