//! Every bound, deadline and interval of a server, in one place, by room.
//!
//! What the wire and the state bear stands in `mesh_core::limits`.

pub(crate) mod disk {
    /// Most bytes of any file here.
    pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;
}

pub(crate) mod tokens {
    /// Tokens of a shorter life end as they were meant to: a week.
    pub(crate) const LASTING_MS: u64 = 7 * 86_400_000;
    /// Permille of a token's life that are left when its end is warned of.
    pub(crate) const WARN_PERMILLE: u64 = 100;
    /// Tokens named in one answer.
    pub(crate) const WARNINGS_MAX: usize = 8;
}

pub(crate) mod backups {
    use std::time::Duration;

    pub(crate) const FRESH_MAX: Duration = Duration::from_secs(10);
    /// The longest sleep: by the wall clock, which may be set, a backup may be due sooner.
    pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(60);
    /// After one that failed.
    pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(30);
}

pub(crate) mod recover {
    use std::time::Duration;

    pub(crate) const DIAL_MAX: Duration = Duration::from_secs(1);
}

pub(crate) mod init {
    use std::time::Duration;

    /// A cluster of one elects itself within an election timeout.
    pub(crate) const COMMIT_MAX: Duration = Duration::from_secs(20);
    /// How long the first admin token lasts unless asked otherwise: 90 days.
    pub const TOKEN_LIFE: Duration = Duration::from_secs(90 * 86_400);
    /// The longest that it may, in days.
    pub(crate) const TOKEN_DAYS_MAX: u64 = mesh_core::limits::TOKEN_SECONDS_MAX / 86_400;
}

pub(crate) mod rescue {
    use std::time::Duration;

    /// A cluster that has just started elects a leader within this, also with `wan`.
    pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(20);
    pub(crate) const AGAIN_AFTER: Duration = Duration::from_millis(300);
}

pub(crate) mod autopilot {
    use std::time::Duration;

    pub(crate) const EVERY: Duration = Duration::from_secs(1);
    pub(crate) const DIAL_MAX: Duration = Duration::from_secs(1);
    /// A change that takes longer is waited for no more: it ends by itself, or is made again.
    pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(10);
    /// What a server is asked for at each look.
    pub(crate) const CALL_MAX: Duration = Duration::from_secs(1);
    /// A server that answered nothing for so long is not well: many heartbeats, also of `wan`.
    pub(crate) const SILENT_MS_MAX: u64 = 5_000;
    /// Who counts for a change answered within this: some heartbeats, also of `wan`.
    pub(crate) const FRESH_MS_MAX: u64 = 900;
    /// How many entries a server that keeps up may lack.
    pub(crate) const BEHIND_MAX: u64 = 250;
}

pub(crate) mod trial {
    use std::time::Duration;

    /// How often the leader looks whether a version of policy is to be taken back.
    pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(500);
    pub(crate) const PROPOSE_MAX: Duration = Duration::from_secs(5);
}

pub(crate) mod run {
    use std::time::Duration;

    pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(5);
    /// The API drains for less than this.
    pub(crate) const STOP_MAX: Duration = Duration::from_secs(5);
    pub(crate) const STREAMS_MAX: Duration = Duration::from_secs(2);
}

pub(crate) mod server {
    use std::time::Duration;

    /// While writes follow each other closely, what is not urgent looks at the state this often.
    pub(crate) const CHANGES_APART: Duration = Duration::from_millis(10);
    /// How often this server looks at its certificate's age.
    pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(30);
}

pub(crate) mod api {
    use std::time::Duration;

