//! What a server has on disk when it starts.

use std::path::PathBuf;
use std::sync::Arc;

use crate::raft::checkpoint;
use crate::raft::identity::{IdentityError, LOG, ServerIdentity};
use crate::raft::machine::{LevelUnknown, Machine};
use crate::raft::options::Options;
use crate::raft::parts::{OpenError, Start};
use crate::raft::wal::{Vfs, Wal, WalState};

/// Opens log and state. The identity is checked before the log is opened, which would make a new
/// one, and kept after, so that a crash in between leaves an empty log without a name: a fresh
/// start.
pub(super) fn open_disk(
    start: Start, dir: PathBuf, identity: &ServerIdentity, options: &Options, disk: Arc<dyn Vfs>,
) -> Result<(Wal, Machine), OpenError> {
    let io = |op, path: &std::path::Path| {
        let path = path.to_owned();
        move |source| OpenError::from(IdentityError::Io { op, path, source })
    };
    std::fs::create_dir_all(&dir).map_err(io("create", &dir))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        let synced = std::fs::File::open(parent).and_then(|parent| parent.sync_all());
        synced.map_err(io("sync", parent))?;
    }
    if start == Start::Resume && ServerIdentity::read(&dir)?.is_none() {
        return Err(OpenError::Empty(dir));
    }
    identity.check(&dir, &*disk)?;
    checkpoint::sweep(&dir, &*disk)?;
    let wal = Wal::open_on(disk, &dir.join(LOG), options.wal.clone())?;
    let WalState { vote, purged, last, .. } = wal.state()?;
    identity.keep(&dir, vote.is_none() && purged.is_none() && last.is_none())?;
    let purged = purged.map(|mark| mark.index);
    let machine = Machine::open(dir.join(checkpoint::DIR), purged, options.level)?;
    let found = machine.published().load().feature_level;
    LevelUnknown::check(options.level, found, &"the newest checkpoint")?;
    Ok((wal, machine))
}
