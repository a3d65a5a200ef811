//! Writes one chain: a file of signed records, and a journal of what the next record will hold.
//!
//! The writer locks the file of records, so a journal beside an unlocked file belongs to a process
//! that died. Journal entries carry the number of their record, so none is sealed twice. A record
//! never changes once it is signed: a failed write is repeated with the same bytes.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};

use mesh_core::name::NodeName;
use mesh_core::time::UnixMillis;
use mesh_core::usage::{ChainId, UsageRecord, UsageTable};
use serde::{Deserialize, Serialize};

use super::directory::{BYTES_MAX, UsageDirectory};

/// More usage than this is divided among several records.
pub(super) const RECORD_BYTES: usize = 128 << 10;

/// The node that signs records.
pub(super) struct Signer {
    pub(super) node: NodeName,
    /// Its private key in PKCS#8.
    pub(super) key: Vec<u8>,
}

pub(super) struct ChainFile {
    directory: UsageDirectory,
    records: File,
    journal: File,
    /// The size of the records on disk.
    pub(super) bytes: u64,
    /// Signed records that are not on disk yet.
    unwritten: String,
    /// The next record, without its usage. It `is_last` once the chain has ended.
    pub(super) next: UsageRecord,
}

#[derive(Serialize, Deserialize)]
struct JournalEntry {
    number: u64,
    to: UnixMillis,
    usage: UsageTable,
}

impl ChainFile {
    /// Starts a chain after all existing ones.
    pub(super) fn create(
        directory: &UsageDirectory, signer: &Signer, now: UnixMillis,
    ) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(&directory.0)?;
        let chains = directory.chains()?;
        let chain =
            chains.keys().next_back().map_or(0, |newest| newest.saturating_add(1)).max(now.0);
        let records = private().create_new(true).open(directory.records(chain))?;
        let opened = records.lock().and_then(|()| Self::new(directory, signer, chain, records));
        let mut file = opened.inspect_err(|_| drop(fs::remove_file(directory.records(chain))))?;
        File::open(&directory.0)?.sync_all()?;
        file.next.from = now;
        file.next.follows = chains.iter().rfind(|(_, size)| **size > 0).map(|(chain, _)| *chain);
        Ok(file)
    }

    /// Ends `chain` with the usage in its journal and with a gap, if its writer has died.
    pub(super) fn recover(
        directory: &UsageDirectory, signer: &Signer, chain: ChainId, now: UnixMillis,
    ) -> io::Result<()> {
        if !directory.journal(chain).exists() {
            return Ok(());
        }
        let records = private().open(directory.records(chain))?;
        match records.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(()),
            result => result?,
        }
        let mut file = Self::new(directory, signer, chain, records)?;
        let lines;
        (lines, file.bytes) = directory.read_lines(chain, 0, BYTES_MAX)?;
        file.records.set_len(file.bytes)?;
        let mut to = file.next.from;
        let records = lines.iter().filter_map(|line| mesh_net::usage::parse(line));
        if let Some((last, hash)) = records.max_by_key(|(record, _)| record.number) {
            // Unless the journal goes on, the writer may have died among the parts of one seal.
            to = last.from;
            let (number, previous) = (last.number.saturating_add(1), Some(hash));
            file.next =
                UsageRecord { number, previous, from: last.to, is_last: last.is_last, ..file.next };
        }
        // A damaged record keeps its number, because the servers may have added it.
        file.next.number = file.next.number.max(lines.len() as u64 + 1);
        let mut usage = UsageTable::default();
        for line in
            BufReader::new(File::open(directory.journal(chain))?.take(BYTES_MAX)).split(b'\n')
        {
            let entry = serde_json::from_slice::<JournalEntry>(&line?).ok();
            let Some(entry) = entry.filter(|entry| entry.number >= file.next.number) else { break };
            usage.merge(&entry.usage);
            (file.next.number, to) = (entry.number, entry.to);
        }
        if !file.next.is_last {
            tracing::warn!(chain, "an agent did not stop cleanly; its usage after {to} is lost");
            file.next.recovered_at = Some(now);
            file.seal(signer, &usage, to, true)?;
        }
        file.flush()
    }

    /// Appends the `usage` up to `to` to the journal.
    pub(super) fn append(&mut self, usage: UsageTable, to: UnixMillis) -> io::Result<()> {
        let mut line = serde_json::to_vec(&JournalEntry { number: self.next.number, to, usage })?;
        line.push(b'\n');
        self.journal.write_all(&line)
    }

    pub(super) fn sync_journal(&self) -> io::Result<()> {
        self.journal.sync_data()
    }

    /// Signs `usage`, which must include all of the journal, for the next `flush`.
    pub(super) fn seal(
        &mut self, signer: &Signer, usage: &UsageTable, to: UnixMillis, is_last: bool,
    ) -> io::Result<()> {
        let (mut next, mut lines) = (self.next.clone(), String::new());
        let mut parts = usage.split(RECORD_BYTES).into_iter().peekable();
        while let Some(usage) = parts.next() {
            let is_last = is_last && parts.peek().is_none();
            let record = UsageRecord { to, is_last, usage, ..next.clone() };
            let (line, hash) = mesh_net::usage::sign(&record, &signer.key)?;
            lines.push_str(&line);
            next = UsageRecord {
                number: next.number.saturating_add(1),
                previous: Some(hash),
                follows: None,
                ..next
            };
        }
        self.next = UsageRecord { from: to, is_last, ..next };
        self.unwritten.push_str(&lines);
        Ok(())
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Makes the signed records durable, and then empties or removes the journal.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.has_unwritten() {
            self.records.write_all_at(self.unwritten.as_bytes(), self.bytes)?;
            self.records.sync_data()?;
            self.bytes += std::mem::take(&mut self.unwritten).len() as u64;
        }
        if self.next.is_last {
            // If this fails, recovery finds the last record and removes the journal.
            drop(fs::remove_file(self.directory.journal(self.next.chain)));
            return Ok(());
        }
        self.journal.set_len(0)?;
        self.append(UsageTable::default(), self.next.from)
    }

    fn new(
        directory: &UsageDirectory, signer: &Signer, chain: ChainId, records: File,
    ) -> io::Result<Self> {
        let next = UsageRecord {
            node: signer.node.clone(),
            chain,
            number: 1,
            previous: None,
            follows: None,
            from: UnixMillis(chain),
            to: UnixMillis(chain),
            is_last: false,
            recovered_at: None,
            usage: UsageTable::default(),
        };
        let journal = private().create(true).append(true).open(directory.journal(chain))?;
        Ok(Self {
            directory: directory.clone(),
            records,
            journal,
            bytes: 0,
            unwritten: String::new(),
            next,
        })
    }

    /// Returns whether someone has deleted or replaced the file of records.
    pub(super) fn is_unlinked(&self) -> bool {
        self.records.metadata().is_ok_and(|of| of.nlink() == 0)
    }
}

fn private() -> OpenOptions {
    let mut options = File::options();
    options.write(true).mode(0o600);
    options
}
