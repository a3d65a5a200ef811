//! The in-memory flow state of a server. This module is pure and does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use mesh_core::api::NodeGap;
use mesh_core::flow::{FlowReport1, Gap};
use mesh_core::limits::EDGES_MS_MAX;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::time::UnixMillis;
use mesh_net::msgpack::PackError;

use super::REPLICATE_BYTES_MAX;
use super::dedup::ReportDedup;
use super::records::{self, Record, StoreWrite};
use super::ring::FlowRing;

/// The maximum number of recorded gaps.
const GAPS_MAX: usize = 1_000;
/// The maximum size of the replication queue for servers that do not respond.
const REPLICATION_QUEUE_BYTES_MAX: usize = 32 << 20;

/// Everything that a server knows about flows: the totals, the counted reports, the gaps, and the
/// replication queue.
#[derive(Clone, Debug, Default)]
pub(super) struct FlowTable {
    pub(super) ring: FlowRing,
    dedup: ReportDedup,
    pub(super) gaps: BTreeSet<NodeGap>,
    gaps_changed: BTreeSet<NodeGap>,
    /// The time from which flows are known. 0 until `begin` is called.
    pub(super) since: UnixMillis,
    since_changed: bool,
    /// The time of the newest counted report.
    pub(super) newest: UnixMillis,
    /// The number of reports received since the server started, which is the ticket of the last
    /// one.
    pub(super) ticket: u64,
    /// The encoded reports from agents that are queued for the other servers, each with its ticket.
    replication_queue: VecDeque<(u64, Bytes)>,
    replication_queue_bytes: usize,
    peers: BTreeMap<ServerName, PeerProgress>,
}

/// The replication progress of one peer server.
#[derive(Clone, Copy, Debug)]
struct PeerProgress {
    /// The last ticket that the peer has received.
    acked_ticket: u64,
    /// Whether the last replication RPC succeeded.
    reachable: bool,
}

impl FlowTable {
    /// Creates a table from stored records. Returns `None` if one of `pairs` cannot be decoded.
    pub(super) fn load(pairs: &[(Vec<u8>, Vec<u8>)]) -> Option<Self> {
        let mut table = Self::default();
        for (name, value) in pairs {
            match records::read(name, value)? {
                Record::Since(at) => table.since = at,
                Record::Flow(slot, key, sums) => table.ring.restore(slot, &key, &sums),
                Record::Seen(process, numbers) => table.dedup.restore(process, numbers),
                Record::Gap(gap) => {
                    table.gaps.insert(gap);
                }
            }
        }
        Some(table)
    }

    /// Marks flows as known from `now` on, unless a start time is already set.
    pub(super) fn begin(&mut self, now: UnixMillis) {
        if self.is_new() {
            (self.since, self.since_changed) = (now, true);
        }
    }

    /// Counts a report from `node`, unless it was counted before.
    pub(super) fn count_report(&mut self, node: &NodeName, report: &FlowReport1, now: UnixMillis) {
        self.ticket += 1;
        if !self.dedup.enter(&(node.clone(), report.process), report.number, now) {
            return;
        }
        self.ring.add(report.at, now, &report.flows);
        self.newest = self.newest.max(report.at.min(now));
        for gap in &report.gaps {
            // The host's clock may be ahead.
            let gap = Gap { from: gap.from.min(now), to: gap.to.min(now) };
            let gap = NodeGap { node: node.clone(), gap };
            if self.gaps.len() < GAPS_MAX && self.gaps.insert(gap.clone()) {
                self.gaps_changed.insert(gap);
            }
        }
    }

    /// Returns the store writes for everything that changed since the last call.
    pub(super) fn changes(&mut self, now: UnixMillis) -> Result<Vec<StoreWrite>, PackError> {
        self.ring.expire(now);
        self.dedup.expire(now);
        let old = |gap: &NodeGap| now.since(gap.gap.to) >= EDGES_MS_MAX;
        self.gaps_changed.extend(self.gaps.iter().filter(|gap| old(gap)).cloned());
        self.gaps.retain(|gap| !old(gap));
        let changes = self.ring.changes();
        let dropped = changes.dropped.into_iter().map(|slot| Ok(records::slot_dropped(slot)));
        let put = changes.put.iter().map(|(slot, key, sums)| records::flow(*slot, key, sums));
        let seen = self.dedup.changes();
        let seen = seen.iter().map(|(process, numbers)| records::seen(process, numbers.as_ref()));
        let gaps = std::mem::take(&mut self.gaps_changed);
        let gaps = gaps.iter().map(|gap| records::gap(gap, self.gaps.contains(gap)));
        let since = std::mem::take(&mut self.since_changed).then(|| records::since(self.since));
        dropped.chain(put).chain(seen).chain(gaps).chain(since).collect()
    }

