//! The fixed limits of a link.

use std::time::Duration;

/// Maximum size of a body that is sent together with its head, which is what fits in one TLS
/// record.
pub(crate) const INLINE_BODY_MAX: usize = 16 << 10;
/// Maximum number of interim (1xx) heads per stream at minor version 0. More are a protocol
/// violation.
pub(crate) const INTERIM_HEADS_MAX: u8 = 8;

/// Maximum number of unread interim heads per stream. Further ones are dropped.
pub(crate) const INTERIM_QUEUED_MAX: usize = 64;

/// The same limit in bytes.
pub(crate) const INTERIM_QUEUED_BYTES_MAX: usize = 64 << 10;

/// The most credit that a new stream gets before any of its data has arrived.
pub(crate) const EARLY_WINDOW_MAX: u32 = 2 << 20;

/// A new stream gets this divided by the number of open ones. If all of their readers stall, the
/// first 1,024 hold 165 MiB, and later ones only their initial window.
pub(crate) const EARLY_CREDIT_SHARED: u32 = 32 << 20;

/// Once a link has this many unread bytes, or an eighth of its limit if that is more, windows stop
/// growing.
pub(crate) const UNREAD_PRESSURE_BYTES: u32 = 8 << 20;

/// The windows of a link's streams together may exceed `unread_max` by this factor, because most
/// readers keep up.
pub(crate) const OVERCOMMIT: u32 = 4;

/// Maximum size of a block from minor version 1 on. It covers the largest `max_header_size`, the
/// spelling of the names, and what agents add. This is part of the wire format.
pub(crate) const BLOCK_MAX: usize = 640 << 10;

/// The overhead charged per queued chunk, so that tiny chunks are limited too.
pub(crate) const CHUNK_COST: usize = 64;

/// Maximum bytes queued for sending by all streams of a link, divided equally among them.
pub(crate) const QUEUED_MAX: usize = 256 << 20;

/// Maximum total size of the request heads of a peer's open streams. Further streams are refused.
pub(crate) const HEADS_MAX: usize = 64 << 20;

/// Maximum number of unacknowledged PINGs.
pub(crate) const PINGS_MAX: usize = 4;

/// The maximum flow-control window.
pub(crate) const WINDOW_MAX: u32 = (1 << 31) - 1;

/// Maximum number of entries in a SETTINGS frame.
pub(crate) const ENTRIES_MAX: usize = 32;

/// Maximum accumulated allowance for frames without progress.
pub(crate) const EARNED_MAX: u32 = 4096;

/// The size of one socket read below TLS.
pub(crate) const AHEAD_SIZE: usize = 64 << 10;

/// A read of at least this size suggests that more large reads will follow.
pub(crate) const LARGE_READ_MIN: usize = 16 << 10;

/// The bytes taken from a stream for one write, give or take one frame.
pub(crate) const TAKEN_SIZE: usize = 64 << 10;

/// The bytes that a link's streams share for batches that are larger than usual.
pub(crate) const BATCHES_MAX: usize = 4 << 20;

/// The window that every stream grows to, whether or not its reader keeps up.
pub(crate) const WINDOW_FOR_ALL: u32 = 128 << 10;

/// A stream that moves this many bytes within `BULK_SPAN` is a bulk stream, which delays others on
/// its transport.
pub(crate) const BULK_BYTES: u32 = 1 << 20;
/// The period over which a stream's bytes are counted to classify it as bulk.
pub(crate) const BULK_SPAN: Duration = Duration::from_secs(1);

/// Maximum table capacity that a link with no open streams retains until it becomes idle.
pub(crate) const BUSY_STREAMS_MAX: usize = 1024;

/// Maximum bytes of heads and control frames waiting to be sent. At this limit a server stops
/// reading, so its client must read responses to get more, and a client opens no more streams.
pub(crate) const PENDING_OUTPUT_MAX: usize = 4 << 20;

/// Queued data of at least this size is written without copying. Smaller data is coalesced.
pub(crate) const ZERO_COPY_MIN: usize = 4 << 10;

/// Maximum number of slices in one write.
pub(crate) const SLICES_MAX: usize = 40;

/// A write buffer of at least this size is retained while the link is busy, because regrowing it
/// for each write would touch cold memory. Smaller ones have only held PINGs.
pub(crate) const RETAINED_BUFFER_MIN: usize = 128;

/// The bytes read from the transport in one poll, give or take one record.
pub(crate) const READ_PER_TURN: usize = 1 << 20;

/// Maximum number of writes before yielding to other tasks.
pub(crate) const WRITES_PER_TURN: usize = 16;

/// How long a driver sleeps if it has no earlier deadline.
pub(crate) const IDLE_WAKE_INTERVAL: Duration = Duration::from_secs(3600);

/// The timeout for closing a link gracefully. For a drained link, it is measured from the peer's
/// last input.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum bytes discarded while closing, or twice the connection window if that is more.
pub(crate) const LINGER_BYTES_MAX: usize = 8 << 20;

/// Each read while closing counts as at least this many bytes, or a slow peer could continue for
/// days.
pub(crate) const LINGER_READ_COST_MIN: usize = 4 << 10;

/// The plaintext bytes encrypted for one socket write.
pub(crate) const BATCH_SIZE: usize = 272 << 10;

/// The batch size after a write that had to wait. It is smaller because progress on a slow
/// transport is only visible once a batch is sent.
pub(crate) const SLOW_BATCH_SIZE: usize = 64 << 10;

/// The buffer size for a batch of records, and for one read.
pub(crate) const TLS_BUFFER_SIZE: usize = BATCH_SIZE + (1 << 10);

/// Maximum plaintext in one TLS record (RFC 8446 §5.1).
pub(crate) const RECORD_PLAIN_MAX: usize = 1 << 14;

/// The number of records encrypted with one key, a third of the AES-GCM limit (RFC 8446 §5.5).
pub(crate) const RECORDS_PER_KEY: u64 = 1 << 23;

/// Maximum number of consecutive records without application data.
pub(crate) const EMPTY_RECORDS_MAX: u32 = 32;

/// Maximum bytes that the peer may send in a handshake.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// Maximum size of a certificate proof. It holds every chain that fits into a handshake. This is
/// part of the wire format.
pub(crate) const CERTIFICATE_PROOF_MAX: usize = HANDSHAKE_BYTES_MAX;

/// The read size during a handshake.
pub(crate) const HANDSHAKE_READ_SIZE: usize = 4 << 10;

/// A peer that has sent anything within this time need not prove that it is alive. The PINGs that
/// ask for that proof thus stay below half of what a peer tolerates.
pub(crate) const RECENT_INPUT: Duration = Duration::from_millis(25);
