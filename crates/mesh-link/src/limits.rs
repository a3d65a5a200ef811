//! Every bound of a link, in one place.

use std::time::Duration;

use crate::settings::Settings;

/// The bounds one side keeps and announces. The defaults suit agents of one datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes a stream may receive before its reader takes any.
    pub stream_window: u32,
    /// Bytes to which the window of a stream whose reader keeps up may grow.
    pub stream_window_max: u32,
    /// Bytes that may be under way to this side, all streams together.
    pub connection_window: u32,
    /// Bytes received and not yet read, all streams together, counting what may be under way.
    /// When they are spent the whole link stalls: the last resort that bounds memory.
    pub unread_max: u32,
    /// Payload bytes of a DATA frame. The default fills one TLS record with the frame's header.
    pub data_max: u32,
    /// Payload bytes of an OPEN, HEAD or TRAILERS frame.
    pub head_max: u32,
    /// Header fields of a head or of trailers.
    pub headers_max: u32,
    /// Streams open at once.
    pub streams_max: u32,
    /// Streams opened by the peer and not yet accepted here; more are refused.
    pub backlog_max: usize,
    /// Bytes a stream may hold here, given but not yet sent; less while very many are open, and up
    /// to `write_batch` of what the peer has given credit for.
    pub send_queue: usize,
    /// Bytes gathered for one write to the transport, give or take one frame.
    pub write_batch: usize,
    /// Frames without progress taken in `quiet_period`.
    pub quiet_max: u32,
    /// See `quiet_max`.
    pub quiet_period: Duration,
    /// A stream cancelled by the peer within this of its opening was rapid ...
    pub rapid_reset: Duration,
    /// ... and so many of those are taken in `quiet_period`: callers with short timeouts and an
    /// application that hangs cancel a lot, and nobody's other calls may end by that.
    pub resets_max: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stream_window: Settings::FLOOR.stream_window,
            stream_window_max: 2 << 20,
            connection_window: 4 << 20,
            // Room for 1,000 paused streams of one client, and more.
            unread_max: 64 << 20,
            data_max: Settings::FLOOR.data_max,
            head_max: Settings::FLOOR.head_max,
            // what the edge takes, and what agents add
            headers_max: Settings::CEILING.headers_max,
            // each connection of TCP is one, and a worker has two links to a host at most
            streams_max: 16_384,
            // whoever accepts may share its thread with who reads: a burst is no reason to refuse
            backlog_max: 16_384,
            send_queue: 64 << 10,
            write_batch: 256 << 10,
            quiet_max: 1000,
            quiet_period: Duration::from_secs(10),
            rapid_reset: Duration::from_millis(100),
            resets_max: 50_000,
        }
    }
}

impl Limits {
    /// What this side announces; values outside the format's range are taken to its edge.
    pub fn settings(&self) -> Settings {
        Settings {
            minor: Settings::MINOR,
            stream_window: self.stream_window,
            connection_window: self.connection_window,
            data_max: self.data_max,
            head_max: self.head_max,
            headers_max: self.headers_max,
            streams_max: self.streams_max,
        }
        .clamped()
    }
}

/// Bytes of a body that leaves with its head, at most: what fits into one record.
pub(crate) const WHOLE_MAX: usize = 16 << 10;
/// Informational heads (1xx) of one stream at minor version 0; one more is a violation.
pub(crate) const INFORMED_MAX: u8 = 8;

/// Informational heads of one stream that wait for their reader. Further ones are dropped.
pub(crate) const INFORMED_WAITING_MAX: usize = 64;

/// The same in bytes.
pub(crate) const INFORMED_WAITING_BYTES_MAX: usize = 64 << 10;

/// Unread bytes of a link from which windows no longer grow.
pub(crate) const UNREAD_PRESSING: u32 = 8 << 20;

/// Bytes of a block from minor version 1 on: the largest `max_header_size`, the spelling of its names,
/// and what agents add. Part of the format.
pub(crate) const BLOCK_MAX: usize = 640 << 10;

/// What a queued chunk costs besides its bytes, so that tiny chunks are bounded too.
pub(crate) const CHUNK_COST: usize = 64;