    pub(crate) const BACKUP_FRESH_MAX: Duration = Duration::from_secs(5);
    /// How far ahead of the servers an agent's epoch may be, after a restore from an old disk: a server
    /// that goes on alone counts in seconds since the mesh was made.
    pub(crate) const EPOCHS_AHEAD_MAX: u64 = 10_000_000_000;
    /// How far ahead of this server's clock a backup's may be: no two are the same.
    pub(crate) const CLOCK_AHEAD_MS_MAX: u64 = 24 * 3_600_000;
    pub(crate) const GUESSES_MAX: usize = 10;
    pub(crate) const GUESSES_TOTAL_MAX: usize = 100;
    pub(crate) const ISSUES_MAX: usize = 60;
    pub(crate) const STRANGERS_MAX: usize = 256;
    /// Requests that one caller may make at once, and how often beyond that.
    pub(crate) const REQUESTS_AT_ONCE: u32 = 2_000;
    pub(crate) const REQUEST_EVERY: Duration = Duration::from_millis(2);
    /// Callers whose requests are counted at once: more than there may be nodes and connections.
    pub(crate) const CALLERS_MAX: usize = 65_536;
    /// Services of names that were never used before, which one node may bring at once, and how often
    /// beyond that: each takes an address for good.
    pub(crate) const NAMES_AT_ONCE: u32 = 1_024;
    pub(crate) const NAME_EVERY: Duration = Duration::from_secs(60);
    /// Blocking queries of one caller.
    pub(crate) const WATCHES_EACH_MAX: usize = 256;
    pub(crate) const WATCH_RETRY_SECONDS: u64 = 5;
    pub(crate) const ENROL_FRESH_MAX: Duration = Duration::from_secs(5);
    pub(crate) const NODES_FRESH_MAX: Duration = Duration::from_secs(5);
    pub(crate) const CA_FRESH_MAX: Duration = Duration::from_secs(5);
    pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
    /// Handshakes at once, each counted for a moment only, lest the slow keep out the others; and
    /// how long one may wait for its turn: clients give up after two seconds.
    pub(crate) const HANDSHAKES_AT_ONCE: usize = 64;
    pub(crate) const HANDSHAKE_COUNTED: Duration = Duration::from_millis(100);
    pub(crate) const HANDSHAKE_WAIT_MAX: Duration = Duration::from_millis(1_500);
    pub(crate) const HEADER_MAX: Duration = Duration::from_secs(10);
    /// Who shows no certificate may have one connection of so many, lest agents find no room ...
    pub(crate) const STRANGERS_SHARE: usize = 4;
    /// ... and is let go once it has asked nothing for so long.
    pub(crate) const STRANGER_REST: Duration = Duration::from_secs(60);
    pub(crate) const PING_EVERY: Duration = Duration::from_secs(20);
    pub(crate) const PONG_MAX: Duration = Duration::from_secs(5);
    pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
    /// How long requests under way may take to end.
    pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(4);
    pub(crate) const REASON_BYTES_MAX: usize = 256;
    /// Bytes of all instances of one node: 4 KiB for each, where it has the most that it may.
    pub(crate) const NODE_BYTES_MAX: usize = 4 << 20;
    /// 21 bytes, for a zero in front is common, as pairs with colons between.
    pub(crate) const SERIAL_CHARS_MAX: usize = 62;
    pub(crate) const MESSAGE_BYTES_MAX: usize = 1024;
    pub(crate) const POLICY_FRESH_MAX: Duration = Duration::from_secs(5);
    /// Long enough for an election; the answer is to come within five seconds.
    pub(crate) const CONSISTENT_MAX: Duration = Duration::from_secs(4);
    pub(crate) const WAIT_DEFAULT: Duration = Duration::from_secs(60);
    pub(crate) const JOIN_BYTES_MAX: usize = 64 << 10;
    pub(crate) const BODY_WAIT: Duration = Duration::from_secs(30);
    pub(crate) const RESTORE_WAIT: Duration = Duration::from_secs(120);
    pub(crate) const NOTE_BYTES_MAX: usize = 256;
    /// Least life of an operator's certificate.
    pub(crate) const LOGIN_SECONDS_MIN: u64 = 60;
    pub(crate) const DIFF_WARNINGS_MAX: usize = 50;
    /// How far back flows are told unless asked otherwise.
    pub(crate) const FLOWS_SINCE: Duration = Duration::from_secs(300);
    /// How far back slow calls are told of, unless asked otherwise.
    pub(crate) const SLOW_SINCE: Duration = Duration::from_secs(900);
}

