//! Sends the records on disk to the servers, oldest first.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use mesh_core::api::{UsagePositions, UsageUpload};
use mesh_core::usage::{ChainId, JournalFault};
use mesh_net::log_throttle::LogThrottle;
use tokio::task::spawn_blocking;

use super::HostUsage;
use super::chain::{ChainFile, Signer};
use crate::api_clients::ApiClients;

/// About how much of a file one request carries.
const UPLOAD_BYTES: u64 = 128 << 10;

pub(super) struct Uploader {
    usage: Arc<HostUsage>,
    signer: Arc<Signer>,
    clients: Arc<ApiClients>,
    /// The epoch in which the fields below are valid. A restore starts a new one.
    epoch: Option<u64>,
    positions: UsagePositions,
    /// How many bytes of each chain the servers have.
    offsets: BTreeMap<ChainId, u64>,
    reported_fault: Option<JournalFault>,
    is_failing: bool,
}

impl Uploader {
    pub(super) fn new(
        usage: Arc<HostUsage>, signer: Arc<Signer>, clients: Arc<ApiClients>,
    ) -> Self {
        let (epoch, positions, offsets, reported_fault, is_failing) = Default::default();
        Self { usage, signer, clients, epoch, positions, offsets, reported_fault, is_failing }
    }

    /// Sends what the servers lack, and returns whether that succeeded.
    pub(super) async fn upload(&mut self) -> bool {
        let result = self.try_upload().await;
        if let (Err(error), false) = (&result, self.is_failing) {
            tracing::warn!(%error, "cannot upload usage records yet; they stay on disk");
        }
        self.is_failing = result.is_err();
        result.is_ok()
    }

    async fn try_upload(&mut self) -> io::Result<()> {
        let epoch = self.usage.config_store.load().revision.epoch;
        if self.epoch != Some(epoch) {
            (self.epoch, self.positions, self.offsets) = Default::default();
        }
        // The files are listed after the positions were read, so a new chain never looks lost.
        let open = Vec::from_iter(self.positions.open.keys().copied());
        let chains = self.tidy().await;
        let is_lost = |chain: &ChainId| chains.as_ref().is_ok_and(|all| !all.contains_key(chain));
        let lost = Vec::from_iter(open.into_iter().filter(is_lost));
        let fault = self.usage.progress().fault.clone();
        if self.epoch.is_none() || !lost.is_empty() || fault != self.reported_fault {
            self.send(UsageUpload { lost, ..self.request() }).await?;
            self.epoch = Some(epoch);
        }
        let chains = chains?;
        self.offsets.retain(|chain, _| chains.contains_key(chain));
        for (chain, size) in chains {
            while self.send_next(chain, size).await? {}
        }
        Ok(())
    }

    /// Recovers the chains of dead processes and deletes old ones. Returns the sizes of the rest.
    async fn tidy(&self) -> io::Result<BTreeMap<ChainId, u64>> {
        let (directory, signer) = (self.usage.directory.clone(), Arc::clone(&self.signer));
        let (positions, now) = (self.positions.clone(), (self.usage.clock)());
        let tidy = move || {
            let expired = directory.expire(now, |chain| positions.of(chain) == u64::MAX);
            let recover = |chain| ChainFile::recover(&directory, &signer, chain, now);
            for error in directory
                .chains()?
                .into_keys()
                .map(recover)
                .chain([expired])
                .filter_map(Result::err)
            {
                static THROTTLE: LogThrottle = LogThrottle::per_minute(1);
                if let Some(suppressed) = THROTTLE.allow() {
                    tracing::warn!(%error, suppressed, "cannot recover or delete old usage records yet");
                }
            }
            directory.chains()
        };
        spawn_blocking(tidy).await?
    }

    /// Sends the next lines of `chain`, and returns whether there were any.
    async fn send_next(&mut self, chain: ChainId, size: u64) -> io::Result<bool> {
        let (offset, position) =
            (self.offsets.get(&chain).copied().unwrap_or(0), self.positions.of(chain));
        if offset >= size || position == u64::MAX {
            return Ok(false);
        }
        let directory = self.usage.directory.clone();
        let read = move || {
            let (lines, end) = directory.read_lines(chain, offset, UPLOAD_BYTES)?;
            io::Result::Ok((lines_after(position, lines), end))
        };
        let (lines, end) = spawn_blocking(read).await??;
        if !lines.is_empty() {
            self.send(UsageUpload { chain, lines, ..self.request() }).await?;
        }
        self.offsets.insert(chain, end);
        Ok(end > offset)
    }

    fn request(&self) -> UsageUpload {
        let (started_at, fault) = (self.usage.started_at, self.usage.progress().fault.clone());
        let epoch = self.usage.config_store.load().revision.epoch;
        let epoch = self.epoch.unwrap_or(epoch);
        UsageUpload { epoch, started_at, fault, lost: Vec::new(), chain: 0, lines: Vec::new() }
    }

    async fn send(&mut self, upload: UsageUpload) -> io::Result<()> {
        self.positions =
            self.clients.current().upload_usage(&upload).await.map_err(io::Error::other)?;
        self.reported_fault = upload.fault;
        Ok(())
    }
}

/// Drops the records up to `position`. Damaged lines after them become one empty line each time,
/// for which the servers declare a gap.
fn lines_after(position: u64, lines: Vec<String>) -> Vec<String> {
    let mut kept = Vec::<String>::new();
    for line in lines {
        match mesh_net::usage::parse(&line) {
            Some((record, _)) if record.number <= position => kept.retain(|line| !line.is_empty()),
            Some(_) => kept.push(line),
            None => kept.push(String::new()),
        }
    }
    kept.dedup();
    kept
}
