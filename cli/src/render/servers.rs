//! The control servers: how they fare, what autopilot and backups do.

use mesh_core::api::{AutopilotInfo, BackupInfo, ServerHealth, ServerInfo, ServerStatus};
use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::name::ServerName;
use mesh_core::time::UnixMillis;

use super::{Asked, Problem};
use crate::output::{plain, table};
use crate::times::{coarse, relative};

/// The control servers.
pub(crate) fn servers(all: &[ServerInfo]) -> String {
    let rows = all.iter().map(|one| {
        vec![
            one.name.to_string(),
            role(one).to_owned(),
            health(one.health.as_ref()),
            one.id.to_string(),
            one.feature_level.to_string(),
            one.api_address.clone(),
            one.raft_address.clone(),
        ]
    });
    table(&["SERVER", "ROLE", "HEALTH", "ID", "LEVEL", "API", "RAFT"], rows)
}

/// The servers, and what happens to them by itself.
pub(crate) fn list(all: &[ServerInfo], leader: Option<&ServerStatus>) -> String {
    let autopilot = leader.and_then(|status| Some((status, status.autopilot.as_ref()?)));
    let autopilot = autopilot.map(|(status, rules)| format!("\n\n{}", rule(status, rules)));
    format!("{}{}", servers(all), autopilot.unwrap_or_default())
}

fn rule(status: &ServerStatus, rules: &AutopilotInfo) -> String {
    let AutopilotInfo { dead_after_seconds, stable_after_seconds, voters_min } = rules;
    let dead = match dead_after_seconds {
        Some(seconds) => format!(
            "one that is silent for {} is removed, while {voters_min} voters or more are left",
            coarse(seconds * 1000)
        ),
        None => "one that is silent stays".to_owned(),
    };
    format!(
        "autopilot of {}: a newcomer votes once it kept up for {}; {dead}",
        status.server,
        coarse(stable_after_seconds * 1000),
    )
}

pub(super) fn role(server: &ServerInfo) -> &'static str {
    match (server.leader, server.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    }
}

/// What the leader knows of a server.
fn health(health: Option<&ServerHealth>) -> String {
    let Some(health) = health else { return "unknown".to_owned() };
    let ServerHealth { well, for_ms, silent_ms, behind, same_state, clock_off_ms: _ } = health;
    match (well, same_state) {
        (_, Some(false)) => "another state".to_owned(),
        (true, _) => format!("well for {}", coarse(*for_ms)),
        (false, _) if *silent_ms >= SILENT_MS => format!("silent for {}", coarse(*silent_ms)),
        (false, _) if *behind > 0 => format!("behind by {behind}"),
        (false, _) => "not heard yet".to_owned(),
    }
}

/// What is wrong with servers beyond their silence.
pub(super) fn problems(servers: &[Asked], now: UnixMillis) -> Vec<Problem> {
    let apart = servers.iter().filter(|one| {
        one.info.health.as_ref().is_some_and(|health| health.same_state == Some(false))
    });
    let apart = apart.map(|one| parted(&one.info.name, "is not the leader's after the same entry"));
    let backups = servers.iter().filter_map(|one| {
        let backups = one.status.as_ref()?.backups.as_ref()?;
        backup_problem(&one.info.name, backups, now)
    });
    apart.chain(backups).chain(servers.iter().filter_map(clock)).collect()
}

/// A server with another state than it should have, in `how`: it cannot be repaired, only replaced.
pub(super) fn parted(name: &ServerName, how: &str) -> Problem {
    let fix = format!(
        "take it out with `mesh server remove {name}`, join it anew by a token, and report it, for \
         this must not be"
    );
    let advice = format!(": {fix}");
    Problem::new(format!("{name}: its state {how}"), fix).advising(advice)
}

/// A clock that is off by more than the mesh bears.
fn clock(server: &Asked) -> Option<Problem> {
    let off = server.info.health.as_ref()?.clock_off_ms?;
    (off.unsigned_abs() > CLOCK_OFF_MS_MAX).then(|| {
        let (by, how) = (coarse(off.unsigned_abs()), if off > 0 { "ahead" } else { "behind" });
        let text = format!(
            "{}: its clock is {by} {how}, and it issues no certificates until that is mended",
            server.info.name
        );
        let fix = "mend the time service there: `timedatectl` shows it";
        Problem::new(text, fix).advising(": see `timedatectl` there")
    })
}

fn backup_problem(server: &ServerName, backups: &BackupInfo, now: UnixMillis) -> Option<Problem> {
    let what = format!("{server}: its last scheduled backup to {}", plain(&backups.folder));
    if let Some(error) = &backups.error {
        let fix = "is there room, and may meshd write there? It is tried again by itself";
        return Some(Problem::new(format!("{what} failed: {}", plain(error)), fix));
    }
    let last = backups.last.as_ref()?;
    let overdue = now.since(last.at) > 2 * backups.every_seconds * 1000 + GRACE_MS;
    overdue.then(|| {
        let (made, every) = (relative(last.at, now), coarse(backups.every_seconds * 1000));
        let text = format!("{what} was made {made}, expected every {every}");
        Problem::new(text, "`journalctl -u meshd` there says what holds it up")
    })
}

