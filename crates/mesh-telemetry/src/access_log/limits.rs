//! The bounds of the access log.

use std::time::Duration;

/// Places that lines go to.
pub(super) const SINKS_MAX: usize = 8;
/// Bytes of such a place's name.
pub(super) const NAME_BYTES_MAX: usize = 32;
/// Bytes of one text in a line: a path, a reason.
pub(super) const TEXT_BYTES_MAX: usize = 1024;
/// Calls that wait for one place; further ones have no line there.
pub(super) const QUEUE_MAX: usize = 16_384;
/// The same in bytes of what they say.
pub(super) const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Of these bytes, what is kept at hand for further ones.
pub(super) const KEPT_BYTES_MAX: usize = 2 << 20;
/// Bytes of lines that are moved into the queue together.
pub(super) const FRESH_BYTES_MAX: usize = 4 << 10;
/// A file gets lines in pieces of about this size ...
pub(super) const PIECE_BYTES: usize = 8 << 10;
/// ... unless they are more than this, as of 4,000 calls a second ...
pub(super) const PIECES_BYTES_MAX: usize = 512 << 10;
/// ... or have taken longer than this.
pub(super) const PIECES_WITHIN: Duration = Duration::from_millis(25);
/// Bytes at the end of a file that are left in the kernel's cache.
pub(super) const CACHED_BYTES: u64 = 2 << 20;
/// Records that a collector gets at once.
pub(super) const RECORDS_MAX: usize = 256;
/// How long lines are let come together, unless they fill a quarter of the queue ...
pub(super) const GATHER: Duration = Duration::from_millis(25);
/// ... and for a file, which takes any number at once: to wake three threads for a batch costs as much as
/// 200 lines do.
pub(super) const GATHER_FILE: Duration = Duration::from_millis(500);
/// Lines a second to the journal, unless the settings say otherwise: it takes ten thousand in half a
/// minute of one unit, and then drops whatever comes, also what the agent says of itself.
pub(super) const JOURNAL_RATE: u32 = 300;
/// Lines a second that may be asked for.
pub(super) const RATE_MAX: u32 = 1_000_000;
/// For a socket to take something.
pub(super) const SEND_WITHIN: Duration = Duration::from_secs(5);
/// After a place took nothing ...
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// ... and after a pipe was full.
pub(super) const PAUSE_FULL: Duration = Duration::from_millis(20);
/// How often it is said that lines are dropped.
pub(super) const TELL_EVERY: Duration = Duration::from_secs(60);
/// What waits when the agent ends has this long.
pub(super) const FLUSH_WITHIN: Duration = Duration::from_secs(2);
