//! Tests of the audit log in the state.

use super::*;
use crate::audit::{AuditEntry, AuditLog};
use crate::catalog::{Health, Liveness};

fn audited() -> World {
    let mut world = World::new();
    world.level(2);
    world
}

fn entries(world: &World) -> Vec<AuditEntry> {
    let log = world.state.audit.as_deref().unwrap();
    assert_eq!(log.verify(), Ok(()));
    log.entries.values().map(|entry| AuditEntry::clone(entry)).collect()
}

fn last(world: &World) -> AuditEntry {
    entries(world).pop().unwrap()
}

#[test]
fn changes_are_audited_from_level_two_on() {
    let mut world = World::new();
    world.node("n-1", &["web"], 1);
    assert_eq!(world.state.audit, None, "a release of level 1 reads the state");
    world.level(2);
    assert_eq!(last(&world).what, "set_feature_level");
    world.node("n-2", &["web"], 2);
    let found: Vec<_> =
        entries(&world).into_iter().map(|entry| (entry.what, entry.by, entry.target)).collect();
    let want = [
        ("set_feature_level", "server:ctl-1", "mesh"),
        ("create_token", "token:root", "t-n-2"),
        ("enrol_node", "token:t-n-2", "n-2"),
    ];
    assert_eq!(found, want.map(|(a, b, c)| (a.to_owned(), b.to_owned(), c.to_owned())));
}

#[test]
fn entry_records_actor_request_before_and_after() {
    let mut world = audited();
    world.node("n-1", &["web"], 1);
    let policy = node_policy(&["web", "batch-*"]);
    let kind = CommandKind::SetNodePolicy1 { node: name("n-1"), policy };
    world.apply_ok(&admin(), with_request_id(kind));
    let entry = last(&world);
    assert_eq!(entry.request, Some(name("00aa11bb22cc33dd")));
    assert_eq!((entry.by.as_str(), entry.target.as_str()), ("token:root", "n-1"));
    assert_eq!((entry.at, entry.revision), (world.at, world.state.revision));
    let key = key(1);
    assert_eq!(entry.before, format!("key {key}, may host web"));
    assert_eq!(entry.after, format!("key {key}, may host web,batch-*"));
}

#[test]
fn no_ops_and_observations_are_not_audited() {
    let mut world = audited();
    world.node("n-1", &["web"], 1);
    world.host("n-1", "web-1", "web", &[]);
    world.apply_ok(&admin(), revoke(Revoked::Key(key(7))));
    let count = entries(&world).len();
    world.apply_ok(&admin(), revoke(Revoked::Key(key(7))));
    world.host("n-1", "web-1", "web", &[]);
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("web-1", Health::Critical)]));
    world.apply_ok(&server(), set_liveness("n-1", Liveness::Gone));
    world.apply(&operator(&["*"]), CommandKind::RemoveNode1(name("n-1")));
    assert_eq!(entries(&world).len(), count);
}

#[test]
fn request_wrapper_cannot_nest_or_grant_rights() {
    let mut world = audited();
    let delete = || CommandKind::DeleteToken1(name("root"));
    for kind in [with_request_id(with_request_id(delete())), with_request_id(delete())] {
        let by = if matches!(kind.asked().0, CommandKind::Asked1(_)) {
            admin()
        } else {
            operator(&["*"])
        };
        let reason = rejected(world.apply(&by, kind));
        assert!(matches!(reason, Rejected::Forbidden { .. }), "{reason}");
    }
    let mut old = World::new();
    let reason = rejected(old.apply(&admin(), with_request_id(delete())));
    assert!(matches!(reason, Rejected::FeatureLevel { found: 2, .. }), "{reason}");
}