/// Bytes that all streams of a link may hold to be sent, in equal shares.
pub(crate) const QUEUED_MAX: usize = 256 << 20;

/// Bytes of the heads with which a peer's open streams began; more streams are refused.
pub(crate) const HEADS_MAX: usize = 64 << 20;

/// PINGs of this side without an answer.
pub(crate) const PINGS_MAX: usize = 4;

/// No window ever exceeds this.
pub(crate) const WINDOW_MAX: u32 = (1 << 31) - 1;

/// Entries of a SETTINGS frame.
pub(crate) const ENTRIES_MAX: usize = 32;

/// Frames without progress that progress may explain in advance.
pub(crate) const EARNED_MAX: u32 = 4096;

/// Bytes of one read of the socket below TLS.
pub(crate) const AHEAD_SIZE: usize = 64 << 10;

/// A read of as much is one of many.
pub(crate) const AHEAD_MUCH: usize = 16 << 10;

/// Bytes taken from a stream to be written together, give or take one frame.
pub(crate) const TAKEN_SIZE: usize = 64 << 10;

/// Bytes that the streams of a link share for batches that are larger than usual.
pub(crate) const BATCHES_MAX: usize = 4 << 20;

/// The window that every stream grows to, whether its reader keeps up or not.
pub(crate) const WINDOW_FOR_ALL: u32 = 128 << 10;

/// A stream that moved this much ...
pub(crate) const BULK_BYTES: u32 = 1 << 20;
/// ... in this time is bulk: what shares its transport waits behind it.
pub(crate) const BULK_SPAN: Duration = Duration::from_secs(1);

/// Streams for which the tables of a link keep their room while none is open, until it rests.
pub(crate) const BUSY_STREAMS_MAX: usize = 1024;

/// Bytes of heads and control frames that wait to be sent. A server with so many takes nothing more
/// from its client, which so must read answers to get more of them; a client opens no more streams.
pub(crate) const OWED_MAX: usize = 4 << 20;

/// Queued data of as many bytes is written where it lies; less is copied to what leaves with it.
pub(crate) const GIVEN_LEAST: usize = 4 << 10;

/// Parts written at once.
pub(crate) const SLICES_MAX: usize = 40;

/// A buffer for writing of as many bytes is kept while the link is busy: one that grew anew for each
/// write would wander through cold memory. Smaller ones are those of pings.
pub(crate) const KEPT_LEAST: usize = 128;

/// Bytes taken from the transport in one turn of the event loop, give or take one record.
pub(crate) const READ_PER_TURN: usize = 1 << 20;

/// Writes before others have a turn.
pub(crate) const WRITES_PER_TURN: usize = 16;

/// How long a driver sleeps without a nearer deadline.
pub(crate) const IDLE_LOOK: Duration = Duration::from_secs(3600);

/// A link that is over is not closed politely for longer; a retired one for so long after all that
/// its peer still sends.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes thrown away meanwhile: more than the connection's window lets be under way ...
pub(crate) const LINGER_BYTES_MAX: usize = 8 << 20;

/// ... where each read counts as so many at least, or a peer could go on for days.
pub(crate) const LINGER_READ_LEAST: usize = 4 << 10;

/// Bytes that are sealed for one write of the socket.
pub(crate) const BATCH_SIZE: usize = 272 << 10;

/// The same after one that had to wait. A slow transport is seen to move only when a batch has left.
pub(crate) const SLOW_BATCH_SIZE: usize = 64 << 10;

/// Room for them as records, and for one read.
pub(crate) const TLS_BUFFER_SIZE: usize = BATCH_SIZE + (1 << 10);

/// Bytes that one record of TLS protects (RFC 8446 §5.1).
pub(crate) const RECORD_PLAIN_MAX: usize = 1 << 14;

/// Records that one key seals: a third of what AES-GCM is good for (RFC 8446 §5.5).
pub(crate) const RECORDS_PER_KEY: u64 = 1 << 23;

/// Records in a row that bring no data.
pub(crate) const FRUITLESS_RECORDS_MAX: u32 = 32;

/// Bytes that the peer sends in a handshake ...
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// ... and of one read of them.
pub(crate) const HANDSHAKE_READ_SIZE: usize = 4 << 10;
