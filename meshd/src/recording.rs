//! The recorded request kinds of the last 35 days, of which every server keeps a copy.
//!
//! The server that receives an agent's report forwards it to the others. A server merges their
//! copies into its own when it starts, when it notices that it missed a report, and every hour.
//! The record is not in the Raft log. A period is stored together with its rows, so a loss
//! appears as a gap and never as a time without requests.

mod table;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_core::feature::Feature;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::recording::{RecordedRow, RecordingReport};
use mesh_net::tasks::Stop;
use mesh_net::{clock, files};
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use table::RecordPage;
pub(crate) use table::RecordTable;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::rpc_codec::{decode_rpc, write};

const REPORT_CALL: &str = "recording-report";
const PAGE_CALL: &str = "recording-page";
const FORWARD_MAX: Duration = Duration::from_secs(2);
const PAGE_MAX: Duration = Duration::from_secs(10);
const SAVE_EVERY: Duration = Duration::from_secs(300);
const MERGE_EVERY: Duration = Duration::from_secs(3_600);
/// The pause after a merge, which limits how often missed reports can cause one.
const MERGE_PAUSE: Duration = Duration::from_secs(60);
const JOIN_PAUSE: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 1 << 30;

/// This server's copy. State kind: *ephemeral*, although it is persisted.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    table: Mutex<RecordTable>,
    has_missed_reports: AtomicBool,
    is_unsaved: AtomicBool,
}

impl Recording {
    /// Returns the current record.
    pub(crate) fn snapshot(&self) -> RecordTable {
        self.lock().clone()
    }

    /// Counts the report of the agent on `from`, here and on every server that responds.
    pub(crate) async fn ingest(&self, node: &Node, from: NodeName, mut report: RecordingReport) {
        table::sanitize(&node.state(), &from, &mut report, clock::now());
        let body = write(&(&from, &report));
        self.add(from, report);
        let (Ok(body), peers) = (body, other_servers(node)) else { return };
        // A server that misses the report notices that from the number of the next one.
        join_all(peers.iter().map(|peer| node.call(peer, REPORT_CALL, body.clone(), FORWARD_MAX)))
            .await;
    }

    /// Handles an RPC from another server, if it belongs to this module.
    pub(crate) fn serve(&self, name: &str, body: &[u8]) -> Option<Result<Bytes, String>> {
        match name {
            REPORT_CALL => Some(decode_rpc(body).map(|(from, report)| {
                self.add(from, report);
                Bytes::new()
            })),
            PAGE_CALL => {
                Some(decode_rpc(body).and_then(|cursor| write(&self.lock().page(&cursor))))
            }
            _ => None,
        }
    }

    fn add(&self, from: NodeName, report: RecordingReport) {
        let is_in_sequence = self.lock().add(from, report);
        self.has_missed_reports.fetch_or(!is_in_sequence, Ordering::Relaxed);
        self.is_unsaved.store(true, Ordering::Relaxed);
    }

    async fn keep_merged(&self, node: &Node) {
        while node.leader().is_none() || !node.state().supports(Feature::Recording) {
            sleep(JOIN_PAUSE).await;
        }
        let (mut due, mut peers) = (Instant::now(), Vec::new());
        loop {
            if self.has_missed_reports.swap(false, Ordering::Relaxed) || Instant::now() >= due {
                (due, peers) = (Instant::now() + MERGE_EVERY, other_servers(node));
            }
            for peer in std::mem::take(&mut peers) {
                if let Err(error) = self.merge_from(node, &peer).await {
                    tracing::debug!(%peer, error, "cannot copy recorded requests from a server");
                    peers.push(peer);
                }
            }
            sleep(MERGE_PAUSE).await;
        }
    }

    async fn merge_from(&self, node: &Node, peer: &ServerName) -> Result<(), String> {
        let (mut cursor, mut periods) = (Some(table::PageCursor::Periods(None)), Vec::new());
        while let Some(current) = cursor {
            let page = node.call(peer, PAGE_CALL, write(&current)?, PAGE_MAX).await;
            let page: RecordPage = decode_rpc(&page.map_err(|error| error.to_string())?)?;
            cursor = page.next.clone();
            self.merge_rows(page.rows)?;
            periods.extend(page.periods);
        }
        self.lock().merge_periods(periods);
        self.is_unsaved.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn merge_rows(&self, rows: Vec<RecordedRow>) -> Result<(), String> {
        let mut table = self.lock();
        let fits = rows.into_iter().all(|row| table.history.merge(row));
        if fits { Ok(()) } else { Err("the record is full".to_owned()) }
    }

    /// Merges the file at `path` into the record. Blocks the thread.
    fn load(&self, path: &Path) -> Result<(), String> {
        let bytes = match files::read_checked(path, FILE_BYTES_MAX) {
            Err(error) if error.is_not_found() => return Ok(()),
            read => read.map_err(|error| error.to_string())?,
        };
        let (mut rest, mut periods) = (bytes.as_slice(), Vec::new());
        while let Some((length, tail)) = rest.split_first_chunk() {
            let split = tail.split_at_checked(u32::from_be_bytes(*length) as usize);
            let (page, tail) = split.ok_or("the file is truncated")?;
            let page: RecordPage = decode_rpc(page)?;
            self.merge_rows(page.rows)?;
            periods.extend(page.periods);
            rest = tail;
        }
        self.lock().merge_periods(periods);
        Ok(())
    }

    /// Writes the record to `path`, as pages with their lengths. Blocks the thread.
    fn save(&self, path: &Path) -> Result<(), String> {
        if !self.is_unsaved.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        self.lock().expire(clock::now());
        let (table, mut bytes) = (self.snapshot(), Vec::new());
        let mut cursor = Some(table::PageCursor::Periods(None));
        while let Some(page) = cursor.map(|cursor| table.page(&cursor)) {
            let packed = write(&page)?;
            bytes.extend((packed.len() as u32).to_be_bytes());
            bytes.extend_from_slice(&packed);
            cursor = page.next;
        }
        files::write_checked(path, &bytes).map_err(|error| error.to_string())
    }

    fn lock(&self) -> MutexGuard<'_, RecordTable> {
        self.table.lock().unpoisoned()
    }
}

/// Keeps the record in the file at `path` and in step with the other servers, until `stop`.
pub(crate) async fn run(
    recording: Arc<Recording>, node: Node, path: PathBuf, mut stop: Stop,
) -> Result<(), Infallible> {
    let on_disk = |action: &'static str, work: fn(&Recording, &Path) -> Result<(), String>| {
        let (recording, path) = (Arc::clone(&recording), path.clone());
        spawn_blocking(move || {
            if let Err(error) = work(&recording, &path) {
                tracing::warn!(error, path = %path.display(), "cannot {action} the recorded requests");
            }
        })
    };
    // A panic in one of these tasks has already been logged.
    let _ = on_disk("load", Recording::load).await;
    let keep_saved = async {
        loop {
            let is_stopping = tokio::time::timeout(SAVE_EVERY, stop.requested()).await.is_ok();
            let _ = on_disk("save", Recording::save).await;
            if is_stopping {
                return;
            }
        }
    };
    tokio::select! {
        () = keep_saved => {}
        () = recording.keep_merged(&node) => {}
    }
    Ok(())
}

fn other_servers(node: &Node) -> Vec<ServerName> {
    node.state().servers.keys().filter(|name| **name != *node.name()).cloned().collect()
}
