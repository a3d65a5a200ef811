//! Tests of tokens, enrollment and server membership.

use super::*;
use crate::trust::serials_of;

fn create(world: &mut World, id: &str, grant: TokenGrant) {
    world.apply_ok(&admin(), CommandKind::CreateToken1(token(id, grant)));
}

fn join(world: &mut World, token: &str, node: &str, with: u8) -> Outcome {
    world.apply(&Principal::Anonymous, CommandKind::EnrolNode1(enrol(token, node, with)))
}

fn join_server(world: &mut World, token: &str, server: &str, with: u8) -> Outcome {
    let enrol = enrol_server(token, server, with);
    world.apply(&Principal::Anonymous, CommandKind::EnrolServer1(enrol))
}

#[test]
fn only_first_use_of_join_token_succeeds() {
    for first in [1, 2] {
        let mut world = World::new();
        create(&mut world, "t", join_node(Some("n-1"), &["web"]));
        let second = 3 - first;
        assert!(matches!(join(&mut world, "t", "n-1", first), Outcome::Done(_)));
        let loser = rejected(join(&mut world, "t", "n-1", second));
        assert_eq!(loser, Rejected::TokenUsed(START));
        assert_eq!(world.state.nodes.get("n-1").unwrap().key, key(first));
        // Retrying after a lost response succeeds, even if the token has since expired.
        world.at = START.plus(7_200_000);
        let before = world.state.nodes.clone();
        assert!(matches!(join(&mut world, "t", "n-1", first), Outcome::Done(_)));
        assert_eq!(world.state.nodes, before);
    }
}

#[test]
fn used_token_enrols_nothing_else() {
    let mut world = World::new();
    create(&mut world, "t", join_node(None, &["web"]));
    join(&mut world, "t", "n-1", 1);
    assert_eq!(rejected(join(&mut world, "t", "n-2", 1)), Rejected::TokenUsed(START));
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    assert_eq!(rejected(join(&mut world, "t", "n-1", 1)), Rejected::TokenUsed(START));
    assert!(world.state.nodes.is_empty());
}

#[test]
fn join_token_is_limited_to_its_scope() {
    let mut world = World::new();
    create(&mut world, "node", join_node(Some("n-1"), &["web"]));
    create(&mut world, "server", TokenGrant::JoinServer { server: Some(name("ctl-2")) });
    let scope = |expected: &str, found: &str| Rejected::TokenScope {
        expected: expected.to_owned(),
        found: found.to_owned(),
    };
    let cases = [
        ("unknown", join(&mut world, "nope", "n-1", 1), Rejected::TokenInvalid),
        ("other node", join(&mut world, "node", "n-2", 1), scope("node n-1", "node n-2")),
        ("for a server", join(&mut world, "server", "n-1", 1), scope("something else", "node n-1")),
        ("for the API", join(&mut world, "root", "n-1", 1), scope("something else", "node n-1")),
        (
            "server by node's",
            join_server(&mut world, "node", "ctl-2", 1),
            scope("something else", "server ctl-2"),
        ),
        (
            "other server",
            join_server(&mut world, "server", "ctl-3", 1),
            scope("server ctl-2", "server ctl-3"),
        ),
    ];
    for (case, outcome, want) in cases {
        assert_eq!(rejected(outcome), want, "{case}");
    }
    let wrong = crate::command::EnrolNode1 { secret: key(8), ..enrol("node", "n-1", 1) };
    let wrong = world.apply(&Principal::Anonymous, CommandKind::EnrolNode1(wrong));
    assert_eq!(rejected(wrong), Rejected::TokenInvalid);
    // None of these attempts consumed the token.
    assert!(matches!(join(&mut world, "node", "n-1", 1), Outcome::Done(_)));
}

#[test]
fn tokens_expire() {
    let mut world = World::new();
    create(&mut world, "t", join_node(None, &["web"]));
    let end = START.plus(3_600_000);
    world.at = end;
    assert_eq!(rejected(join(&mut world, "t", "n-1", 1)), Rejected::TokenExpired(end));
    world.at = UnixMillis(end.0 - 1);
    assert!(matches!(join(&mut world, "t", "n-1", 1), Outcome::Done(_)));
    // A token is dropped a day after expiry, when the next one is created.
    world.at = end.plus(24 * 3_600_000 + 1);
    create(&mut world, "next", join_node(None, &["web"]));
    assert!(!world.state.tokens.contains_key("t"));
    assert!(world.state.tokens.contains_key("root"), "it lasts for a year");
}

