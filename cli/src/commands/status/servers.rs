//! Problems of control servers: lost contact, clock skew and failed backups.

use mesh_core::api::{BackupInfo, ServerStatus};
use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::name::ServerName;
use mesh_core::time::UnixMillis;

use super::problems::Problem;
use super::render::QueriedServer;
use crate::output::sanitize;
use crate::util::time::{coarse, relative};

/// How long the leader must have heard nothing of a server that is cut off, in milliseconds.
const CUT_OFF_MS: u64 = 5_000;

/// Returns the servers' problems other than a lost quorum and diverged state.
pub(super) fn problems(servers: &[QueriedServer], now: UnixMillis) -> Vec<Problem> {
    let lost = servers.iter().filter_map(|server| {
        unreachable(server).or_else(|| cut_off(server)).or_else(|| stuck(server))
    });
    let backups = servers.iter().filter_map(|server| {
        let backups = server.status.as_ref()?.backups.as_ref()?;
        backup_problem(&server.info.name, backups, now)
    });
    lost.chain(backups).chain(servers.iter().filter_map(clock)).collect()
}

fn unreachable(server: &QueriedServer) -> Option<Problem> {
    let reason = sanitize(server.error.as_ref()?);
    let (name, at) = (&server.info.name, sanitize(&server.info.api_address));
    Some(Problem::new(
        format!("{name}: no response from {at}: {reason}"),
        "`systemctl start meshd` there; `journalctl -u meshd` shows why it exited; if it runs, check the network to it",
    ))
}

/// Returns a problem if the server runs, but it and the leader have lost each other.
fn cut_off(server: &QueriedServer) -> Option<Problem> {
    let silent_ms = server.info.health.as_ref()?.silent_ms;
    let is_cut_off = server.status.as_ref()?.leader.is_none() && silent_ms >= CUT_OFF_MS;
    is_cut_off.then(|| {
        let (name, at) = (&server.info.name, sanitize(&server.info.raft_address));
        let text = format!(
            "{name}: it runs, but has been cut off from the leader for {}",
            coarse(silent_ms)
        );
        let fix = format!("unless it has just started, check the network between {at} and the Raft ports of the other servers");
        Problem::new(text, &fix).with_advice(format!("; {fix}"))
    })
}

/// Returns a problem if a voter responds to the leader, but does not keep up with the log.
fn stuck(server: &QueriedServer) -> Option<Problem> {
    let (name, health) = (&server.info.name, server.info.health.as_ref()?);
    let is_stuck = !health.well && health.behind > 0 && health.silent_ms < CUT_OFF_MS;
    (is_stuck && server.info.voter && health.for_ms >= CUT_OFF_MS).then(|| {
        let text = format!(
            "{name}: it responds, but has not kept up with the log for {} (behind by {}), so it \
             cannot stand in for another server",
            coarse(health.for_ms),
            health.behind
        );
        let fix = format!(
            "check its disk and `journalctl -u meshd` there; if that does not help, \
         run `mesh server add {name}` and join it again"
        );
        Problem::new(text, &fix).with_advice(format!("; {fix}"))
    })
}

/// Returns a problem if the server's clock skew exceeds what the mesh tolerates.
fn clock(server: &QueriedServer) -> Option<Problem> {
    let skew_ms = server.info.health.as_ref()?.clock_off_ms?;
    (skew_ms.unsigned_abs() > CLOCK_OFF_MS_MAX).then(|| {
        let (by, how) =
            (coarse(skew_ms.unsigned_abs()), if skew_ms > 0 { "ahead" } else { "behind" });
        let text = format!(
            "{}: its clock is {by} {how}, and it issues no certificates until that is fixed",
            server.info.name
        );
        let fix = "fix time synchronization there: check it with `timedatectl`";
        Problem::new(text, fix).with_advice(": see `timedatectl` there")
    })
}

fn backup_problem(server: &ServerName, backups: &BackupInfo, now: UnixMillis) -> Option<Problem> {
    let what = format!("{server}: its last scheduled backup to {}", sanitize(&backups.folder));
    if let Some(error) = &backups.error {
        let fix =
            "check free space and that meshd can write there; the backup is retried automatically";
        return Some(Problem::new(format!("{what} failed: {}", sanitize(error)), fix));
    }
    let last = backups.last.as_ref()?;
    let overdue = now.since(last.at) > 2 * backups.every_seconds * 1000 + GRACE_MS;
    overdue.then(|| {
        let (made, every) = (relative(last.at, now), coarse(backups.every_seconds * 1000));
        let text = format!("{what} was made {made}, expected every {every}");
        Problem::new(text, "`journalctl -u meshd` there shows what is delaying it")
    })
}

