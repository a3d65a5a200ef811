//! [`Outbox`]: reports on their way to the servers.
//!
//! A report lies on disk from before it is sent until servers have it for good, so that neither their
//! absence nor the end of this process loses it. It keeps its name (process and number) whoever
//! sends it, how often ever: servers count it once. What is lost all the same is reported as a gap.
//!
//! While one process takes over from another, both count, and each sends its own reports. What the old
//! one leaves at its end, the new one sends.

mod watermark;

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use mesh_core::flow::{FlowKey, FlowReport1, Flows, FlowsTaken1, Gap, Sums, fold};
use mesh_core::limits::{FLOW_GAPS_MAX, FLOWS_PER_REPORT_MAX};
use mesh_core::time::UnixMillis;
use mesh_net::{files, msgpack};
use tokio::sync::Notify;
use watermark::{Fate, Mark};

/// Reports that wait for servers: one a minute while there are none, so six hours.
const KEPT_MAX: usize = 360;

/// Flows in all of them, of some hundred bytes each.
const KEPT_FLOWS_MAX: usize = 50_000;

/// Reports that are sent and not answered: fewer than a server lets wait.
const SENT_MAX: usize = 16;

/// Bytes of a report's file.
const REPORT_BYTES_MAX: u64 = 4 << 20;

/// See the module.
#[derive(Debug)]
pub(crate) struct Outbox {
    dir: PathBuf,
    /// `None` if the disk does not take it.
    mark: Option<Mark>,
    kept: Mutex<Kept>,
    /// There may be something to send.
    news: Notify,
}

#[derive(Debug, Default)]
struct Kept {
    process: u64,
    /// Of the last report.
    number: u64,
    reports: VecDeque<Entry>,
    /// To be told with the next report.
    gaps: Vec<Gap>,
    /// Files of reports that servers have.
    done: Vec<FlowsTaken1>,
    /// Processes that may still count: what they leave is not taken over yet.
    others: BTreeSet<u64>,
}

#[derive(Debug)]
struct Entry {
    report: Arc<FlowReport1>,
    /// It was sent on the stream that is open.
    is_sent: bool,
    /// It was sent on any, and may not change any more.
    is_fixed: bool,
}

impl Outbox {
    /// Takes over what earlier processes left in `dir`. Blocks.
    pub(crate) fn open(dir: &Path, process: u64, now: UnixMillis) -> Arc<Self> {
        let made = fs::create_dir_all(dir);
        let mut others = processes_in(dir);
        others.remove(&process);
        let mark = made.and_then(|()| Mark::set(dir, process, now)).inspect_err(|error| {
            tracing::warn!(%error, dir = %dir.display(), "flows are kept in memory only");
        });
        let kept = Mutex::new(Kept { process, others, ..Kept::default() });
        let outbox = Self { dir: dir.to_owned(), mark: mark.ok(), kept, news: Notify::new() };
        outbox.take_over(now);
        Arc::new(outbox)
    }

    /// Adds what was counted up to `now`. Blocks.
    pub(crate) fn add(&self, flows: Vec<(FlowKey, Sums)>, now: UnixMillis) {
        self.take_over(now);
        let (added, done) = {
            let mut kept = self.lock();
            let added = kept.add(flows, now);
            kept.bound();
            (added, std::mem::take(&mut kept.done))
        };
        let written = added.map_or(Ok(()), |report| self.write(&report));
        let marked =
            written.and_then(|()| self.mark.as_ref().map_or(Ok(()), |mark| mark.told(now)));
        if let Err(error) = marked {
            tracing::debug!(%error, "what was called lately is in memory only");
        }
        for taken in done {
            // one that stays is sent again, and not counted
            let _ = fs::remove_file(self.file(taken.process, taken.number));
        }
        self.news.notify_one();
    }

    /// This process counts no more: there is no gap after it. Blocks.
    pub(crate) fn end(&self) {
        if let Some(mark) = &self.mark {
            mark.remove();
        }
    }

    /// Takes over the reports of processes that count no more. Blocks.
    fn take_over(&self, now: UnixMillis) {
        let others = std::mem::take(&mut self.lock().others);
        let (mut counting, mut gaps, mut left) = (BTreeSet::new(), Vec::new(), Vec::new());
        for process in others {
            match watermark::fate(&self.dir, process) {
                Fate::Counts => {
                    counting.insert(process);
                    continue;
                }
                Fate::Ended => {}
                Fate::Killed(from) => gaps.push(Gap { from, to: now.max(from) }),
            }
            left.extend(left_by(process, &self.dir));
            watermark::forget(&self.dir, process);
            let _ = fs::remove_file(beside(&self.dir, process));
        }
        let mut kept = self.lock();
        kept.others = counting;
        kept.miss(gaps.into_iter());
        for report in left.into_iter().rev() {
            let entry = Entry { report: report.into(), is_sent: false, is_fixed: true };
            kept.reports.push_front(entry);
        }
    }