#[test]
fn token_lifetime_is_at_most_a_year() {
    let year = limits::TOKEN_SECONDS_MAX * 1000;
    let day = 24 * 3_600_000;
    for (life, good) in [(0, true), (1, true), (year, true), (year + day, false), (u64::MAX, false)]
    {
        let mut world = World::new();
        let endless = Token { expires_at: START.plus(life), ..token("t", join_node(None, &[])) };
        let outcome = world.apply(&admin(), CommandKind::CreateToken1(endless.clone()));
        assert_eq!(matches!(outcome, Outcome::Done(_)), good, "{life}: {outcome:?}");
        let CommandKind::InitMesh1(mut begin) = init(AccessMode::Enforce) else { panic!() };
        begin.token = endless;
        let outcome = World::blank().apply(&server(), CommandKind::InitMesh1(begin));
        assert_eq!(matches!(outcome, Outcome::Done(_)), good, "the first, {life}: {outcome:?}");
    }
}

#[test]
fn taken_names_and_revoked_keys_cannot_enrol() {
    let mut world = World::new();
    world.node("n-1", &["web"], 1);
    create(&mut world, "t", join_node(None, &["web"]));
    assert_eq!(rejected(join(&mut world, "t", "n-1", 2)), exists("node", "n-1"));
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    let denied = rejected(join(&mut world, "t", "n-1", 1));
    assert!(
        matches!(&denied, Rejected::Forbidden { by } if by.contains("key is denied")),
        "{denied}"
    );
    // The host generates a new key, and the token is still valid.
    assert!(matches!(join(&mut world, "t", "n-1", 2), Outcome::Done(_)));
}

#[test]
fn server_ids_are_never_reused() {
    let mut world = World::new();
    let id = |outcome: Outcome| match outcome {
        Outcome::Server { id, .. } => id,
        other => panic!("{other:?}"),
    };
    for token in ["s-2", "s-3", "s-4"] {
        create(&mut world, token, TokenGrant::JoinServer { server: None });
    }
    assert_eq!(id(join_server(&mut world, "s-2", "ctl-2", 2)), 2);
    assert_eq!(id(join_server(&mut world, "s-2", "ctl-2", 2)), 2, "repeated");
    assert_eq!(rejected(join_server(&mut world, "s-2", "ctl-2", 3)), Rejected::TokenUsed(START));
    assert_eq!(rejected(join_server(&mut world, "s-3", "ctl-2", 3)), exists("server", "ctl-2"));
    assert_eq!(id(join_server(&mut world, "s-3", "ctl-3", 3)), 3);
    world.apply_ok(&admin(), CommandKind::RemoveServer1(name("ctl-3")));
    assert_eq!(rejected(join_server(&mut world, "s-3", "ctl-3", 3)), Rejected::TokenUsed(START));
    assert_eq!(id(join_server(&mut world, "s-4", "ctl-3", 4)), 4);
}

#[test]
fn server_with_lost_disk_rejoins_under_new_id() {
    let mut world = World::new();
    let join = |server: Option<&str>| TokenGrant::JoinServer { server: server.map(name) };
    create(&mut world, "first", join(None));
    create(&mut world, "any", join(None));
    create(&mut world, "other", join(Some("ctl-3")));
    create(&mut world, "own", join(Some("ctl-2")));
    create(&mut world, "late", join(Some("ctl-2")));
    create(&mut world, "node", join_node(None, &["*"]));
    assert!(matches!(join_server(&mut world, "first", "ctl-2", 2), Outcome::Server { id: 2, .. }));
    let mut replace = |token: &str, key, id| {
        let mut enrol = enrol_server(token, "ctl-2", key);
        enrol.feature_level = 2;
        world.apply(&Principal::Anonymous, replace_server(enrol, id))
    };
    let early = rejected(replace("own", 4, 2));
    assert_eq!(
        early,
        Rejected::FeatureLevel { now: 1, found: 2 },
        "a server may not support the command"
    );
    for server in ["ctl-1", "ctl-2"] {
        world.apply_ok(&Principal::Server(name(server)), set_server_level(server, 2));
    }
    world.apply_ok(&server(), CommandKind::SetFeatureLevel1(2));
    let mut replace = |token: &str, key, id| {
        let mut enrol = enrol_server(token, "ctl-2", key);
        enrol.feature_level = 2;
        world.apply(&Principal::Anonymous, replace_server(enrol, id))
    };
    for (token, wrong) in [("any", "new name"), ("other", "server ctl-3"), ("node", "something")] {
        let error = rejected(replace(token, 4, 2));
        assert!(matches!(&error, Rejected::TokenScope { .. }), "{token}: {error}");
        assert!(error.to_string().contains(wrong), "{token}: {error}");
    }
    assert_eq!(
        rejected(replace("own", 4, 1)),
        exists("server", "ctl-2"),
        "the ID to replace is wrong"
    );
    assert!(matches!(replace("own", 4, 2), Outcome::Server { id: 3, .. }));
    assert!(matches!(replace("own", 4, 2), Outcome::Server { id: 3, .. }), "repeated");
    assert_eq!(
        rejected(replace("late", 5, 2)),
        exists("server", "ctl-2"),
        "the server has already been replaced"
    );
    assert_eq!(rejected(replace("own", 5, 3)), Rejected::TokenUsed(START));
    let denied = rejected(replace("late", 2, 3));
    assert!(
        matches!(&denied, Rejected::Forbidden { by } if by.contains("key is denied")),
        "{denied}"
    );
    assert!(world.state.revoked.iter().any(|denied| denied.what == Revoked::Key(key(2))));
    assert_eq!(world.state.server_id_last, 3);
}

