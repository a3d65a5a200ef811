//! The limits, timeouts and intervals of this crate, grouped by module.
//!
//! Limits of the wire protocol and the replicated state are in `mesh_core::limits`.

pub(crate) mod notify {
    use std::time::Duration;

    /// Send timeout for notifications that are sent only once.
    pub(crate) const ONE_SHOT_TIMEOUT: Duration = Duration::from_secs(1);
    /// Send timeout for notifications that are repeated soon anyway.
    pub(crate) const REPEATED_TIMEOUT: Duration = Duration::ZERO;
}

pub(crate) mod listeners {
    use std::time::Duration;

    /// The listen backlog, which queues connections while the process is busy or not yet running.
    /// The kernel caps it at `net.core.somaxconn`.
    pub(crate) const BACKLOG: i32 = 4096;
    /// Maximum length of a name in systemd's file descriptor store.
    pub(crate) const NAME_BYTES_MAX: usize = 255;
    /// How long to wait for systemd to close a socket that was removed from its store.
    pub(crate) const FREE_WITHIN: Duration = Duration::from_secs(2);
    pub(crate) const FREE_POLL: Duration = Duration::from_millis(20);
}

pub(crate) mod journal {
    use std::time::Duration;

    /// How long the logging thread waits for a busy journal.
    pub(crate) const SEND_WITHIN: Duration = Duration::from_millis(100);
    /// Approximate maximum size of a line. The journal accepts 768 KiB, and a datagram about 200
    /// KiB.
    pub(crate) const LINE_BYTES_MAX: usize = 32 << 10;
}

pub(crate) mod pack {
    /// Maximum nesting depth when decoding, so that a peer cannot overflow the stack.
    pub const DEPTH_MAX: usize = 64;
}

pub(crate) mod token {
    /// Maximum size of a token's text or file, in bytes.
    pub const TOKEN_BYTES_MAX: u64 = 4096;
}

pub(crate) mod client {
    use std::time::Duration;

    /// Pause before trying all servers again when there is no leader. Elections take about a
    /// second.
    pub(crate) const LEADER_PAUSE: Duration = Duration::from_millis(200);
    /// Minimum time that each of several servers gets to respond to a read.
    pub(crate) const READ_SHARE_MIN: Duration = Duration::from_secs(1);
    /// The HTTP/2 keepalive interval and timeout. An unreachable server must be detected well
    /// within the 10 s lease: an agent that stays connected to it for longer is marked as gone, and
    /// its services receive no traffic. A server that only pauses for 3 s keeps its agents.
    pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(2);
    pub(crate) const KEEP_ALIVE_MAX: Duration = Duration::from_secs(4);
    /// Maximum number of queued outgoing messages.
    pub(crate) const OUTGOING_MAX: usize = 64;
    /// Default timeout for connecting to one server, including the TLS handshake.
    pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    /// Default timeout for a call, including all retries.
    pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
    /// Maximum size of a response, in bytes.
    pub const ANSWER_BYTES_MAX: usize = 64 << 20;
    /// Maximum size of a saved snapshot, in bytes.
    pub const SNAPSHOT_BYTES_MAX: usize = 256 << 20;
    /// Maximum number of server addresses.
    pub const ADDRESSES_MAX: usize = 64;
    /// Minimum time between polls that return nothing new, which prevents a hot loop if a server
    /// does not block.
    pub(crate) const POLL_PAUSE: Duration = Duration::from_millis(100);
    /// Maximum backoff after repeated errors.
    pub(crate) const ERROR_PAUSE_MAX: Duration = Duration::from_secs(10);
    /// Idle timeout of a tap stream. The server sends a keepalive every second.
    pub(crate) const TAP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
}

pub(crate) mod tls {
    /// Maximum number of certificates that a peer may present, including the leaf. A server
    /// presents its leaf, the intermediate, the root, and two for each retired root.
    pub const CHAIN_CERTS_MAX: usize = 8;
    /// Maximum size of one certificate, in bytes.
    pub const CERT_BYTES_MAX: usize = 16 << 10;
    /// Maximum number of root CAs in one bundle.
    pub const ROOTS_MAX: usize = 16;
}

pub(crate) mod metrics {
    /// Maximum number of buckets in a native histogram. Beyond it, the resolution is reduced.
    pub(crate) const NATIVE_BUCKETS_MAX: usize = 160;
}

pub(crate) mod recent {
    /// Maximum bytes kept of one log line.
    pub(crate) const LINE_BYTES_MAX: usize = 4 << 10;
    /// Maximum bytes kept of the daemon log and of the access log, each.
    pub(crate) const LINES_BYTES_MAX: usize = 512 << 10;
}

pub(crate) mod clock {
    use std::time::Duration;

    /// How long a wall-clock reading is cached. Must be less than a second.
    pub(crate) const READING_CACHED_FOR: Duration = Duration::from_millis(100);
    /// A reading that took longer than this is not cached.
    pub(crate) const READ_WITHIN: Duration = Duration::from_micros(100);
}

pub(crate) mod otlp {
    use std::time::Duration;

    /// Maximum number of items in a batch. `BATCH_WAIT` is how long the first item waits for more.
    pub(crate) const BATCH_MAX: usize = 512;
    pub(crate) const BATCH_WAIT: Duration = Duration::from_secs(2);
    /// How often the queue is polled. It must be able to hold the items that arrive in between.
    pub(crate) const POLL_EVERY: Duration = Duration::from_millis(500);
    /// Maximum attempts to send a batch. The backoff starts at `PAUSE` and doubles.
    pub(crate) const TRIES: u32 = 4;
    pub(crate) const PAUSE: Duration = Duration::from_millis(500);
    /// The longest retry delay that a collector may request.
    pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(30);
    /// The shortest interval between log lines about partial successes.
    pub(crate) const WARN_EVERY: Duration = Duration::from_secs(60);
    /// Maximum bytes logged of a collector's message.
    pub(crate) const REASON_BYTES_MAX: usize = 1 << 10;
    /// Timeout for sending the last batch at shutdown.
    pub(crate) const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
    /// Maximum size of the headers file. `AUTHORITIES_BYTES_MAX` limits the CA certificates file.
    pub(crate) const HEADERS_BYTES_MAX: u64 = 64 << 10;
    pub(crate) const AUTHORITIES_BYTES_MAX: u64 = 4 << 20;
    /// Maximum bytes read from a response, so that its connection can be reused.
    pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 10;
}

pub(crate) mod report {
    /// Maximum size of one file in a report, in bytes.
    pub(crate) const FILE_BYTES_MAX: usize = 1 << 20;
}