    /// A new stream: its server has nothing yet.
    pub(crate) fn start(&self) {
        self.lock().reports.iter_mut().for_each(|entry| entry.is_sent = false);
        self.news.notify_one();
    }

    /// Waits for the next report to send, and takes it for sent. For one taker; cancel safe.
    pub(crate) async fn next(&self) -> FlowReport1 {
        loop {
            if let Some(report) = self.lock().next() {
                return (*report).clone();
            }
            self.news.notified().await;
        }
    }

    /// Servers have a report for good.
    pub(crate) fn taken(&self, taken: FlowsTaken1) {
        let mut kept = self.lock();
        let is_it = |entry: &Entry| {
            (entry.report.process, entry.report.number) == (taken.process, taken.number)
        };
        if let Some(at) = kept.reports.iter().position(is_it) {
            kept.reports.remove(at);
            kept.done.push(taken);
        }
        drop(kept);
        self.news.notify_one();
    }

    /// Replaces the report's file, without a sync: it is to outlive the process, not the power.
    fn write(&self, report: &FlowReport1) -> io::Result<()> {
        let bytes = msgpack::to_vec(report).map_err(io::Error::other)?;
        let beside = beside(&self.dir, report.process);
        fs::write(&beside, bytes)?;
        fs::rename(beside, self.file(report.process, report.number))
    }

    fn file(&self, process: u64, number: u64) -> PathBuf {
        self.dir.join(format!("{process}-{number}{ENDING}"))
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kept {
    /// The report that has `flows` now: the last one if that is of the same minute and nobody has seen
    /// it, which is so while there are no servers.
    fn add(&mut self, flows: Vec<(FlowKey, Sums)>, now: UnixMillis) -> Option<Arc<FlowReport1>> {
        if flows.is_empty() && self.gaps.is_empty() {
            return None;
        }
        let minute = |at: UnixMillis| at.0 / 60_000;
        let last = self.reports.back_mut().filter(|last| !last.is_fixed);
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
        let entry = Entry { report: Arc::clone(&report), is_sent: false, is_fixed: false };
        self.reports.push_back(entry);
        Some(report)
    }

    /// Forgets the oldest reports beyond the bounds, and notes what is missing.
    fn bound(&mut self) {
        let mut flows: usize = self.reports.iter().map(|entry| entry.report.flows.len()).sum();
        while self.reports.len() > KEPT_MAX || flows > KEPT_FLOWS_MAX {
            let Some(Entry { report, .. }) = self.reports.pop_front() else { return };
            flows -= report.flows.len();
            self.done.push(FlowsTaken1 { process: report.process, number: report.number });
            let lost = Gap { from: report.at, to: report.at.plus(60_000) };
            self.miss(report.gaps.iter().copied().chain([lost]));
        }
    }

    /// Notes gaps; the last one grows where there are many.
    fn miss(&mut self, gaps: impl Iterator<Item = Gap>) {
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
        (entry.is_sent, entry.is_fixed) = (true, true);
        Some(Arc::clone(&entry.report))
    }
}

/// The processes that left anything in `dir`.
fn processes_in(dir: &Path) -> BTreeSet<u64> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let process = |name: &str| name.split_once('-').and_then(|(process, _)| process.parse().ok());
    entries.filter_map(|entry| process(&entry.file_name().to_string_lossy())).collect()
}

/// The reports of `process` in `dir` that can be read, in order.
fn left_by(process: u64, dir: &Path) -> Vec<FlowReport1> {
    let start = format!("{process}-");
    let is_its = |name: &str| name.starts_with(&start) && name.ends_with(ENDING);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| is_its(&entry.file_name().to_string_lossy()));
    let read = |path: PathBuf| {
        let report = files::read_bounded(&path, REPORT_BYTES_MAX).ok();
        let report = report.and_then(|bytes| msgpack::from_slice::<FlowReport1>(&bytes).ok());
        let report = report.filter(FlowReport1::is_sound);
        if report.is_none() {
            tracing::warn!(path = %path.display(), "a report of flows cannot be read");
            let _ = fs::remove_file(path);
        }
        report
    };
    let files = files.map(|entry| entry.path()).take(2 * KEPT_MAX);
    let mut reports: Vec<_> = files.filter_map(read).collect();
    reports.sort_by_key(|report| report.number);
    reports
}

/// Where `process` writes a report before it has its name.
fn beside(dir: &Path, process: u64) -> PathBuf {
    dir.join(format!("{process}-new"))
}

const ENDING: &str = ".report";

#[cfg(test)]
mod tests;