    /// Returns the store writes for the entire table.
    pub(super) fn all(&self) -> Result<Vec<StoreWrite>, PackError> {
        let flows = self.ring.all().map(|(slot, key, sums)| records::flow(slot, key, sums));
        let seen = self.dedup.all().map(|(process, numbers)| records::seen(process, Some(numbers)));
        let gaps = self.gaps.iter().map(|gap| records::gap(gap, true));
        flows.chain(seen).chain(gaps).chain([records::since(self.since)]).collect()
    }

    /// Returns whether the table has no data, not even a start time.
    pub(super) fn is_new(&self) -> bool {
        self.since == UnixMillis(0)
    }

    /// Queues `report`, the most recent one, for the other servers.
    pub(super) fn enqueue_for_peers(&mut self, report: Vec<u8>) {
        if self.peers.is_empty() {
            return;
        }
        self.replication_queue_bytes += report.len();
        self.replication_queue.push_back((self.ticket, report.into()));
        while self.replication_queue_bytes > REPLICATION_QUEUE_BYTES_MAX {
            let Some((_, first)) = self.replication_queue.pop_front() else { break };
            self.replication_queue_bytes -= first.len();
        }
    }

    /// Sets the current peer servers.
    pub(super) fn set_peers(&mut self, peers: &BTreeSet<ServerName>) {
        self.peers.retain(|name, _| peers.contains(name));
        for name in peers {
            // A new peer also receives what is already queued, which does no harm.
            self.peers
                .entry(name.clone())
                .or_insert(PeerProgress { acked_ticket: 0, reachable: true });
        }
        self.drop_replicated();
    }

    /// Starts queueing reports for `name`, which is about to bootstrap from a peer and may not be
    /// listed as a server yet.
    pub(super) fn expect_bootstrap(&mut self, name: &ServerName) {
        // Agents do not have to wait for this peer.
        self.peers
            .entry(name.clone())
            .or_insert(PeerProgress { acked_ticket: 0, reachable: false });
    }

    /// Returns the next message for `peer`, up to the message size limit, and the last ticket in
    /// it.
    pub(super) fn next_batch_for(&self, peer: &ServerName) -> Option<(u64, Bytes)> {
        let acked_ticket = self.peers.get(peer)?.acked_ticket;
        let (mut last, mut body) = (None, BytesMut::new());
        for (ticket, report) in
            self.replication_queue.iter().filter(|(ticket, _)| *ticket > acked_ticket)
        {
            if !body.is_empty() && body.len() + report.len() > REPLICATE_BYTES_MAX {
                break;
            }
            push_part(&mut body, report);
            last = Some(*ticket);
        }
        last.map(|last| (last, body.freeze()))
    }

    /// Records that `peer` has received everything up to a ticket, or did not respond if `acked_ticket` is
    /// `None`.
    pub(super) fn record_replication(&mut self, peer: &ServerName, acked_ticket: Option<u64>) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.reachable = acked_ticket.is_some();
            peer.acked_ticket = peer.acked_ticket.max(acked_ticket.unwrap_or(0));
        }
        self.drop_replicated();
    }

    fn drop_replicated(&mut self) {
        let acked_by_all =
            self.peers.values().map(|peer| peer.acked_ticket).min().unwrap_or(u64::MAX);
        while self.replication_queue.front().is_some_and(|(ticket, _)| *ticket <= acked_by_all) {
            let first = self.replication_queue.pop_front();
            self.replication_queue_bytes -= first.map_or(0, |(_, report)| report.len());
        }
    }

    /// Returns the ticket up to which all reachable peers have received the reports.
    pub(super) fn replicated_ticket(&self) -> u64 {
        let reachable = self.peers.values().filter(|peer| peer.reachable);
        let next = |peer: &PeerProgress| {
            let next =
                self.replication_queue.iter().find(|(ticket, _)| *ticket > peer.acked_ticket);
            next.map_or(u64::MAX, |(ticket, _)| ticket - 1)
        };
        reachable.map(next).min().unwrap_or(u64::MAX)
    }
}

/// Appends `part` to `message` with a length prefix.
pub(super) fn push_part(message: &mut BytesMut, part: &[u8]) {
    // A part is smaller than the message limit, which is below 4 GiB.
    message.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
    message.extend_from_slice(part);
}

/// Splits a message built with `push_part`. Returns `None` if it is truncated.
pub(super) fn split_parts(mut message: &[u8]) -> Option<Vec<&[u8]>> {
    let mut parts = Vec::new();
    while !message.is_empty() {
        let (len, rest) = message.split_first_chunk()?;
        let len = usize::try_from(u32::from_be_bytes(*len)).ok()?;
        let (part, rest) = rest.split_at_checked(len)?;
        parts.push(part);
        message = rest;
    }
    Some(parts)
}