#[test]
fn joining_server_must_support_active_level() {
    let mut world = World::new();
    create(&mut world, "s", TokenGrant::JoinServer { server: None });
    world.apply_ok(&server(), set_server_level("ctl-1", 2));
    world.apply_ok(&server(), CommandKind::SetFeatureLevel1(2));
    let old = rejected(join_server(&mut world, "s", "ctl-2", 2));
    assert_eq!(old, Rejected::FeatureLevel { now: 2, found: 1 });
}

#[test]
fn revoked_server_cannot_join_with_any_token() {
    let mut world = World::new();
    for token in ["s-2", "s-3", "s-4"] {
        create(&mut world, token, TokenGrant::JoinServer { server: None });
    }
    assert!(matches!(join_server(&mut world, "s-2", "ctl-2", 2), Outcome::Server { .. }));
    world.apply_ok(&admin(), CommandKind::RemoveServer1(name("ctl-2")));
    let denied = |outcome| matches!(rejected(outcome), Rejected::Forbidden { by } if by.contains("is denied"));
    assert!(denied(join_server(&mut world, "s-3", "ctl-2", 2)), "its key was denied");
    // A member with a revoked key cannot repeat its join either, because the response contains a
    // secret.
    assert!(matches!(join_server(&mut world, "s-3", "ctl-3", 3), Outcome::Server { .. }));
    world.apply_ok(&admin(), revoke(Revoked::Key(key(3))));
    assert!(denied(join_server(&mut world, "s-3", "ctl-3", 3)));
    let id = SpiffeId::server(
        &name("td.mesh.internal"),
        &world.state.mesh.as_ref().unwrap().datacenter.clone(),
        &name("ctl-4"),
    );
    world.apply_ok(&admin(), revoke(Revoked::Identity(id)));
    assert!(denied(join_server(&mut world, "s-4", "ctl-4", 4)), "its identity was denied");
}

#[test]
fn full_deny_list_drops_expired_entries() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    let old = (0..limits::REVOCATIONS_MAX as u64).map(|n| Revocation {
        what: Revoked::Serial(format!("{n:016x}")),
        at: START,
        reason: String::new(),
    });
    world.state.revoked = old.collect();
    let full = rejected(world.apply(&admin(), CommandKind::RemoveNode1(name("n-1"))));
    assert!(matches!(full, Rejected::TooMany { .. }), "{full}");
    world.at = START.plus(121 * 24 * 3_600_000);
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    assert_eq!(world.state.revoked.len(), 1);
}

/// Removed nodes cannot renew, so their entries can be dropped after a day. A node that is still
/// enrolled stays revoked for as long as it could renew.
#[test]
fn node_churn_does_not_fill_deny_list() {
    let mut world = World::new();
    world.level(2);
    world.node("n-1", &["*"], 1);
    let deny = |what| Revocation { what, at: START, reason: String::new() };
    let numbered = |n: usize| {
        let mut key = key(0);
        key.0[..8].copy_from_slice(&n.to_be_bytes());
        key
    };
    let gone = (1..limits::REVOCATIONS_MAX / 2).map(numbered);
    let pairs = gone.flat_map(|key| [Revoked::Key(key), Revoked::Serial(serials_of(&key))]);
    let kept = [Revoked::Key(key(1)), Revoked::Serial(serials_of(&key(1)))].map(deny);
    world.state.revoked = pairs.map(deny).chain(kept.clone()).collect();
    assert_eq!(world.state.revoked.len(), limits::REVOCATIONS_MAX);
    let one_more = || revoke(Revoked::Serial("77".to_owned()));
    world.at = START.plus(limits::FORGET_LEAST_MS);
    let full = rejected(world.apply(&admin(), one_more()));
    assert!(matches!(full, Rejected::TooMany { .. }), "{full}");
    world.at = START.plus(limits::FORGET_LEAST_MS + 1);
    world.apply_ok(&admin(), one_more());
    assert_eq!(world.state.revoked.len(), 3);
    assert!(kept.iter().all(|denied| world.state.revoked.contains(denied)));
}
