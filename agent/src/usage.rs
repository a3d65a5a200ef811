//! Moves the proxy's usage counts to disk and from there to the servers, and keeps quotas current.
//!
//! Each process writes chains of its own, so the two processes of a hot restart share no file that
//! either appends to. Both upload every chain, which is harmless. Nothing runs on a host that has
//! never had a meter or a quota.

mod chain;
mod directory;
mod upload;
mod writer;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use chain::Signer;
use directory::UsageDirectory;
use mesh_core::policy::Metering;
use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{ChainId, JournalFault, QuotaReport, StoredChain};
use mesh_proxy::state::config_store::ConfigStore;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use upload::Uploader;
use writer::UsageWriter;

use crate::Clock;
use crate::api_clients::ApiClients;
use crate::identity::IdentityStore;

/// How often counts are written to the journal, in milliseconds. The ticks are aligned with the
/// wall clock, so that one of them falls on midnight.
const TICK_MS: u64 = 500;
/// How often the directory is checked for the records of other processes.
const SCAN_EVERY: Duration = Duration::from_secs(5);
const UPLOAD_RETRY: Duration = Duration::from_secs(1);
/// How long a stopping agent tries to upload its last record. The next start does it otherwise.
const LAST_UPLOAD_WITHIN: Duration = Duration::from_secs(3);
/// How long no chain is left open after a request to leave the mesh, which may fail.
const LEAVE_WITHIN: Duration = Duration::from_secs(15);

/// The metering of one agent process.
pub(crate) struct HostUsage {
    directory: UsageDirectory,
    config_store: Arc<ConfigStore>,
    clock: Clock,
    started_at: UnixMillis,
    progress: Mutex<WriterProgress>,
    /// Wakes the uploader.
    changed: Notify,
    /// Whether the servers may lack usage of this process.
    has_unsent: watch::Sender<bool>,
}

#[derive(Default)]
struct WriterProgress {
    /// `None` while the host has no quota.
    report: Option<QuotaReport>,
    fault: Option<JournalFault>,
    has_open_chain: bool,
    leave_requested_at: Option<Instant>,
}

impl HostUsage {
    /// Restores the quota balances of the previous process. Call it before the proxy starts.
    pub(crate) fn open(data_dir: &Path, config_store: Arc<ConfigStore>, clock: Clock) -> Arc<Self> {
        let directory = UsageDirectory(data_dir.join("usage"));
        if let Some(balances) = directory.load_balances() {
            config_store.meters().allowances().update(&balances);
        }
        let (progress, changed, has_unsent) = Default::default();
        Arc::new(Self {
            directory,
            config_store,
            started_at: clock(),
            clock,
            progress,
            changed,
            has_unsent,
        })
    }

    /// Runs until `stop`, which must come after the proxy's last request.
    pub(crate) async fn run(
        self: Arc<Self>, store: IdentityStore, clients: Arc<ApiClients>, stop: CancellationToken,
    ) {
        let (mut config_changes, has_records) =
            (self.config_store.changed(), self.directory.0.exists());
        while !has_records && self.metered().is_empty() {
            let Some(Ok(())) = stop.run_until_cancelled(config_changes.changed()).await else {
                return;
            };
        }
        let node = self.config_store.load().host.node.clone();
        let key = match store.node_key() {
            Ok(Some(key)) => key,
            result => {
                // Signing then fails, which is reported like any other fault of the journal.
                tracing::error!(
                    fix = "make the file readable there, and run `systemctl reload mesh-agent`",
                    error = result.err().map(tracing::field::display),
                    "cannot read the node's key to sign usage records"
                );
                Vec::new()
            }
        };
        let signer = Arc::new(Signer { node, key });
        let mut uploader = Uploader::new(Arc::clone(&self), Arc::clone(&signer), clients);
        let uploading = async {
            loop {
                let was_open = self.progress().has_open_chain;
                let is_uploaded = uploader.upload().await;
                self.has_unsent
                    .send_replace(was_open || !is_uploaded || self.progress().has_open_chain);
                let pause = if is_uploaded { SCAN_EVERY } else { UPLOAD_RETRY };
                let _timed_out = timeout(pause, self.changed.notified()).await;
            }
        };
        tokio::select! {
            () = self.write(UsageWriter::new(self.directory.clone(), signer, (self.clock)()), &stop) => {}
            () = uploading => {}
        }
        let _timed_out = timeout(LAST_UPLOAD_WITHIN, uploader.upload()).await;
    }