pub(crate) mod ca {
    use std::time::Duration;

    /// Bytes of a request in PEM.
    pub const CSR_BYTES_MAX: usize = 16 << 10;
    /// The life of a leaf unless asked otherwise, and the longest: a former anchor stays for that long.
    pub const LEAF_LIFETIME: Duration = Duration::from_secs(86_400);
    /// The shortest that agents can live with: they renew at half of it.
    pub(crate) const LEAF_LEAST: Duration = Duration::from_secs(20);
    /// Bytes of a PKCS#8 key that is worth looking at.
    pub(crate) const KEY_LEN_MAX: usize = 16 << 10;
    /// Bytes of a key-encryption key's file that is sealed by a passphrase.
    pub(crate) const SEALED_LEN_MAX: usize = 512;
    /// The life of leaves by which a CA is tried before it is staged.
    pub(crate) const TRIAL_LIFE: Duration = Duration::from_secs(60);
    /// Bytes of a passphrase.
    pub(crate) const PASSPHRASE_BYTES_MAX: usize = 1024;
    /// Memory, in KiB, and passes that a file may ask for to derive a key: 1 GiB, and 64.
    pub(crate) const KDF_MEMORY_KIB_MAX: u32 = 1 << 20;
    pub(crate) const KDF_PASSES_MAX: u32 = 64;
    /// Certificates in what is imported: the anchor's, and those above it that come along.
    pub(crate) const IMPORT_CERTS_MAX: usize = 16;
    /// Least life that an imported anchor has left: 30 days.
    pub(crate) const ANCHOR_LIFE_MIN_MS: u64 = 30 * 86_400_000;
    /// How often the leader looks whether the CA is to go on.
    pub(crate) const ROTATE_EVERY: Duration = Duration::from_secs(1);
    pub(crate) const PROPOSE_MAX: Duration = Duration::from_secs(5);
    /// How far the clocks of servers may be apart: ten minutes.
    pub(crate) const SKEW_MS: u64 = 600_000;
    /// How long after a failure intermediates are made again.
    pub(crate) const RENEW_AGAIN: Duration = Duration::from_secs(60);
    /// How often the leader looks at what ends soon of tokens and of agents' certificates.
    pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(30);
    /// How often a warning that stays is logged again: six hours.
    pub(crate) const WARN_EVERY: Duration = Duration::from_secs(6 * 3600);
    /// Permille of a root's life that are left when its end is warned of.
    pub(crate) const ROOT_WARN_PERMILLE: u64 = 100;
    /// The same of an intermediate's, which is replaced at half of its life.
    pub(crate) const INTERMEDIATE_WARN_PERMILLE: u64 = 400;
}

pub(crate) mod lease {
    use std::time::Duration;

