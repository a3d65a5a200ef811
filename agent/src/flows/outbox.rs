//! Flow reports waiting to be delivered to the servers.
//!
//! A report is on disk from before it is sent until the servers have stored it durably, so neither
//! a server outage nor an agent restart loses it. Its id (process and number) never changes,
//! regardless of which process sends it or how often, so the servers count it once. Anything that
//! is lost anyway is reported as a gap.
//!
//! During a hot restart both processes count, and each sends its own reports. The new process sends
//! whatever the old one leaves behind.

mod watermark;

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io};

use mesh_core::flow::{FlowKey, FlowReport1, Flows, FlowsTaken1, Gap, Sums, fold};
use mesh_core::limits::{FLOW_GAPS_MAX, FLOWS_PER_REPORT_MAX};
use mesh_core::time::UnixMillis;
use mesh_net::{files, msgpack};
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;
use watermark::{ProcessState, Watermark};

/// Maximum number of undelivered reports. With one per minute during an outage, this covers six
/// hours.
const PENDING_REPORTS_MAX: usize = 360;

/// Maximum number of flows in all undelivered reports. Each takes a few hundred bytes.
const PENDING_FLOWS_MAX: usize = 50_000;

/// Maximum number of unacknowledged reports in flight. It is below a server's queue limit.
const SENT_MAX: usize = 16;

/// Maximum size of a report file, in bytes.
const REPORT_BYTES_MAX: u64 = 4 << 20;

/// A disk-backed queue of flow reports that the servers have not acknowledged.
#[derive(Debug)]
pub(crate) struct Outbox {
    dir: PathBuf,
    /// `None` if the watermark file cannot be written.
    watermark: Option<Watermark>,
    state: Mutex<OutboxState>,
    /// Notified when there may be a report to send.
    notify: Notify,
}

#[derive(Debug, Default)]
struct OutboxState {
    process: u64,
    /// The number of the last report.
    number: u64,
    reports: VecDeque<PendingReport>,
    /// Gaps to include in the next report.
    gaps: Vec<Gap>,
    /// Reports whose files can be deleted.
    to_delete: Vec<FlowsTaken1>,
    /// Other processes that may still be counting, whose reports are not adopted yet.
    other_processes: BTreeSet<u64>,
}

#[derive(Debug)]
struct PendingReport {
    report: Arc<FlowReport1>,
    /// Whether the report was sent on the current stream.
    is_sent: bool,
    /// Whether the report was sent on any stream, after which it must not change.
    is_frozen: bool,
}

impl Outbox {
    /// Opens the outbox and adopts the reports that earlier processes left in `dir`. Blocks on disk
    /// I/O.
    pub(crate) fn open(dir: &Path, process: u64, now: UnixMillis) -> Arc<Self> {
        let created = fs::create_dir_all(dir);
        let mut other_processes = processes_in(dir);
        other_processes.remove(&process);
        let watermark = created.and_then(|()| Watermark::set(dir, process, now)).inspect_err(|error| {
            tracing::warn!(%error, dir = %dir.display(), "cannot write flow reports to disk; keeping them in memory only");
        });
        let state = Mutex::new(OutboxState { process, other_processes, ..OutboxState::default() });
        let outbox =
            Self { dir: dir.to_owned(), watermark: watermark.ok(), state, notify: Notify::new() };
        outbox.take_over(now);
        Arc::new(outbox)
    }

    /// Adds the flows counted up to `now`. Blocks on disk I/O.
    pub(crate) fn add(&self, flows: Vec<(FlowKey, Sums)>, now: UnixMillis) {
        self.take_over(now);
        let (added, to_delete) = {
            let mut state = self.lock();
            let added = state.add(flows, now);
            state.enforce_limits();
            (added, std::mem::take(&mut state.to_delete))
        };
        let written = added.map_or(Ok(()), |report| self.write(&report));
        let marked = written.and_then(|()| {
            self.watermark.as_ref().map_or(Ok(()), |watermark| watermark.advance_to(now))
        });
        if let Err(error) = marked {
            tracing::debug!(%error, "cannot write the flow report to disk; keeping it in memory only");
        }
        for ack in to_delete {
            // If removal fails, the report is sent again and the servers ignore the duplicate.
            let _ = fs::remove_file(self.file(ack.process, ack.number));
        }
        self.notify.notify_one();
    }

