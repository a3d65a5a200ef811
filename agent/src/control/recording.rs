//! Uploads the kinds of requests that the proxy has recorded, and keeps the list of policy watches.
//!
//! A report is repeated unchanged until a server accepts it. A period counts as reported only with
//! its last report, so whatever is lost shows up as a gap in `mesh plan`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::recording::{History, PolicyWatch, RecordingReport};
use mesh_core::time::UnixMillis;
use mesh_net::client::ClientError;
use mesh_proxy::Viewer;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::ApiClients;
use crate::Clock;

/// At most this much is lost if the process is killed.
const UPLOAD_EVERY: Duration = Duration::from_secs(60);
/// How long a shutdown waits for the last upload.
const LAST_UPLOAD_MAX: Duration = Duration::from_secs(1);
/// The maximum number of rows that wait for a server.
const PENDING_ROWS_MAX: usize = 40_000;
/// The maximum number of watches, for one target and in total.
const WATCHES_EACH_MAX: usize = 4;
const WATCHES_MAX: usize = 4_096;

/// State kind: *ephemeral*.
pub(crate) struct RecordingUploader {
    viewer: Viewer,
    clients: Arc<ApiClients>,
    clock: Clock,
    process: u64,
    state: Mutex<UploadState>,
}

struct UploadState {
    /// The rows that are in no report yet, and the time since which they are complete.
    pending: History,
    complete_since: UnixMillis,
    reports: VecDeque<RecordingReport>,
    last_number: u64,
    /// The watches with their deadlines, oldest first.
    watches: Vec<(PolicyWatch, Instant)>,
}

impl RecordingUploader {
    pub(crate) fn new(viewer: Viewer, clients: Arc<ApiClients>, clock: Clock) -> Arc<Self> {
        let state = Mutex::new(UploadState {
            pending: History::new(PENDING_ROWS_MAX),
            complete_since: clock(),
            reports: VecDeque::new(),
            last_number: 0,
            watches: Vec::new(),
        });
        Arc::new(Self { viewer, clients, clock, process: mesh_net::clock::now_ns(), state })
    }

    /// Uploads periodically until `shutdown`, and once more afterwards.
    pub(crate) async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let periodically = async {
            loop {
                sleep(UPLOAD_EVERY).await;
                if let Err(error) = self.sync(Vec::new()).await {
                    tracing::debug!(%error, "cannot upload recorded requests yet");
                }
            }
        };
        let _: Option<()> = shutdown.run_until_cancelled(periodically).await;
        if !matches!(timeout(LAST_UPLOAD_MAX, self.sync(Vec::new())).await, Ok(Ok(()))) {
            tracing::info!(
                "the latest recorded requests were not uploaded; `mesh plan` shows the gap"
            );
        }
    }

    /// Starts `watches` and uploads everything that has been recorded so far. Cancel safe.
    pub(crate) async fn sync(&self, watches: Vec<PolicyWatch>) -> Result<(), ClientError> {
        let mut state = self.state.lock().await;
        let (watches, now) = (state.update_watches(watches), (self.clock)());
        for table in self.viewer.take_request_kinds(&watches) {
            let mut is_complete = !table.has_overflowed();
            for row in table.into_rows(now) {
                is_complete &= state.pending.add(row);
            }
            if !is_complete {
                state.complete_since = now;
            }
        }
        self.send(&mut state.reports).await?;
        state.seal(self.process, now);
        self.send(&mut state.reports).await
    }

    async fn send(&self, reports: &mut VecDeque<RecordingReport>) -> Result<(), ClientError> {
        while let Some(report) = reports.front() {
            self.clients.current().report_requests(report).await?;
            reports.pop_front();
        }
        Ok(())
    }
}

impl UploadState {
    /// Adds `new`, removes the expired and the oldest excess watches, and returns the rest.
    fn update_watches(&mut self, new: Vec<PolicyWatch>) -> Arc<[PolicyWatch]> {
        let now = Instant::now();
        self.watches.retain(|(_, until)| *until > now);
        for watch in new {
            let is_rival = |(other, _): &(PolicyWatch, Instant)| other.target == watch.target;
            let rivals = self.watches.iter().filter(|one| is_rival(one)).count();
            if rivals >= WATCHES_EACH_MAX || self.watches.len() >= WATCHES_MAX {
                let oldest = self.watches.iter().position(is_rival).unwrap_or(0);
                self.watches.remove(oldest);
            }
            let until = now + Duration::from_secs(watch.seconds.min(PolicyWatch::SECONDS_MAX));
            self.watches.push((watch, until));
        }
        self.watches.iter().map(|(watch, _)| watch.clone()).collect()
    }

    /// Moves the pending rows into reports. There is always one, to report the period.
    fn seal(&mut self, process: u64, now: UnixMillis) {
        let pending = std::mem::replace(&mut self.pending, History::new(PENDING_ROWS_MAX));
        let from = std::mem::replace(&mut self.complete_since, now);
        let mut all = pending.rows_after(None).peekable();
        loop {
            let rows = all.by_ref().take(RecordingReport::ROWS_MAX).collect();
            let is_last = all.peek().is_none();
            self.last_number += 1;
            let (number, to) = (self.last_number, if is_last { now } else { from });
            self.reports.push_back(RecordingReport { process, number, from, to, rows });
            if is_last {
                return;
            }
        }
    }
}
