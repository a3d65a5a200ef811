//! Finds servers whose state has diverged, and decides whether removing one is safe.
//!
//! States are compared only at the same log index. The leader does that every second, and reports a
//! difference once it has repeated. It may be the faulty one itself, so a server is wrong only if it
//! differs from a majority of the voters.

use mesh_core::api::ServerStatus;

use super::problems::Problem;
use super::render::QueriedServer;

pub(super) fn problems(servers: &[QueriedServer]) -> Vec<Problem> {
    let verdict = |server: &QueriedServer| server.info.health.as_ref()?.same_state;
    let differing: Vec<_> =
        servers.iter().filter(|server| verdict(server) == Some(false)).collect();
    if differing.is_empty() {
        return unconfirmed_difference(servers).into_iter().collect();
    }
    let voters: Vec<_> = servers.iter().filter(|server| server.info.voter).collect();
    let agreeing =
        voters.iter().filter(|voter| verdict(voter) == Some(true) && voter.status.is_some());
    if agreeing.count() * 2 > voters.len() {
        return differing.into_iter().map(outvoted).collect();
    }
    let differing_voters = differing.iter().filter(|server| server.info.voter).count();
    let step = if differing_voters * 2 > voters.len() {
        "the leader may be the faulty one, so let another compare with `mesh server transfer`"
    } else if voters.iter().any(|voter| verdict(voter).is_none() || voter.status.is_none()) {
        "first bring back the other servers, so that a majority shows which state is right"
    } else {
        "no majority shows which state is right, so look for disk and memory errors on these hosts"
    };
    let names: Vec<_> = differing.iter().map(|server| server.info.name.as_str()).collect();
    let found = format!(
        "the state of {} differs from the leader's at the same log entry",
        names.join(", ")
    );
    vec![with_fix(found, format!("remove no server yet: {step}"))]
}

/// The voters that agree are a majority, so they keep the quorum without `server`.
fn outvoted(server: &QueriedServer) -> Problem {
    let name = &server.info.name;
    with_fix(
        format!("{name}: its state differs from the leader's at the same log entry"),
        format!(
            "remove it with `mesh server remove {name}`, rejoin it with a new token, and report this as a bug"
        ),
    )
}

/// Returns a difference between the servers' own responses, which no leader has confirmed.
fn unconfirmed_difference(servers: &[QueriedServer]) -> Option<Problem> {
    let responding =
        || servers.iter().filter_map(|server| Some((&server.info.name, server.status.as_ref()?)));
    let differ = |a: &ServerStatus, b: &ServerStatus| {
        (a.revision.epoch, a.applied_index) == (b.revision.epoch, b.applied_index)
            && a.state_hash != b.state_hash
    };
    responding().find_map(|(name, status)| {
        let (other, _) = responding().find(|(_, other)| differ(status, other))?;
        Some(with_fix(
            format!(
                "the states of {name} and {other} differ at log entry {}",
                status.applied_index
            ),
            "remove no server yet: run `mesh status` again, once a leader has compared all of them"
                .to_owned(),
        ))
    })
}

fn with_fix(found: String, fix: String) -> Problem {
    let advice = format!(": {fix}");
    Problem::new(found, fix).with_advice(advice)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::commands::samples;

    fn server(number: usize) -> QueriedServer {
        let mut server = samples::queried_servers().remove(1);
        server.info.name = format!("s{number}").parse().unwrap();
        server
    }

    fn lines(servers: &[QueriedServer]) -> String {
        problems(servers).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn another_server_at_an_address_does_not_speak_for_it() {
        let clone = QueriedServer::new(server(1).info, Ok(samples::status()));
        assert!(clone.status.is_none() && clone.error.unwrap().contains("a clone of it"));
    }

    #[test]
    fn only_equal_log_positions_are_compared() {
        let at = |number, applied_index, hash: &str| {
            let status =
                ServerStatus { applied_index, state_hash: hash.to_owned(), ..samples::status() };
            QueriedServer { status: Some(status), ..server(number) }
        };
        // The revision is the same, as it is during writes to the KV store.
        assert_eq!(lines(&[at(0, 7, "x"), at(1, 8, "y"), at(2, 9, "z")]), "");
        let found = lines(&[at(0, 7, "x"), at(1, 8, "y"), at(2, 8, "z")]);
        assert!(
            found.starts_with("the states of s1 and s2 differ at log entry 8: remove no server"),
            "{found}"
        );
    }

    /// The first server leads. Each of the others agrees with it (`=`), differs (`x`), has not been
    /// compared (`?`), or agreed and no longer responds (`-`).
    fn cluster(others: &str) -> Vec<QueriedServer> {
        let with_verdict = |(number, verdict)| {
            let mut server = server(number);
            server.info.health.as_mut().unwrap().same_state =
                (verdict != '?').then_some(verdict != 'x');
            server.status.take_if(|_| verdict == '-');
            server
        };
        ['='].into_iter().chain(others.chars()).enumerate().map(with_verdict).collect()
    }

    #[test]
    fn remedy_fits_the_vote() {
        let cases = [
            ("=x", "mesh server remove s2"),
            ("xx", "mesh server transfer"),
            ("?x", "bring back the other servers"),
            ("-x", "bring back the other servers"),
            ("x", "look for disk and memory errors"),
        ];
        for (others, expected) in cases {
            let found = lines(&cluster(others));
            assert!(found.contains(expected), "{others}: {found}");
        }
    }

    #[test]
    fn advised_removals_never_cost_the_quorum() {
        let mut clusters = vec![String::new()];
        for _ in 0..6 {
            let longer =
                |others: &String| ['=', 'x', '?', '-'].map(|next| format!("{others}{next}"));
            clusters = clusters.iter().flat_map(longer).collect();
            for others in &clusters {
                let found = lines(&cluster(others));
                assert_eq!(found.is_empty(), !others.contains('x'), "{others}");
                let (voters, agreeing) = (others.len() + 1, others.matches('=').count() + 1);
                assert!(
                    !found.contains("server remove") || agreeing * 2 > voters,
                    "{others}: {found}"
                );
            }
        }
    }
}
