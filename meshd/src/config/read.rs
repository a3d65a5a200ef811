//! Converts raw settings to a typed `Config`, and reports all errors at once.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::command::FEATURE_LEVEL;
use mesh_core::limits::FORGET_LEAST_MS;
use mesh_net::settings::{self, Settings, is_host_port};
use mesh_raft::Timing;

use super::{Autopilot, Backups, Config, ConfigError, KekSource, Limits};
use crate::ca::LEAF_LIFETIME;

/// The shortest lifetime that works for agents, which renew halfway through it.
const LEAF_LIFETIME_MIN: Duration = Duration::from_secs(20);

pub(super) fn config(given: &Settings, host: &str) -> Result<Config, ConfigError> {
    let mut reader = Reader(settings::Reader::new(given));
    let config = reader.config(host);
    reader.0.finish(config)
}

struct Reader<'a>(settings::Reader<'a>);

impl Reader<'_> {
    /// Returns `None` if a setting without a default is invalid.
    fn config(&mut self, host: &str) -> Option<Config> {
        let name = self.0.name_or_host("name", host, "server name");
        let data_dir = self.0.path("data_dir").unwrap_or_else(|| "/var/lib/meshd".into());
        let mut config = Config::new(name?, data_dir, host);
        let bind = "an address and port such as";
        config.api = self.0.parsed("api", bind).unwrap_or(config.api);
        config.raft = self.0.parsed("raft", bind).unwrap_or(config.raft);
        config.api_address = self.advertised("api_address", config.api, host);
        config.raft_address = self.advertised("raft_address", config.raft, host);
        config.kek = self.secret("kek_file").unwrap_or(config.kek);
        config.kek_passphrase = self.secret("kek_passphrase_file");
        let lan_or_wan = "\"lan\" or \"wan\" such as";
        config.profile = self.0.value("profile", lan_or_wan, profile).unwrap_or_default();
        config.feature_level = self.feature_level().unwrap_or(config.feature_level);
        let entries = "a number from 100 to 10000000 such as";
        config.checkpoint_every = self
            .0
            .value("checkpoint_every", entries, |t| within(t, 100, 10_000_000))
            .map_or(config.checkpoint_every, |n| n as u64);
        let bytes = "a number from 1048576 to 1073741824 such as";
        config.checkpoint_bytes = self
            .0
            .value("checkpoint_bytes", bytes, |t| within(t, 1 << 20, 1 << 30))
            .unwrap_or(config.checkpoint_bytes);
        self.lease(&mut config);
        config.leaf_ttl = self.leaf_ttl().unwrap_or(config.leaf_ttl);
        config.forget_after = self.forget_after().unwrap_or(config.forget_after);
        config.backups = self.backups();
        config.autopilot = self.autopilot();
        config.limits = self.limits();
        if let Some(log) = self.0.text("log") {
            config.log = log.to_owned();
        }
        let format = "\"text\" or \"json\" such as";
        config.log_format = self.0.parsed("log_format", format).unwrap_or_default();
        Some(config)
    }

    /// Reads a secret's source: a file path, or a systemd credential.
    fn secret(&mut self, key: &'static str) -> Option<KekSource> {
        match self.0.text(key) {
            Some("credential") => Some(KekSource::Credential),
            Some(_) | None => self.0.path(key).map(KekSource::File),
        }
    }

    /// Returns the advertised address of `listener`: the setting, else the listen address if it is
    /// specific, else the hostname.
    fn advertised(&mut self, key: &'static str, listener: SocketAddr, host: &str) -> String {
        let expected = "host:port as others reach it, such as";
        let text = |text: &str| is_host_port(text).then(|| text.to_owned());
        if let Some(set) = self.0.value(key, expected, text) {
            return set;
        }
        match listener.ip().is_unspecified() {
            true => format!("{host}:{}", listener.port()),
            false => listener.to_string(),
        }
    }

    fn lease(&mut self, config: &mut Config) {
        let time = "a time from \"100ms\" to \"300s\" such as";
        config.heartbeat = self.0.value("heartbeat", time, duration).unwrap_or(config.heartbeat);
        config.lease = self.0.value("lease", time, duration).unwrap_or(config.lease);
        if config.lease < config.heartbeat * 2 {
            let (lease, heartbeat) = (config.lease, config.heartbeat);
            let text =
                format!("lease is {lease:?}, expected at least twice the heartbeat {heartbeat:?}");
            self.0.refuse::<()>("lease", text);
        }
    }

    fn feature_level(&mut self) -> Option<u32> {
        let expected = "a level from 1 to that of this release, such as";
        self.0.value("feature_level", expected, |text| {
            text.parse::<u32>().ok().filter(|level| (1..=FEATURE_LEVEL).contains(level))
        })
    }

    fn leaf_ttl(&mut self) -> Option<Duration> {
        let expected = "a time from \"20s\" to \"24h\" such as";
        self.0.value("leaf_ttl", expected, |text| {
            settings::duration(text, LEAF_LIFETIME_MIN..=LEAF_LIFETIME)
        })
    }

    fn forget_after(&mut self) -> Option<Option<Duration>> {
        let expected = "a time from \"25h\" to \"90d\", or \"off\", such as";
        let min = Duration::from_millis(FORGET_LEAST_MS);
        self.0.value("forget_after", expected, |text| match text {
            "off" => Some(None),
            text => settings::duration(text, min..=*DAYS.end()).map(Some),
        })
    }

    fn backups(&mut self) -> Option<Backups> {
        let directory = self.0.path("backup.folder");
        let time = "a time from \"10s\" to \"90d\" such as";
        let interval = self.0.value("backup.every", time, |text| settings::duration(text, DAYS));
        let expected_keep = "a number from 1 to 10000 such as";
        let keep = self.0.value("backup.keep", expected_keep, |t| within(t, 1, 10_000));
        let interval = interval.unwrap_or(Duration::from_secs(24 * 3600));
        directory.map(|directory| Backups {
            folder: directory,
            every: interval,
            keep: keep.unwrap_or(7),
        })
    }

    fn autopilot(&mut self) -> Autopilot {
        let defaults = Autopilot::default();
        let expected_dead_after = "a time from \"10s\" to \"90d\", or \"off\", such as";
        let dead_after =
            self.0.value("autopilot.dead_after", expected_dead_after, |text| match text {
                "off" => Some(None),
                text => settings::duration(text, DAYS).map(Some),
            });
        let expected_stable_after = "a time from \"0s\" to \"10m\" such as";
        let stable_after = self.0.value("autopilot.stable_after", expected_stable_after, |text| {
            settings::duration(text, Duration::ZERO..=Duration::from_secs(600))
        });
        let expected_voters = "a number from 1 to 9 such as";
        let voters_min = self.0.value("autopilot.voters_min", expected_voters, |t| within(t, 1, 9));
        Autopilot {
            dead_after: dead_after.unwrap_or(defaults.dead_after),
            stable_after: stable_after.unwrap_or(defaults.stable_after),
            voters_min: voters_min.unwrap_or(defaults.voters_min),
        }
    }

    fn limits(&mut self) -> Limits {
        let defaults = Limits::default();
        let expected_connections = "a number from 16 to 1000000 such as";
        let connections =
            self.0.value("limits.connections", expected_connections, |t| within(t, 16, 1_000_000));
        let expected_watches = "a number from 1 to 1000000 such as";
        let watches = self.0.value("limits.watches", expected_watches, |t| within(t, 1, 1_000_000));
        Limits {
            connections: connections.unwrap_or(defaults.connections),
            watches: watches.unwrap_or(defaults.watches),
        }
    }
}

fn profile(text: &str) -> Option<Timing> {
    match text {
        "lan" => Some(Timing::Lan),
        "wan" => Some(Timing::Wan),
        _ => None,
    }
}

fn within(text: &str, min: usize, max: usize) -> Option<usize> {
    settings::within(text, min..=max)
}

fn duration(text: &str) -> Option<Duration> {
    settings::duration(text, Duration::from_millis(100)..=Duration::from_secs(300))
}

const DAYS: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(90 * 24 * 3600);
