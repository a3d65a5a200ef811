//! Bounds of the cluster: its log, its checkpoints and its port.

use std::time::Duration;

use mesh_core::limits::RESTORE_BYTES_MAX;

pub(crate) const CHECKPOINTS_KEPT: usize = 2;
/// Hashes of the state kept, one per batch: as far as a server may be behind and be compared.
pub(crate) const HASHES_KEPT: usize = 4096;
/// Commits of which the time is kept.
pub(crate) const COMMITS_KEPT: usize = 4096;
/// A follower is busy after so many messages in a row ...
pub(crate) const BUSY_MESSAGES: u32 = 32;
/// ... for each of which it waited less than this.
pub(crate) const BUSY_GAP: Duration = Duration::from_millis(5);
/// It then hears of commits so far apart ...
pub(crate) const COMMITS_APART: Duration = Duration::from_millis(5);
/// ... or so much later, if there are no entries for the news to go with.
pub(crate) const COMMIT_WAIT: Duration = Duration::from_millis(2);
/// How often the log's bytes are looked at.
pub(crate) const COMPACT_EVERY: Duration = Duration::from_secs(1);
pub(crate) const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// At least this long from one snapshot to the next for the same member.
pub(crate) const SNAPSHOTS_APART: Duration = Duration::from_secs(2);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Entries for one replication message stop at this many bytes; one entry always goes.
pub(crate) const REPLICATE_BYTES: usize = 1 << 20;
/// The last entries that are kept as they were before they were encoded, and their bytes in the log.
pub(crate) const RECENT_MAX: usize = 1_024;
pub(crate) const RECENT_BYTES_MAX: usize = 2 << 20;
/// Bytes of one piece of memory in which the log's small entries lie.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// The niceness at which a checkpoint is written: a tenth of a core that Raft would take whole.
pub(crate) const CHECKPOINT_NICE: i32 = 10;
/// A newcomer has this long to catch up.
pub(crate) const MEMBERS_CHANGE_MAX: Duration = Duration::from_secs(90);
pub(crate) const MEMBERS_WRITE_MAX: Duration = Duration::from_secs(10);
pub(crate) const PROPOSE_MAX: Duration = Duration::from_secs(10);
pub(crate) const TRANSFER_MAX: Duration = Duration::from_secs(20);
pub(crate) const MEMBERS_MAX: Duration = Duration::from_secs(100);
pub(crate) const STOP_MAX: Duration = Duration::from_secs(5);
/// Changes of membership that may wait.
pub(crate) const CHANGES_MAX: usize = 16;
pub(crate) const PEERS_CONNECT_MAX: Duration = Duration::from_secs(3);
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);
pub(crate) const KEEP_ALIVE_MAX: Duration = Duration::from_secs(2);
/// A lane ends once the other host has acknowledged nothing for so long.
pub(crate) const LANE_SILENT_MS_MAX: u32 = 4_000;
/// How long after a lane could not be made it is tried again.
pub(crate) const LANE_AGAIN: Duration = Duration::from_secs(60);
pub(crate) const CALLER_BYTES_MAX: usize = 1 << 10;
/// Bytes under way before the receiver says it took them.
pub(crate) const WINDOW: u32 = 4 << 20;
/// Bytes kept of a peer's refusal.
pub(crate) const PEERS_TEXT_MAX: usize = 1024;
/// A cluster has five members at most; the rest is room for reconnects.
pub(crate) const SERVER_CONNECTIONS_MAX: usize = 64;
pub(crate) const SERVER_STREAMS_MAX: u32 = 256;
pub(crate) const HEADER_BYTES_MAX: u32 = 8 << 10;
pub(crate) const SERVER_HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Handshakes under way, of anybody ...
pub(crate) const SERVER_HANDSHAKES_MAX: usize = 256;
/// ... and of one address: a member makes one or two.
pub(crate) const SERVER_HANDSHAKES_EACH_MAX: usize = 8;
pub(crate) const SERVER_ACCEPT_PAUSE: Duration = Duration::from_millis(100);
pub(crate) const SERVICE_BODY_MAX: Duration = Duration::from_secs(60);
/// Bytes of a command in the log. The log takes no record over 16 MiB.
pub(crate) const COMMAND_BYTES_MAX: usize = 15 << 20;
/// Bytes of one append: one command of the largest size, or many that stop at 1 MiB.
pub(crate) const APPEND_BYTES_MAX: usize = 18 << 20;
/// Bytes of a snapshot with its meta.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = RESTORE_BYTES_MAX + META_BYTES_MAX;
/// Bytes of a vote, a transfer, and of every answer but a call's.
pub(crate) const META_BYTES_MAX: usize = 1 << 20;
/// Bytes of a generic call, and of its answer.
pub(crate) const CALL_BYTES_MAX: usize = 4 << 20;
/// The longest time a server works on somebody's forwarded request.
pub(crate) const FORWARD_MAX: Duration = Duration::from_secs(120);
/// Most bytes of one record's type and body. Raft entries stay far below.
pub(crate) const RECORD_MAX: usize = 16 << 20;
