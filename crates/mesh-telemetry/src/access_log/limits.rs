//! Access log limits.

use std::time::Duration;

/// Maximum number of sinks.
pub(super) const SINKS_MAX: usize = 8;
/// Maximum length of a sink's name, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 32;
/// Maximum length of one string in a line, such as a path or a reason, in bytes.
pub(super) const TEXT_BYTES_MAX: usize = 1024;
/// Maximum number of records queued for one sink. Further records are dropped.
pub(super) const QUEUE_MAX: usize = 16_384;
/// Maximum number of bytes queued for one sink.
pub(super) const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum buffer capacity that is retained for reuse.
pub(super) const RETAINED_BYTES_MAX: usize = 2 << 20;
/// Bytes of formatted lines that are moved into the queue at once.
pub(super) const RECENT_BYTES_MAX: usize = 4 << 10;
/// Approximate size of the chunks in which lines are written to a file.
pub(super) const CHUNK_BYTES: usize = 8 << 10;
/// Batches larger than this (about 4,000 requests per second) are written without chunking.
pub(super) const CHUNKED_BYTES_MAX: usize = 512 << 10;
/// Once a chunked write has taken this long, the remainder is written at once.
pub(super) const CHUNKED_DURATION_MAX: Duration = Duration::from_millis(25);
/// Bytes at the end of a file that are left in the page cache.
pub(super) const CACHED_BYTES: u64 = 2 << 20;
/// Maximum number of records in one OTLP export request.
pub(super) const RECORDS_MAX: usize = 256;
/// How long lines are batched, unless they fill a quarter of the queue first.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(25);
/// The batching delay for files, which accept any number of lines at once. It is longer because
/// waking three threads for a batch costs as much as 200 lines.
pub(super) const FILE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// Default rate limit for the journal, in lines per second. journald accepts 10,000 messages per
/// unit in 30 seconds and then drops everything, including the agent's own log.
pub(super) const JOURNAL_RATE: u32 = 300;
/// Maximum configurable rate, in lines per second.
pub(super) const RATE_MAX: u32 = 1_000_000;
/// Timeout for a socket operation.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a sink that failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before retrying a full pipe.
pub(super) const FULL_PIPE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Minimum interval between warnings about dropped lines.
pub(super) const DROP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for flushing queued lines on shutdown.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
