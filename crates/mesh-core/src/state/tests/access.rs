//! Tests of the mesh-wide access mode.

use super::*;
use crate::audit::AuditScope;

fn set_access(mode: AccessMode) -> CommandKind {
    CommandKind::SetAccess1 { mode }
}

#[test]
fn mode_change_needs_admin_and_level_3_and_is_audited() {
    let enforce = || set_access(AccessMode::Enforce);
    let mut world = World::with_access(AccessMode::Audit);
    world.level(2);
    let early = rejected(world.apply(&admin(), enforce()));
    assert_eq!(early, Rejected::FeatureLevel { now: 2, found: 3 });
    world.level(3);
    for by in [operator(&["*"]), agent("n-1"), server(), Principal::Anonymous] {
        let reason = rejected(world.apply(&by, enforce()));
        assert_eq!(reason, Rejected::Forbidden { by: by.to_string() });
    }
    assert_eq!(world.state.level(), 2);
    world.apply_ok(&admin(), with_request_id(enforce()));
    assert_eq!(world.state.mesh.as_ref().unwrap().access, AccessMode::Enforce);
    assert_eq!(world.state.level(), 3, "older releases cannot read the state");
    let log = world.state.audit_log(AuditScope::Admins).unwrap().clone();
    let (_, said) = log.entries.get_max().unwrap();
    let texts = [&said.what, &said.target, &said.before, &said.after].map(String::as_str);
    assert_eq!(texts, ["set_access", "mesh", "audit", "enforce"]);
    world.apply_ok(&admin(), enforce());
    assert_eq!(
        world.state.audit_log(AuditScope::Admins),
        Some(&log),
        "setting the same mode adds no audit entry"
    );
}

#[test]
fn services_without_allow_are_listed() {
    let mut world = World::with_access(AccessMode::Audit);
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i-1", "bare", &[]);
    world.host("n-1", "i-2", "open", &[]);
    world.policy(
        "a.toml",
        "[service.own]\naccess = \"enforce\"\n\n[service.silent]\nprotocol = \"http\"\n\n\
         [[allow.open]]\nfrom = [\"web\"]\n\n[[deny.shut]]\nfrom = [\"web\"]\n\n\
         [[allow.tried]]\nfrom = [\"web\"]\nmode = \"audit\"\n",
    );
    let want = ["bare", "shut", "silent", "tried"].map(name::<ServiceName>);
    assert_eq!(world.state.services_without_allow(), want);
}
