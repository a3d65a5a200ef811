//! Tests of operator logins.

use super::*;
use crate::time::UnixMillis;
use crate::trust::{Login, Role};

const HOUR: u64 = 3_600_000;

/// Returns a world with the admin tokens `a` and `b`, valid for an hour.
fn with_tokens() -> World {
    let mut world = World::new();
    world.level(2);
    for id in ["a", "b"] {
        let grant = TokenGrant::Api { role: Role::Admin };
        world.apply_ok(&admin(), CommandKind::CreateToken1(token(id, grant)));
    }
    world
}

fn token_principal(id: &str) -> Principal {
    Principal::Token { id: name(id), role: Role::Admin }
}

fn log_in(world: &mut World, token: &str, operator: &str, with: u8) -> Outcome {
    world.apply(&token_principal(token), CommandKind::LogIn1(login(token, operator, with)))
}

#[test]
fn login_is_limited_to_its_tokens_role_and_lifetime() {
    let mut world = with_tokens();
    let own = login("a", "alice", 1);
    let cases = [
        ("another's token", token_principal("b"), own.clone()),
        ("another role", token_principal("a"), Login { role: Role::Viewer, ..own.clone() }),
        ("a server", server(), own.clone()),
        ("nobody", Principal::Anonymous, own.clone()),
    ];
    for (case, by, login) in cases {
        let reason = rejected(world.apply(&by, CommandKind::LogIn1(login)));
        assert!(matches!(reason, Rejected::Forbidden { .. }), "{case}: {reason}");
    }
    // A server authenticated the token with an outdated role.
    let role = Role::Operator { services: vec![name("web")] };
    let operator = Principal::Token { id: name("a"), role: role.clone() };
    let login = Login { role, ..own.clone() };
    assert_eq!(
        rejected(world.apply(&operator, CommandKind::LogIn1(login))),
        Rejected::TokenInvalid
    );
    let long = Login { expires_at: UnixMillis(u64::MAX), ..own };
    world.apply_ok(&token_principal("a"), CommandKind::LogIn1(long));
    assert_eq!(
        world.state.logins["01"].expires_at,
        START.plus(HOUR),
        "the login expires with its token"
    );
    let root = Login { expires_at: UnixMillis(u64::MAX), ..login_of_root() };
    world.apply_ok(&admin(), CommandKind::LogIn1(root));
    assert_eq!(world.state.logins["07"].expires_at, START.plus(limits::LOGIN_MS_MAX));
}

fn login_of_root() -> Login {
    login("root", "root", 7)
}

#[test]
fn a_name_belongs_to_one_token_at_a_time() {
    let mut world = with_tokens();
    log_in(&mut world, "a", "alice", 1);
    log_in(&mut world, "a", "alice", 2);
    assert_eq!(world.state.logins.len(), 2, "one operator can log in from two machines");
    let reason = rejected(log_in(&mut world, "b", "alice", 3));
    assert_eq!(reason, exists("a login by another token as operator", "alice"));
    assert_eq!(rejected(log_in(&mut world, "a", "alice", 2)), exists("certificate", "02"));
    world.apply_ok(&admin(), CommandKind::DeleteToken1(name("a")));
    assert!(world.state.logins.is_empty(), "deleting a token ends its logins");
    log_in(&mut world, "b", "alice", 3);
    assert_eq!(world.state.logins.len(), 1);
}

#[test]
fn read_only_roles_cannot_log_in() {
    let mut world = with_tokens();
    for (id, role) in [("v", Role::Viewer), ("m", Role::Metrics)] {
        let grant = TokenGrant::Api { role: role.clone() };
        world.apply_ok(&admin(), CommandKind::CreateToken1(token(id, grant)));
        let by = Principal::Token { id: name(id), role: role.clone() };
        let login = Login { role, ..login(id, "alice", 1) };
        let reason = rejected(world.apply(&by, CommandKind::LogIn1(login)));
        assert!(matches!(reason, Rejected::Forbidden { .. }), "{id}: {reason}");
    }
}

#[test]
fn operator_logins_go_to_operator_audit_log() {
    let mut world = with_tokens();
    let role = Role::Operator { services: vec![name("web")] };
    let grant = TokenGrant::Api { role: role.clone() };
    world.apply_ok(&admin(), CommandKind::CreateToken1(token("o", grant)));
    let before = world.state.audit.clone();
    let by = Principal::Token { id: name("o"), role: role.clone() };
    world.apply_ok(&by, CommandKind::LogIn1(Login { role, ..login("o", "bob", 1) }));
    assert_eq!(world.state.audit, before);
    assert_eq!(world.state.audit_operators.as_ref().unwrap().entries[&1].what, "log_in");
}

#[test]
fn leader_clock_ahead_does_not_expire_tokens() {
    let mut world = with_tokens();
    world.apply_ok(&admin(), CommandKind::CreateToken1(token("n", join_node(None, &[]))));
    world.at = START.plus(2 * HOUR);
    world.apply_ok(&admin(), revoke(Revoked::Key(key(99))));
    world.at = START;
    log_in(&mut world, "a", "alice", 1);
    assert_eq!(world.state.logins["01"].expires_at, START.plus(HOUR));
    world.apply_ok(&Principal::Anonymous, CommandKind::EnrolNode1(enrol("n", "web-1", 1)));
    assert_eq!(world.state.clock, START.plus(2 * HOUR), "the state's clock never goes backwards");
}

#[test]
fn revoked_operator_cannot_log_in() {
    let mut world = with_tokens();
    world.apply_ok(
        &admin(),
        revoke(Revoked::Identity(name("spiffe://td.mesh.internal/operator/alice"))),
    );
    world.apply_ok(&admin(), revoke(Revoked::Key(key(4))));
    for (operator, with) in [("alice", 1), ("bob", 4)] {
        let reason = rejected(log_in(&mut world, "a", operator, with));
        assert!(matches!(reason, Rejected::Forbidden { .. }), "{operator}: {reason}");
    }
    log_in(&mut world, "a", "bob", 1);
    assert_eq!(world.state.logins.len(), 1);
}

#[test]
fn logins_are_limited_and_expired_ones_are_evicted() {
    let mut world = with_tokens();
    for with in 1..=limits::LOGINS_PER_TOKEN_MAX {
        log_in(&mut world, "root", "root", u8::try_from(with).unwrap());
    }
    assert!(matches!(rejected(log_in(&mut world, "root", "root", 200)), Rejected::TooMany { .. }));
    world.at = START.plus(HOUR);
    let new = Login { expires_at: START.plus(2 * HOUR), ..login("root", "root", 200) };
    world.apply_ok(&admin(), CommandKind::LogIn1(new));
    assert_eq!(world.state.logins.len(), 1);
    let reason = rejected(log_in(&mut world, "a", "alice", 1));
    assert!(matches!(reason, Rejected::TokenExpired(_)), "{reason}");
}

#[test]
fn restore_does_not_revive_logins() {
    let mut world = with_tokens();
    log_in(&mut world, "a", "alice", 1);
    let backup = world.state.clone();
    world.apply_ok(&admin(), CommandKind::DeleteToken1(name("a")));
    world.apply_ok(&admin(), restore(2, &backup));
    assert!(world.state.logins.is_empty());
}