    /// Records a clean exit, so that no gap is reported after it. Blocks on disk I/O.
    pub(crate) fn end(&self) {
        if let Some(watermark) = &self.watermark {
            watermark.remove();
        }
    }

    /// Adopts the reports of processes that have exited. Blocks on disk I/O.
    fn take_over(&self, now: UnixMillis) {
        let other_processes = std::mem::take(&mut self.lock().other_processes);
        let (mut running, mut gaps, mut adopted) = (BTreeSet::new(), Vec::new(), Vec::new());
        for process in other_processes {
            match watermark::process_state(&self.dir, process) {
                ProcessState::Running => {
                    running.insert(process);
                    continue;
                }
                ProcessState::Exited => {}
                ProcessState::Killed(from) => gaps.push(Gap { from, to: now.max(from) }),
            }
            adopted.extend(read_reports(process, &self.dir));
            watermark::forget(&self.dir, process);
            let _ = fs::remove_file(temp_path(&self.dir, process));
        }
        let mut state = self.lock();
        state.other_processes = running;
        state.record_gaps(gaps.into_iter());
        for report in adopted.into_iter().rev() {
            let entry = PendingReport { report: report.into(), is_sent: false, is_frozen: true };
            state.reports.push_front(entry);
        }
    }

    /// Marks all reports as unsent, for a new stream.
    pub(crate) fn start(&self) {
        self.lock().reports.iter_mut().for_each(|entry| entry.is_sent = false);
        self.notify.notify_one();
    }

    /// Waits for the next report to send and marks it as sent. There must be only one consumer.
    /// Cancel safe.
    pub(crate) async fn next(&self) -> FlowReport1 {
        loop {
            if let Some(report) = self.lock().next() {
                return (*report).clone();
            }
            self.notify.notified().await;
        }
    }

    /// Removes a report that the servers have stored durably.
    pub(crate) fn acknowledge(&self, ack: FlowsTaken1) {
        let mut state = self.lock();
        let is_acked = |entry: &PendingReport| {
            (entry.report.process, entry.report.number) == (ack.process, ack.number)
        };
        if let Some(index) = state.reports.iter().position(is_acked) {
            state.reports.remove(index);
            state.to_delete.push(ack);
        }
        drop(state);
        self.notify.notify_one();
    }

    /// Replaces the report's file. There is no fsync, because it must survive a restart but not a
    /// power loss.
    fn write(&self, report: &FlowReport1) -> io::Result<()> {
        let bytes = msgpack::to_vec(report).map_err(io::Error::other)?;
        let temp_file = temp_path(&self.dir, report.process);
        fs::write(&temp_file, bytes)?;
        fs::rename(temp_file, self.file(report.process, report.number))
    }

    fn file(&self, process: u64, number: u64) -> PathBuf {
        self.dir.join(format!("{process}-{number}{REPORT_SUFFIX}"))
    }

    fn lock(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock().unpoisoned()
    }
}

