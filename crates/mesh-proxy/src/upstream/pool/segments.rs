//! Counts the TCP segments and retransmissions of outbound links, by the node that they lead to.
//!
//! Each link reads its own socket on a timer, so a request causes no system call and takes no lock.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt;
use mesh_core::evidence::{ExchangeReport, LinkReadings};
use mesh_core::name::NodeName;
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;
use mesh_sys::tcp_info;
use tokio::net::TcpStream;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep};

use super::LinkKey;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(ExchangeReport::EVERY_MS);

/// The counts since they were last taken. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct SegmentCounts(Mutex<BTreeMap<NodeName, LinkReadings>>);

impl SegmentCounts {
    /// Returns as many nodes as fit into a report, those with the most loss first.
    pub(crate) fn take(&self) -> Vec<LinkReadings> {
        let taken = std::mem::take(&mut *self.0.lock().unpoisoned());
        let mut links = Vec::from_iter(taken.into_values());
        links.sort_by_key(|link| {
            let loss = u64::from(link.retransmitted) * 1_000 / u64::from(link.segments.max(1));
            Reverse((loss, link.rtt_us))
        });
        links.truncate(ExchangeReport::ENTRIES_MAX);
        links
    }

    fn add(&self, node: &NodeName, segments: u32, retransmitted: u32, rtt_us: u32) {
        let mut nodes = self.0.lock().unpoisoned();
        let sum = nodes.entry(node.clone()).or_insert_with(|| LinkReadings::new(node.clone()));
        sum.segments = sum.segments.saturating_add(segments);
        sum.retransmitted = sum.retransmitted.saturating_add(retransmitted);
        sum.rtt_us = sum.rtt_us.max(rtt_us);
    }
}

/// Adds the segments of one link to the counts.
pub(crate) struct SegmentSampler {
    counts: Arc<SegmentCounts>,
    node: NodeName,
    segments: u32,
    retransmitted: u32,
    /// `None` before the first sample.
    timer: Option<Pin<Box<Sleep>>>,
}

impl SegmentSampler {
    /// Returns a sampler if `key` leads to the advertised address of another node of this mesh.
    pub(super) fn new(
        counts: &Arc<SegmentCounts>, snapshot: &ProxySnapshot, key: &LinkKey,
    ) -> Option<Self> {
        let (_, service) =
            key.destination.as_service().filter(|_| snapshot.host.owns(&key.destination))?;
        let mut endpoints = snapshot.endpoints.get(service)?.endpoints.iter();
        let node = endpoints.find(|endpoint| endpoint.address == key.address)?.node.clone();
        let is_remote = node != snapshot.host.node && !snapshot.is_import(service);
        let counts = Arc::clone(counts);
        is_remote.then_some(Self { counts, node, segments: 0, retransmitted: 0, timer: None })
    }

    /// Takes a sample if one is due, and has the task woken for the next. Otherwise it only loads
    /// the timer's state, because the link's task calls it each time that it runs.
    pub(super) fn sample_if_due(&mut self, tcp: &TcpStream, context: &mut Context<'_>) {
        if self.timer.as_ref().is_some_and(|timer| !timer.is_elapsed()) {
            return;
        }
        self.sample(tcp);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(SAMPLE_INTERVAL)));
        timer.as_mut().reset(Instant::now() + SAMPLE_INTERVAL);
        // A task that has used up its budget would not register its waker.
        let _pending = unconstrained(timer).poll_unpin(context);
    }

    pub(super) fn sample(&mut self, tcp: &TcpStream) {
        let Ok([segments, retransmitted, rtt_us]) = tcp_info::segments(tcp) else { return };
        let sent = segments.wrapping_sub(self.segments);
        if sent > 0 {
            let sent_again = retransmitted.wrapping_sub(self.retransmitted);
            self.counts.add(&self.node, sent, sent_again, rtt_us);
            (self.segments, self.retransmitted) = (segments, retransmitted);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_links_are_kept_and_taken_once() {
        let counts = SegmentCounts::default();
        for number in 0..ExchangeReport::ENTRIES_MAX {
            counts.add(&format!("n{number}").parse().unwrap(), 1_000, 1, 900);
        }
        let lossy = "z".parse().unwrap();
        counts.add(&lossy, 60, 20, 700);
        counts.add(&lossy, 40, 0, 300);
        let links = counts.take();
        assert_eq!((links.len(), &links[0].node), (ExchangeReport::ENTRIES_MAX, &lossy));
        assert_eq!((links[0].segments, links[0].retransmitted, links[0].rtt_us), (100, 20, 700));
        assert!(counts.take().is_empty());
    }
}