/// Returns informational notes about the servers.
pub(super) fn notes(status: &ServerStatus, servers: &[QueriedServer]) -> Vec<String> {
    let mut notes = Vec::new();
    for server in servers.iter().filter(|server| !server.info.voter) {
        notes.push(format!(
            "{} is a learner and becomes a voter once it has caught up",
            server.info.name
        ));
    }
    let min_level =
        servers.iter().map(|server| server.info.feature_level).min().unwrap_or_default();
    let max_level =
        servers.iter().map(|server| server.info.feature_level).max().unwrap_or_default();
    if max_level > min_level {
        let behind = servers.iter().filter(|server| server.info.feature_level < max_level);
        let behind: Vec<&str> = behind.map(|server| server.info.name.as_str()).collect();
        notes.push(format!(
            "feature level {} is active, but some servers support {max_level}: upgrade {}, or raise `feature_level` in meshd.toml there",
            status.feature_level,
            behind.join(", ")
        ));
    }
    let responding = servers.iter().filter(|server| server.status.is_some());
    if let Some(supported) = responding.map(|server| server.supported_level).min().flatten()
        && supported > max_level
    {
        notes.push(format!(
            "`feature_level` in meshd.toml holds the mesh at level {}, but this release supports {supported}: remove the setting on every server to enable the newer features",
            status.feature_level
        ));
    }
    notes
}

/// Extra time before a backup counts as overdue, to allow for its duration and for retries.
const GRACE_MS: u64 = 300_000;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::BackupDone;

    use super::*;
    use crate::commands::samples::{self, NOW};

    /// Returns the problems as they are printed.
    fn problem_lines(servers: &[QueriedServer]) -> Vec<String> {
        problems(servers, NOW).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn failed_or_overdue_backups_are_problems() {
        let done = |ago: u64| BackupDone {
            at: UnixMillis(NOW.0 - ago * 1000),
            file: "/b/mesh.snap".to_owned(),
            bytes: 7,
            revision: None,
        };
        let info = |last, error: Option<&str>| BackupInfo {
            folder: "/b".to_owned(),
            every_seconds: 3600,
            keep: 7,
            last,
            error: error.map(str::to_owned),
        };
        let cases = [
            (info(None, None), None),
            (info(Some(done(3700)), None), None),
            (info(Some(done(7600)), None), Some("to /b was made 2h ago, expected every 1h")),
            (info(Some(done(10)), Some("no room")), Some("to /b failed: no room")),
        ];
        for (backups, want) in cases {
            let mut asked = samples::queried_servers();
            asked[0].status.as_mut().unwrap().backups = Some(backups);
            let found = problem_lines(&asked);
            match want {
                None => assert_eq!(found, Vec::<String>::new()),
                Some(text) => assert!(
                    found.len() == 1 && found[0].starts_with("ctl-1: ") && found[0].ends_with(text),
                    "{found:?}"
                ),
            }
        }
    }

    #[test]
    fn clock_skew_over_thirty_seconds_is_a_problem() {
        let cases = [
            (None, None),
            (Some(30_000), None),
            (Some(30_001), Some("30s ahead")),
            (Some(-90_000), Some("1m behind")),
        ];
        for (clock_off_ms, want) in cases {
            let mut asked = samples::queried_servers();
            asked[1].info.health.as_mut().unwrap().clock_off_ms = clock_off_ms;
            let found = problem_lines(&asked);
            let named = |text: &str| found[0].starts_with(&format!("ctl-2: its clock is {text},"));
            assert_eq!(found.len(), usize::from(want.is_some()), "{found:?}");
            assert!(want.is_none_or(named), "{found:?}");
        }
    }

    #[test]
    fn learners_and_old_releases_are_noted() {
        let mut asked = samples::queried_servers();
        assert_eq!(problem_lines(&asked), Vec::<String>::new());
        assert_eq!(notes(&samples::status(), &asked), Vec::<String>::new());
        asked[0].info.feature_level = 2;
        asked[1].info.voter = false;
        let want = [
            "ctl-2 is a learner and becomes a voter once it has caught up",
            "feature level 1 is active, but some servers support 2: upgrade ctl-2, or raise `feature_level` in meshd.toml there",
        ];
        assert_eq!(notes(&samples::status(), &asked), want);
    }

    #[test]
    fn level_that_a_setting_holds_back_is_noted() {
        for (levels, is_held) in
            [([Some(5), Some(5)], true), ([Some(1), Some(1)], false), ([Some(5), None], false)]
        {
            let mut asked = samples::queried_servers();
            for (server, level) in asked.iter_mut().zip(levels) {
                server.supported_level = level;
            }
            let text = notes(&samples::status(), &asked).concat();
            assert_eq!(text.contains("at level 1, but this release supports 5"), is_held, "{text}");
        }
    }
}