    /// Leaves kept of a report: one for the node and one for each service it hosts.
    pub(crate) const LEAVES_MAX: usize = 1025;
    /// Longer than any identity of a leaf.
    pub(crate) const LEAF_BYTES_MAX: usize = 512;
    pub(crate) const EXPOSED_MAX: usize = 256;
    pub(crate) const WARNINGS_MAX: usize = 32;
    pub(crate) const TEXT_CHARS_MAX: usize = 512;
    /// Open streams of one node on one server: an old and a new process, and some that are half gone.
    pub(crate) const STREAMS_PER_NODE_MAX: usize = 8;
    /// The first tick: what others heard before this process began has a tick too.
    pub(crate) const BEGIN_MS: u64 = 3_600_000;
    /// Agents in one answer, or less where reports are large.
    pub(crate) const CALL_AGENTS: usize = 500;
    /// Below the 4 MiB of a call. One report alone is below it, too: what it may hold is bounded.
    pub(crate) const CALL_BYTES_MAX: usize = 3 << 20;
    pub(crate) const CALL_MAX: Duration = Duration::from_secs(5);
    /// Fewer nodes than these are judged one by one.
    pub(crate) const GUARD_NODES_MIN: usize = 10;
    /// Percent of nodes that do not fail at once by themselves.
    pub(crate) const GUARD_PERCENT: usize = 30;
    /// How long a node may be suspect: ten minutes.
    pub(crate) const SUSPECT_MS: u64 = 600_000;
    /// How coarse last-seen times are.
    pub(crate) const SEEN_MS: u64 = 10_000;
    /// Longer than any lease.
    pub(crate) const GONE_KEPT_MS: u64 = 300_000;
    pub(crate) const TURN_EVERY: Duration = Duration::from_secs(1);
    /// Agents in one call: well below its bound.
    pub(crate) const SEEN_BATCH: usize = 500;
    pub(crate) const SEEN_CALL_MAX: Duration = Duration::from_secs(2);
    pub(crate) const PROPOSE_MAX: Duration = Duration::from_secs(3);
    /// How long agents have to acknowledge that instances take no new calls.
    pub(crate) const KNOW_MAX: Duration = Duration::from_secs(1);
    pub(crate) const KNOW_LOOK: Duration = Duration::from_millis(10);
    /// How often the leader looks for nodes to forget, and how many it forgets in one command.
    pub(crate) const FORGET_EVERY_MS: u64 = 60_000;
    pub(crate) const FORGET_BATCH: usize = 1_000;
    /// Agents asked to go elsewhere in one turn, by the streams that a server has: one in a
    /// hundred.
    pub(crate) const GO_SHARE: usize = 100;
    /// How far above the mean, in percent and at least in streams, a server may stay.
    pub(crate) const SLACK_PERCENT: usize = 10;
    pub(crate) const SLACK_LEAST: usize = 2;
    /// Leases that a server has been there for, and a stream open, before agents are moved.
    pub(crate) const SETTLED_LEASES: u64 = 6;
    /// How long none of the agents sent to a server may show there, and how long none is sent there
    /// after that: they cannot reach it.
    pub(crate) const SHOWS_MS: u64 = 10_000;
    pub(crate) const AVOIDED_MS: u64 = 600_000;
    /// Longer than a leader's turn takes at most.
    pub(crate) const PAUSE_MAX_MS: u64 = 6_000;
    /// For how much of a lease, in percent, no leader may hear a server before its agents go to another.
    pub(crate) const UNHEARD_PERCENT: u64 = 20;
    /// For the other servers to say whether they know one.
    pub(crate) const READY_MAX: Duration = Duration::from_secs(2);
}

pub(crate) mod raft;

pub(crate) mod shares {
    use std::time::Duration;

    /// Agents report twice a second.
    pub(crate) const CALL_MAX: Duration = Duration::from_secs(1);
}

pub(crate) mod flows {
    use std::time::Duration;