/// What is worth knowing of servers, and no fault.
pub(super) fn notes(status: &ServerStatus, servers: &[Asked]) -> Vec<String> {
    let mut notes = Vec::new();
    for one in servers.iter().filter(|one| !one.info.voter) {
        notes.push(format!("{} follows, and votes once it kept up", one.info.name));
    }
    let least = servers.iter().map(|one| one.info.feature_level).min().unwrap_or_default();
    let most = servers.iter().map(|one| one.info.feature_level).max().unwrap_or_default();
    if most > least {
        let behind = servers.iter().filter(|one| one.info.feature_level < most);
        let behind: Vec<&str> = behind.map(|one| one.info.name.as_str()).collect();
        notes.push(format!(
            "feature level {} is in force, some servers speak {most}: upgrade {}, or lift \
             `feature_level` in meshd.toml there",
            status.feature_level,
            behind.join(", ")
        ));
    }
    notes
}

/// A server that answered so lately is not called silent.
const SILENT_MS: u64 = 5_000;
/// A backup takes its time, and is tried again when it failed.
const GRACE_MS: u64 = 300_000;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::BackupDone;

    use super::super::samples::{self, NOW};
    use super::*;

    fn with(health: Option<ServerHealth>) -> ServerInfo {
        ServerInfo { health, ..samples::servers().remove(1) }
    }

    /// What is wrong, as it is told.
    fn told(servers: &[Asked]) -> Vec<String> {
        problems(servers, NOW).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_server_is_said_to_fare_as_the_leader_sees_it() {
        let base = ServerHealth {
            well: true,
            for_ms: 180_000,
            silent_ms: 40,
            behind: 0,
            same_state: Some(true),
            clock_off_ms: None,
        };
        let cases = [
            (None, "unknown"),
            (Some(base.clone()), "well for 3m"),
            (Some(ServerHealth { same_state: Some(false), ..base.clone() }), "another state"),
            (
                Some(ServerHealth { well: false, silent_ms: 7_400_000, ..base.clone() }),
                "silent for 2h",
            ),
            (Some(ServerHealth { well: false, behind: 812, ..base.clone() }), "behind by 812"),
            (Some(ServerHealth { well: false, ..base }), "not heard yet"),
        ];
        for (given, want) in cases {
            assert_eq!(health(given.as_ref()), want);
        }
    }

    #[test]
    fn the_list_ends_with_what_happens_by_itself() {
        let mut status = samples::status();
        let rules = AutopilotInfo {
            dead_after_seconds: Some(259_200),
            stable_after_seconds: 10,
            voters_min: 3,
        };
        status.autopilot = Some(rules.clone());
        let text = list(&samples::servers(), Some(&status));
        let want = "\
SERVER  ROLE    HEALTH       ID  LEVEL  API            RAFT
ctl-1   leader  well for 3m  1   1      10.0.0.1:7300  10.0.0.1:7301
ctl-2   voter   well for 3m  2   1      10.0.0.2:7300  10.0.0.2:7301

autopilot of ctl-2: a newcomer votes once it kept up for 10s; one that is silent for 3d is removed, while 3 voters or more are left";
        assert_eq!(text, want);
        status.autopilot = Some(AutopilotInfo { dead_after_seconds: None, ..rules });
        let text = list(&samples::servers(), Some(&status));
        assert!(text.ends_with("one that is silent stays"), "{text}");
        assert_eq!(list(&samples::servers(), None), servers(&samples::servers()));
    }

    #[test]
    fn backups_that_fail_or_are_late_are_problems() {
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
            let mut asked = samples::asked();
            asked[0].status.as_mut().unwrap().backups = Some(backups);
            let found = told(&asked);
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
    fn a_clock_that_is_off_is_a_problem_beyond_thirty_seconds() {
        let cases = [
            (None, None),
            (Some(30_000), None),
            (Some(30_001), Some("30s ahead")),
            (Some(-90_000), Some("1m behind")),
        ];
        for (clock_off_ms, want) in cases {
            let mut asked = samples::asked();
            asked[1].info.health.as_mut().unwrap().clock_off_ms = clock_off_ms;
            let found = told(&asked);
            let named = |text: &str| found[0].starts_with(&format!("ctl-2: its clock is {text},"));
            assert_eq!(found.len(), usize::from(want.is_some()), "{found:?}");
            assert!(want.is_none_or(named), "{found:?}");
        }
    }

    #[test]
    fn parted_states_learners_and_older_releases_are_named() {
        let mut asked = samples::asked();
        assert_eq!(told(&asked), Vec::<String>::new());
        assert_eq!(notes(&samples::status(), &asked), Vec::<String>::new());
        asked[0].info.feature_level = 2;
        asked[1].info = with(Some(ServerHealth {
            well: true,
            for_ms: 0,
            silent_ms: 0,
            behind: 0,
            same_state: Some(false),
            clock_off_ms: None,
        }));
        asked[1].info.voter = false;
        let found = told(&asked);
        assert!(found.len() == 1 && found[0].contains("mesh server remove ctl-2"), "{found:?}");
        let want = [
            "ctl-2 follows, and votes once it kept up",
            "feature level 1 is in force, some servers speak 2: upgrade ctl-2, or lift \
             `feature_level` in meshd.toml there",
        ];
        assert_eq!(notes(&samples::status(), &asked), want);
    }
}