#[test]
fn restore_keeps_audit_entries() {
    let mut world = audited();
    world.node("n-1", &["web"], 1);
    let backup = world.state.clone();
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    let before = entries(&world);
    world.apply_ok(&admin(), restore(2, &backup));
    let after = entries(&world);
    assert_eq!(after[..before.len()], before);
    let entry = last(&world);
    assert_eq!((entry.what.as_str(), after.len()), ("restore", before.len() + 1));
    assert!(entry.before.contains("audit log up to 4:"), "{}", entry.before);
    assert!(entry.after.contains("audit log up to 3:"), "{}", entry.after);
}

#[test]
fn node_entries_do_not_evict_admin_entries() {
    let mut world = audited();
    world.node("n-1", &["web"], 1);
    world.node("n-2", &["web"], 2);
    let before = entries(&world);
    for round in 0..limits::AUDIT_ENTRIES_MAX + 10 {
        world.host("n-1", "web-1", "web", &[("round", &round.to_string())]);
    }
    assert_eq!(entries(&world), before);
    let of_nodes = world.state.audit_nodes.clone().unwrap();
    assert_eq!((of_nodes.entries.len(), of_nodes.dropped.number), (limits::AUDIT_ENTRIES_MAX, 10));
    assert_eq!(world.state.verify_audit(), Ok(()));
    let newest = of_nodes.entries.get_max().unwrap().1.clone();
    assert_eq!((newest.by.as_str(), newest.what.as_str()), ("node:n-1", "sync_instances"));
}

/// A backup of another mesh with the same trust domain brings its own audit log. The heads of both
/// logs are recorded.
#[test]
fn replaced_log_has_its_head_recorded() {
    let mut other = World::blank();
    other.at = START.plus(1);
    other.apply_ok(&server(), init(AccessMode::Enforce));
    other.level(2);
    let mut world = audited();
    world.node("n-1", &["web"], 1);
    let (ours, theirs) = (world.state.audit.clone(), other.state.audit.clone());
    world.apply_ok(&admin(), restore(2, &other.state));
    let entry = last(&world);
    assert!(entry.before.contains(&ours.unwrap().head.to_string()), "{}", entry.before);
    assert!(entry.after.contains(&theirs.unwrap().head.to_string()), "{}", entry.after);
    let mut forged = world.state.clone();
    let log = Arc::make_mut(forged.audit.as_mut().unwrap());
    Arc::make_mut(log.entries.get_mut(&1).unwrap()).by = "token:other".to_owned();
    assert_eq!(forged.verify_audit(), Err(crate::audit::ChainError::Changed(1)));
}

#[test]
fn recreated_mesh_continues_lost_audit_log() {
    let mut lost = audited();
    lost.node("n-1", &["web"], 1);
    let mut world = World::blank();
    world.at = START.plus(1);
    world.apply_ok(&server(), init(AccessMode::Enforce));
    world.level(2);
    world.apply_ok(&admin(), restore(2, &lost.state));
    let (old, new) = (entries(&lost), entries(&world));
    assert_eq!(new[..old.len()], old);
    assert_eq!(last(&world).what, "restore");
}

#[test]
fn single_server_recovery_is_audited() {
    let mut world = audited();
    let mut enrol = enrol_server("s", "ctl-2", 2);
    enrol.feature_level = 2;
    let grant = TokenGrant::JoinServer { server: None };
    world.apply_ok(&admin(), CommandKind::CreateToken1(token("s", grant)));
    world.apply_ok(&Principal::Anonymous, CommandKind::EnrolServer1(enrol));
    let state = world.state.recovered(&name("ctl-1"), 2, 99).unwrap();
    let log: &AuditLog = state.audit.as_deref().unwrap();
    assert_eq!(log.verify(), Ok(()));
    let (_, entry) = log.entries.get_max().unwrap();
    let texts = [&entry.what, &entry.by, &entry.before, &entry.after];
    let want = ["recover", "server:ctl-1", "servers ctl-2,ctl-1", "epoch 2, server ctl-1 alone"];
    assert_eq!(texts, want);
}
