//! The exchanges by which a canary is compared with stable.
//!
//! A request counts only if the rollout has split it. Every TCP connection counts, because the pools
//! that stable serves are older than the rollout.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_core::evidence::{AttemptOutcome, Sample};
use mesh_core::name::ServiceName;
use mesh_core::rollout::{BodyCounts, CanarySplit, ConnectionEnds, Percent, SliceRow};
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;

use super::{ExchangeTable, SEPARATOR};
use crate::state::canaries::GateAttempt;

/// An exchange that has waited this long counts as hanging, and again when it ends.
pub(super) const HANGING: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct JudgedCounts {
    pub(super) sample: Sample,
    stream_ends: Sample,
    pub(super) bodies: BodyCounts,
    pub(super) ends: ConnectionEnds,
    is_warming_up: bool,
    /// The number of waits by their start.
    waits: BTreeMap<Instant, u64>,
}

impl JudgedCounts {
    #[cold]
    pub(super) fn begin_wait(&mut self, at: Instant, gate: Option<&GateAttempt>) {
        if !gate.is_some_and(GateAttempt::is_warming_up) {
            *self.waits.entry(at).or_default() += 1;
        }
    }

    #[cold]
    pub(super) fn end_wait(&mut self, began: Instant) {
        if let Some(count @ 2..) = self.waits.remove(&began) {
            self.waits.insert(began, count - 1);
        }
    }

    #[cold]
    pub(super) fn end(
        &mut self, outcome: Option<(AttemptOutcome, u8)>, time: Option<Duration>,
        gate: Option<&GateAttempt>,
    ) {
        let (kind, time_us) =
            (outcome.map(|(kind, _)| kind), time.map(|time| time.as_micros() as u64));
        if kind == Some(AttemptOutcome::Denied)
            || gate.is_some_and(|gate| !gate.admits(kind, time_us))
        {
            return;
        }
        match outcome {
            Some(outcome) => self.sample.record(outcome, 1),
            None => self.sample.count += 1,
        }
        match time_us {
            Some(_) if gate.is_some_and(GateAttempt::is_warming_up) => self.is_warming_up = true,
            Some(us) => self.sample.time.record(us),
            None => {}
        }
    }

    /// Counts a stream or a download that has ended after `time`, or that its caller has left.
    #[cold]
    pub(super) fn end_stream(&mut self, time: Option<Duration>, gate: &GateAttempt) {
        let time_us = time.map(|time| time.as_micros() as u64);
        // No other exchange has this outcome, so the sessions' streams are counted apart.
        if gate.is_warming_up() || !gate.admits(Some(AttemptOutcome::Unknown), time_us) {
            return;
        }
        if let Some(us) = time_us {
            self.stream_ends.count += 1;
            self.stream_ends.time.record(us);
        } else {
            self.stream_ends.record((AttemptOutcome::Abandoned, 0), 1);
        }
    }

    fn take(&mut self) -> SliceRow {
        while let Some(oldest) =
            self.waits.first_entry().filter(|wait| wait.key().elapsed() >= HANGING)
        {
            self.sample.record((AttemptOutcome::Hanging, 0), oldest.remove());
        }
        let mut row = SliceRow::default();
        row.sample = std::mem::take(&mut self.sample);
        row.stream_ends = std::mem::take(&mut self.stream_ends);
        row.bodies = std::mem::take(&mut self.bodies);
        row.ends = std::mem::take(&mut self.ends);
        row.is_warming_up = std::mem::take(&mut self.is_warming_up);
        row
    }
}

impl ExchangeTable {
    /// Returns the exchanges with the subsets of `rollouts` since the previous call.
    pub(crate) fn take_judged(
        &self, rollouts: &BTreeMap<ServiceName, CanarySplit>, snapshot: &ProxySnapshot,
    ) -> Vec<SliceRow> {
        let all = Vec::from_iter(self.index.lock().unpoisoned().all.iter().cloned());
        let rows = all.iter().filter_map(|series| {
            let mut labels = series.key.splitn(5, SEPARATOR);
            let [src, dst, node, instance, route] =
                [(); 5].map(|()| labels.next().unwrap_or_default());
            let mut counts = series.counts();
            let Some((service, split)) = rollouts.get_key_value(dst) else {
                counts.judged = None;
                return None;
            };
            let mut row = counts.judged.get_or_insert_default().take();
            row.sample.open = counts.sample.open;
            if let Some(past) = counts.past.as_deref().filter(|_| split.share == Percent::ALL) {
                row.past_ends.clone_from(past);
            }
            drop(counts);
            let mut endpoints = snapshot
                .endpoints
                .get(service)
                .filter(|_| row != SliceRow::default())?
                .endpoints
                .iter();
            let subsets = &endpoints
                .find(|to| (to.node.as_str(), to.instance.as_str()) == (node, instance))?
                .subsets;
            row.canary = subsets.contains(&split.canary).then(|| format!("{node}/{instance}"));
            if row.canary.is_some() {
                row.past_ends = ConnectionEnds::default();
            }
            [row.service, row.caller, row.route] = [dst, src, route].map(str::to_owned);
            row.run = split.gates.as_ref()?.id;
            (row.canary.is_some() || subsets.contains(&split.stable)).then_some(row)
        });
        rows.collect()
    }
}
