//! The timing and size options of Raft.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::command::FEATURE_LEVEL;
use mesh_core::identity::TrustDomain;
use openraft::{Config, ConfigError, SnapshotPolicy};

use crate::{peers, replication_stream, wal};

/// The timing profile, which depends on the latency between servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Timing {
    /// One site: heartbeats every 100 ms, elections after 500 to 1000 ms.
    #[default]
    Lan,
    /// Several sites: four times the LAN timings.
    Wan,
}

impl Timing {
    fn factor(self) -> u64 {
        match self {
            Self::Lan => 1,
            Self::Wan => 4,
        }
    }

    /// Returns how long a leader stays valid after a majority last responded to it. This is
    /// openraft's lease.
    pub(crate) fn lease(self) -> Duration {
        Duration::from_millis(1000 * self.factor())
    }

    /// Returns the timeout of one replication message to a member.
    pub(crate) fn append_deadline(self) -> Duration {
        Duration::from_secs(3 * self.factor())
    }

    /// Returns the timeout of a leadership transfer.
    pub(crate) fn transfer_deadline(self) -> Duration {
        Duration::from_secs(2 * self.factor())
    }
}

/// The sizes and timings of one server's Raft instance.
#[derive(Clone, Debug)]
pub struct Options {
    /// The timing profile.
    pub timing: Timing,
    /// Log entries between two checkpoints. Default 50,000.
    pub checkpoint_every: u64,
    /// Bytes of log entries between two checkpoints. Default 32 MiB.
    pub checkpoint_bytes: usize,
    /// The highest feature level that this server supports.
    pub level: u32,
    /// The options of the write-ahead log.
    pub wal: wal::Options,
    /// Makes the Raft port behave like a release without replication streams.
    #[cfg(test)]
    pub(crate) without_replication_stream: bool,
}

impl Default for Options {
    fn default() -> Self {
        let timing = Timing::default();
        Self {
            timing,
            checkpoint_every: 50_000,
            checkpoint_bytes: 32 << 20,
            level: FEATURE_LEVEL,
            wal: wal::Options::default(),
            #[cfg(test)]
            without_replication_stream: false,
        }
    }
}

impl Options {
    /// Returns the ALPN protocols of the Raft port. The first one that the caller also offers is
    /// used.
    pub(crate) fn protocols(&self) -> &'static [&'static [u8]] {
        #[cfg(test)]
        if self.without_replication_stream {
            return &[peers::ALPN];
        }
        &[replication_stream::ALPN, peers::ALPN]
    }

    /// Builds the openraft configuration.
    ///
    /// # Errors
    /// `ConfigError` if openraft finds the values inconsistent.
    pub(crate) fn config(&self, trust_domain: &TrustDomain) -> Result<Arc<Config>, ConfigError> {
        let factor = self.timing.factor();
        let lease = self.timing.lease().as_millis();
        let election_timeout_max = u64::try_from(lease).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: trust_domain.to_string(),
            heartbeat_interval: 100 * factor,
            election_timeout_min: 500 * factor,
            election_timeout_max,
            enable_pre_vote: Some(true),
            quorum_loss_probe_interval: Some(3 * election_timeout_max),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.checkpoint_every),
            // `compact` purges the log. openraft would purge past the older checkpoint if a
            // checkpoint is late.
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 300,
            // This covers a small snapshot. `transfer_allowance` adds time for larger ones.
            install_snapshot_timeout: 10_000 * factor,
            api_channel_size: Some(4096),
            // A follower that was reverted to a snapshot of its machine gets the lost entries
            // again.
            allow_log_reversion: Some(true),
            // A leader sends entries before its own disk has them, so after a restart its log may
            // be shorter than its followers'. It waits for an ordinary election.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        config.validate().map(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn both_profiles_are_valid() {
        let domain: TrustDomain = "abc.mesh.internal".parse().expect("a trust domain");
        for (timing, heartbeat) in [(Timing::Lan, 100), (Timing::Wan, 400)] {
            let options = Options { timing, ..Options::default() };
            let config = options.config(&domain).expect("a valid config");
            assert_eq!(config.heartbeat_interval, heartbeat, "{timing:?}");
        }
    }
}