impl OutboxState {
    /// Adds `flows` and returns the report that holds them. They are merged into the last report if
    /// that is from the same minute and was never sent, as happens while no server is reachable.
    fn add(&mut self, flows: Vec<(FlowKey, Sums)>, now: UnixMillis) -> Option<Arc<FlowReport1>> {
        if flows.is_empty() && self.gaps.is_empty() {
            return None;
        }
        let minute = |at: UnixMillis| at.0 / 60_000;
        let last = self.reports.back_mut().filter(|last| !last.is_frozen);
        if let Some(last) = last.filter(|last| minute(last.report.at) == minute(now)) {
            let report = Arc::make_mut(&mut last.report);
            let all = std::mem::take(&mut report.flows).into_iter().chain(flows);
            let mut sums = Flows::new();
            for (key, more) in all {
                sums.entry(key.into()).or_default().add(&more);
            }
            fold(&mut sums, FLOWS_PER_REPORT_MAX);
            let sums = sums.into_iter().map(|(key, sums)| (Arc::unwrap_or_clone(key), sums));
            report.flows = sums.collect();
            return Some(Arc::clone(&last.report));
        }
        self.number += 1;
        let (process, number, gaps) = (self.process, self.number, std::mem::take(&mut self.gaps));
        let report = Arc::new(FlowReport1 { process, number, at: now, flows, gaps });
        let entry = PendingReport { report: Arc::clone(&report), is_sent: false, is_frozen: false };
        self.reports.push_back(entry);
        Some(report)
    }

    /// Drops the oldest reports that exceed the limits, and records them as gaps.
    fn enforce_limits(&mut self) {
        let mut flows: usize = self.reports.iter().map(|entry| entry.report.flows.len()).sum();
        while self.reports.len() > PENDING_REPORTS_MAX || flows > PENDING_FLOWS_MAX {
            let Some(PendingReport { report, .. }) = self.reports.pop_front() else { return };
            flows -= report.flows.len();
            self.to_delete.push(FlowsTaken1 { process: report.process, number: report.number });
            let lost = Gap { from: report.at, to: report.at.plus(60_000) };
            self.record_gaps(report.gaps.iter().copied().chain([lost]));
        }
    }

    /// Records gaps. At the limit, the last gap is extended instead.
    fn record_gaps(&mut self, gaps: impl Iterator<Item = Gap>) {
        for gap in gaps {
            let is_full = self.gaps.len() >= FLOW_GAPS_MAX;
            match self.gaps.last_mut() {
                Some(last) if last.to >= gap.from || is_full => {
                    last.from = last.from.min(gap.from);
                    last.to = last.to.max(gap.to);
                }
                Some(_) | None => self.gaps.push(gap),
            }
        }
    }

    fn next(&mut self) -> Option<Arc<FlowReport1>> {
        if self.reports.iter().filter(|entry| entry.is_sent).count() >= SENT_MAX {
            return None;
        }
        let entry = self.reports.iter_mut().find(|entry| !entry.is_sent)?;
        (entry.is_sent, entry.is_frozen) = (true, true);
        Some(Arc::clone(&entry.report))
    }
}

/// Returns the processes that have files in `dir`.
fn processes_in(dir: &Path) -> BTreeSet<u64> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let process = |name: &str| name.split_once('-').and_then(|(process, _)| process.parse().ok());
    entries.filter_map(|entry| process(&entry.file_name().to_string_lossy())).collect()
}

/// Returns the readable reports of `process` in `dir`, in order.
fn read_reports(process: u64, dir: &Path) -> Vec<FlowReport1> {
    let prefix = format!("{process}-");
    let is_report = |name: &str| name.starts_with(&prefix) && name.ends_with(REPORT_SUFFIX);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| is_report(&entry.file_name().to_string_lossy()));
    let read = |path: PathBuf| {
        let report = files::read_bounded(&path, REPORT_BYTES_MAX).ok();
        let report = report.and_then(|bytes| msgpack::from_slice::<FlowReport1>(&bytes).ok());
        let report = report.filter(FlowReport1::is_sound);
        if report.is_none() {
            tracing::warn!(path = %path.display(), "cannot read a stored flow report");
            let _ = fs::remove_file(path);
        }
        report
    };
    let files = files.map(|entry| entry.path()).take(2 * PENDING_REPORTS_MAX);
    let mut reports: Vec<_> = files.filter_map(read).collect();
    reports.sort_by_key(|report| report.number);
    reports
}

/// Returns the temporary file that `process` writes a report to before renaming it.
fn temp_path(dir: &Path, process: u64) -> PathBuf {
    dir.join(format!("{process}-new"))
}

const REPORT_SUFFIX: &str = ".report";

#[cfg(test)]
mod tests;