    /// Ends the chain and uploads it, because a node that has left the mesh no longer can.
    pub(crate) async fn prepare_to_leave(&self) {
        self.progress().leave_requested_at = Some(Instant::now());
        let mut has_unsent = self.has_unsent.subscribe();
        // The servers declare a gap if this times out.
        drop(timeout(LAST_UPLOAD_WITHIN, has_unsent.wait_for(|unsent| !unsent)).await);
    }

    /// Returns a chain's file for `mesh usage verify`.
    pub(crate) async fn read_chain(&self, chain: ChainId) -> std::io::Result<StoredChain> {
        let directory = self.directory.clone();
        spawn_blocking(move || directory.read_chain(chain)).await?
    }

    /// Adds the quota section to a report to the leader.
    pub(crate) fn fill_report(&self, report: &mut LeaderReport1) {
        report.quotas.clone_from(&self.progress().report);
        if let Some(quotas) = &mut report.quotas {
            quotas.wanted = self.config_store.meters().allowances().wanted();
        }
    }

    pub(crate) fn apply_reply(&self, reply: &LeaderReply1) {
        if let Some(balances) = &reply.quotas {
            self.config_store.meters().allowances().update(balances);
        }
    }

    async fn write(self: &Arc<Self>, mut writer: UsageWriter, stop: &CancellationToken) {
        let (started, mut previous) = (Instant::now(), (self.clock)());
        loop {
            let (this, now, is_stopping) = (Arc::clone(self), (self.clock)(), stop.is_cancelled());
            let uptime = started.elapsed();
            let tick = spawn_blocking(move || {
                this.tick(&mut writer, previous..now, uptime, is_stopping);
                writer
            });
            (writer, previous) = match tick.await {
                Ok(writer) if !is_stopping => (writer, now),
                // A panic is already logged.
                Ok(_) | Err(_) => return,
            };
            let pause = Duration::from_millis(TICK_MS - (self.clock)().0 % TICK_MS);
            stop.run_until_cancelled(sleep(pause)).await;
        }
    }

    fn tick(
        &self, writer: &mut UsageWriter, time: std::ops::Range<UnixMillis>, uptime: Duration,
        is_stopping: bool,
    ) {
        let (meters, metered) = (self.config_store.meters(), self.metered());
        let has_quotas = metered.iter().any(|metering| !metering.quotas.is_empty());
        let is_leaving =
            self.progress().leave_requested_at.is_some_and(|at| at.elapsed() < LEAVE_WITHIN);
        if is_stopping || is_leaving {
            meters.count_open_attempts();
        }
        let usage = meters.take(time.start);
        let is_last = is_stopping || is_leaving || metered.is_empty() && usage.is_empty();
        let has_news = writer.write(usage, time.end, uptime, is_last);
        let report = has_quotas.then(|| writer.quota_report());
        let mut progress = self.progress();
        *progress = WriterProgress {
            report,
            fault: writer.fault.clone(),
            has_open_chain: !is_last,
            ..*progress
        };
        drop(progress);
        if has_news {
            self.changed.notify_one();
        }
        if !has_quotas {
            meters.allowances().expect_no_reply();
        } else if has_news {
            let balances = meters.allowances().balances();
            self.directory.save_balances(&balances);
        }
    }

    /// Returns the meters and quotas of the hosted services and of the external ones.
    fn metered(&self) -> Vec<Arc<Metering>> {
        let config = self.config_store.current();
        let all = config.services().filter_map(|(_, settings)| settings.metering.clone());
        all.filter(|metering| {
            metering.service().is_some_and(|of| config.snapshot.rules(of).is_some())
        })
        .collect()
    }

    fn progress(&self) -> MutexGuard<'_, WriterProgress> {
        self.progress.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests;