    /// How far back flows are known by ten seconds, in milliseconds.
    pub(crate) const NOW_MS: u64 = 120_000;
    /// Flows with a path in one slot of ten seconds or of a minute; further ones are summed up by who
    /// calls whom and what came of it ...
    pub(crate) const PATHS_PER_SLOT_MAX: usize = 1536;
    /// ... which are so many in any slot.
    pub(crate) const EDGES_PER_SLOT_MAX: usize = 4096;
    /// Once half of the room for paths is taken, one report takes at most one part of so many of what is left.
    pub(crate) const REPORT_PART: usize = 8;
    /// Agents report as often at least, in milliseconds.
    pub(crate) const REPORTED_MS: u64 = 10_000;
    /// Processes of agents whose reports are known: some of each node.
    pub(crate) const PROCESSES_MAX: usize = 100_000;
    /// The same of one node.
    pub(crate) const PROCESSES_EACH_MAX: usize = 256;
    /// Runs of reports of one process with something missing between them.
    pub(crate) const RANGES_MAX: usize = 64;
    /// How long a process that is silent is known, in milliseconds: longer than what it counted.
    pub(crate) const SEEN_MS: u64 = 12 * 3_600_000;
    /// Times that are missing.
    pub(crate) const GAPS_MAX: usize = 1_000;
    pub(crate) const SAVE_EVERY: Duration = Duration::from_secs(1);
    /// sled may hang on damaged files.
    pub(crate) const OPEN_MAX: Duration = Duration::from_secs(30);
    /// How often files that are still held are tried again, and how long after.
    pub(crate) const LOCK_TRIES: u32 = 20;
    pub(crate) const LOCK_PAUSE: Duration = Duration::from_millis(100);
    pub(crate) const SAVE_MAX: Duration = Duration::from_secs(30);
    pub(crate) const CLOSE_MAX: Duration = Duration::from_secs(3);
    /// Times that a server may end while it opens the store, before that is set aside.
    pub(crate) const OPENINGS_MAX: u32 = 3;
    /// Of the store's files; beyond it they are written anew.
    pub(crate) const DISK_BYTES_MAX: u64 = 512 << 20;
    /// What sled keeps of them in memory.
    pub(crate) const CACHE_BYTES: u64 = 8 << 20;
    /// What is kept for servers that do not answer.
    pub(crate) const UNTOLD_BYTES_MAX: usize = 32 << 20;
    /// Of one message to another server, which has one report at least.
    pub(crate) const TELL_BYTES: usize = 3 << 20;
    pub(crate) const TELL_MAX: Duration = Duration::from_secs(5);
    pub(crate) const TELL_AGAIN: Duration = Duration::from_secs(1);
    /// How long the other server waits for its disk: less than that.
    pub(crate) const SAVED_MAX: Duration = Duration::from_secs(4);
    /// Records taken over from another server: more than one may have.
    pub(crate) const COPY_MAX: usize = 1_000_000;
    /// How long others are asked for them.
    pub(crate) const ADOPT_MAX: Duration = Duration::from_secs(10);
    /// How long a server that is new waits to know the others.
    pub(crate) const JOINED_MAX: Duration = Duration::from_secs(10);
    /// Reports of one agent that wait to be counted.
    pub(crate) const WAITING_MAX: usize = 64;
}

pub(crate) mod watch {
    use std::time::Duration;

    pub(crate) const CACHE_FRAMES_MAX: usize = 16_384;
    pub(crate) const CACHE_BYTES_MAX: usize = 64 << 20;
    /// Bytes of one chunk; with [`CHUNKS_MAX`], 256 KiB wait for an agent at most.
    pub(crate) const CHUNK_BYTES: usize = 64 << 10;
    pub(crate) const CHUNKS_MAX: usize = 4;
    pub(crate) const HELLO_MAX: Duration = Duration::from_secs(10);
    /// An agent that takes longer to read the next chunk is given up: it comes back.
    pub(crate) const STUCK_MAX: Duration = Duration::from_secs(10);
    /// Streams opened at once, and how far apart further ones are: 200 a second.
    pub(crate) const OPEN_AT_ONCE: u32 = 100;
    pub(crate) const OPEN_EVERY: Duration = Duration::from_millis(5);
    /// What agents that are turned away are told to wait; by chance they wait up to twice that,
    /// which stays within `RECONNECT_MS_MAX`.
    pub(crate) const PAUSE_LEAST: Duration = Duration::from_millis(100);
    pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(2_500);
    /// States kept for deltas to begin at: an agent that is further behind gets all.
    pub(crate) const HISTORY_MAX: usize = 32;
    /// Batches of one agent that are timed at once.
    pub(crate) const UNACKED_MAX: usize = 32;
    pub(crate) const GOODBYE_MAX: Duration = Duration::from_secs(1);
    /// How often, at most, an agent is told of revisions that change nothing for it ...
    pub(crate) const EMPTY_EVERY: Duration = Duration::from_secs(1);
    /// ... and how many are, in what time: 500 a second.
    pub(crate) const REMINDED_MAX: usize = 25;
    pub(crate) const REMIND_EVERY: Duration = Duration::from_millis(50);
    /// How often a stream's caller is looked at, whatever the stream does.
    pub(crate) const GUARD_EVERY: Duration = Duration::from_secs(1);
    pub(crate) const HEALTH_EVERY: Duration = Duration::from_millis(250);
    /// How long what an agent took out of service may take into the log before it is told no.
    pub(crate) const OUT_MAX: Duration = Duration::from_secs(2);
}

