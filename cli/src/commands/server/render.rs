//! The text output of `mesh server`.

use mesh_core::api::{AutopilotInfo, ServerHealth, ServerInfo, ServerStatus};

use crate::output::table;
use crate::util::time::coarse;

/// Formats the table of servers.
pub(crate) fn servers(servers: &[ServerInfo]) -> String {
    let rows = servers.iter().map(|server| {
        vec![
            server.name.to_string(),
            role(server).to_owned(),
            health(server.health.as_ref()),
            server.id.to_string(),
            server.feature_level.to_string(),
            server.api_address.clone(),
            server.raft_address.clone(),
        ]
    });
    table(&["SERVER", "ROLE", "HEALTH", "ID", "LEVEL", "API", "RAFT"], rows)
}

/// Formats the table of servers, followed by the autopilot settings.
pub(super) fn list(members: &[ServerInfo], leader: Option<&ServerStatus>) -> String {
    let autopilot = leader.and_then(|status| Some((status, status.autopilot.as_ref()?)));
    let autopilot =
        autopilot.map(|(status, rules)| format!("\n\n{}", autopilot_summary(status, rules)));
    format!("{}{}", servers(members), autopilot.unwrap_or_default())
}

fn autopilot_summary(status: &ServerStatus, autopilot: &AutopilotInfo) -> String {
    let AutopilotInfo { dead_after_seconds, stable_after_seconds, voters_min } = autopilot;
    let dead = match dead_after_seconds {
        Some(seconds) => format!(
            "a server that is unreachable for {} is removed, as long as at least {voters_min} voters remain",
            coarse(seconds * 1000)
        ),
        None => "unreachable servers are never removed".to_owned(),
    };
    format!(
        "autopilot of {}: a new server becomes a voter after keeping up for {}; {dead}",
        status.server,
        coarse(stable_after_seconds * 1000),
    )
}

pub(crate) fn role(server: &ServerInfo) -> &'static str {
    match (server.leader, server.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    }
}

/// Formats a server's health as seen by the leader.
fn health(health: Option<&ServerHealth>) -> String {
    let Some(health) = health else { return "unknown".to_owned() };
    let ServerHealth { well, for_ms, silent_ms, behind, same_state, clock_off_ms: _ } = health;
    match (well, same_state) {
        (_, Some(false)) => "diverged".to_owned(),
        (true, _) => format!("healthy for {}", coarse(*for_ms)),
        (false, _) if *silent_ms >= UNREACHABLE_AFTER_MS => {
            format!("unreachable for {}", coarse(*silent_ms))
        }
        (false, _) if *behind > 0 => format!("behind by {behind}"),
        (false, _) => "no contact yet".to_owned(),
    }
}

/// A server that responded within this time is not shown as unreachable.
const UNREACHABLE_AFTER_MS: u64 = 5_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples;

    #[test]
    fn health_reflects_the_leaders_view() {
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
            (Some(base.clone()), "healthy for 3m"),
            (Some(ServerHealth { same_state: Some(false), ..base.clone() }), "diverged"),
            (
                Some(ServerHealth { well: false, silent_ms: 7_400_000, ..base.clone() }),
                "unreachable for 2h",
            ),
            (Some(ServerHealth { well: false, behind: 812, ..base.clone() }), "behind by 812"),
            (Some(ServerHealth { well: false, ..base }), "no contact yet"),
        ];
        for (given, want) in cases {
            assert_eq!(health(given.as_ref()), want);
        }
    }

    #[test]
    fn list_ends_with_autopilot_settings() {
        let mut status = samples::status();
        let rules = AutopilotInfo {
            dead_after_seconds: Some(259_200),
            stable_after_seconds: 10,
            voters_min: 3,
        };
        status.autopilot = Some(rules.clone());
        let text = list(&samples::servers(), Some(&status));
        let want = "SERVER  ROLE    HEALTH          ID  LEVEL  API            RAFT
ctl-1   leader  healthy for 3m  1   1      10.0.0.1:7300  10.0.0.1:7301
ctl-2   voter   healthy for 3m  2   1      10.0.0.2:7300  10.0.0.2:7301

autopilot of ctl-2: a new server becomes a voter after keeping up for 10s; a server that is unreachable for 3d is removed, as long as at least 3 voters remain";
        assert_eq!(text, want);
        status.autopilot = Some(AutopilotInfo { dead_after_seconds: None, ..rules });
        let text = list(&samples::servers(), Some(&status));
        assert!(text.ends_with("unreachable servers are never removed"), "{text}");
        assert_eq!(list(&samples::servers(), None), servers(&samples::servers()));
    }
}