pub(crate) mod ask {
    use std::time::Duration;

    use mesh_core::limits::{ANSWER_BYTES_MAX, ANSWER_PIECE_BYTES_MAX};

    /// Questions that wait to be sent to one agent.
    pub(crate) const LINE_MAX: usize = 32;
    /// Parts of one answer that wait for who asked: the largest one whole.
    pub(crate) const PARTS_MAX: usize = ANSWER_BYTES_MAX / ANSWER_PIECE_BYTES_MAX + 2;
    /// Questions that one principal waits for, and all together.
    pub(crate) const TURNS_EACH_MAX: usize = 8;
    pub(crate) const TURNS_MAX: usize = 32;
    /// Bytes of one host's slow calls: 50 of them, with all their texts, are less.
    pub(crate) const SLOW_BYTES_MAX: usize = 256 << 10;
    /// Hosts that are asked the same at once, and how long all of them together.
    pub(crate) const HOSTS_AT_ONCE: usize = 64;
    pub(crate) const ALL_MAX: Duration = Duration::from_secs(7);
    /// For an answer that has an end: less than a client waits.
    pub(crate) const DOCUMENT_MAX: Duration = Duration::from_secs(8);
    /// For one call to the server that holds a stream, longer than that waits for a part ...
    pub(crate) const CALL_MAX: Duration = Duration::from_secs(3);
    pub(crate) const MORE_WAIT: Duration = Duration::from_secs(1);
    /// ... and the parts that it gives: half a megabyte.
    pub(crate) const MORE_PARTS: usize = 8;
    /// Parts that were fetched and wait for who asked.
    pub(crate) const PARTS_AHEAD: usize = 8;
    /// An answer that another server fetches no more goes after this.
    pub(crate) const REST_MAX: Duration = Duration::from_secs(10);
    /// Lines about calls that wait to be read.
    pub(crate) const LINES_AHEAD: usize = 64;
    /// How often who looks at calls gets a sign that it goes on.
    pub(crate) const SIGN_EVERY: Duration = Duration::from_secs(1);
    /// How long he may read nothing.
    pub(crate) const UNREAD_MAX: Duration = Duration::from_secs(10);
    /// After which time an agent that went is asked again for its calls.
    pub(crate) const TAP_AGAIN: Duration = Duration::from_secs(1);
}

pub(crate) mod events {
    use std::time::Duration;

    /// Events that are kept.
    pub(crate) const EVENTS_MAX: usize = 10_000;
    /// Bytes of one text of them.
    pub(crate) const TEXT_BYTES_MAX: usize = 1024;
    /// Events in one answer, unless asked for fewer.
    pub(crate) const PAGE_MAX: usize = 1_000;
    /// Certificates that were refused of which is told, within this time: ten minutes.
    pub(crate) const REFUSED_MAX: usize = 20;
    pub(crate) const REFUSED_EVERY_MS: u64 = 600_000;
    /// Of how many people the audit log says within `TAP_DENIAL_EVERY_MS`, by each server, that they may not
    /// look at calls: once of each.
    pub(crate) const TAP_DENIALS_MAX: usize = 32;
    pub(crate) const TAP_DENIAL_EVERY_MS: u64 = 3_600_000;
    /// How long such a refusal waits for the log.
    pub(crate) const TAP_DENIAL_WITHIN: Duration = Duration::from_secs(1);
    /// How often it is looked who leads.
    pub(crate) const LEADER_LOOK: Duration = Duration::from_millis(500);
}
