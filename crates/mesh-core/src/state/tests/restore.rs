//! Tests of restoring backups and of recovery.

use super::*;

fn restore_error(world: &mut World, epoch: u64, backup: &MeshState) -> String {
    rejected(world.apply(&admin(), restore(epoch, backup))).to_string()
}

#[test]
fn restore_needs_higher_epoch_and_same_trust_domain() {
    let mut world = World::new();
    let backup = world.state.clone();
    let blank = restore_error(&mut world, 2, &MeshState::default());
    assert_eq!(blank, "the backup cannot be restored: it contains no initialised mesh");
    assert!(restore_error(&mut world, 1, &backup).ends_with("epoch 1 is not above 1"));
    let newer = MeshState { revision: Revision::new(7, 1), ..backup.clone() };
    assert!(restore_error(&mut world, 7, &newer).ends_with("epoch 7 is not above 7"));
    let mut other = backup.clone();
    let mesh = Arc::make_mut(other.mesh.as_mut().unwrap());
    mesh.trust_domain = name("other.internal");
    assert!(
        restore_error(&mut world, 2, &other)
            .ends_with("is other.internal, expected td.mesh.internal")
    );
}

#[test]
fn restore_raises_epoch_and_marks_everything_changed() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i", "web", &[]);
    world.policy("a.toml", "[[allow.web]]\nfrom = [\"*\"]\n");
    let backup = world.state.clone();
    world.policy("a.toml", "");
    world.host("n-1", "j", "orders", &[]);
    let before = world.state.revision;
    world.apply_ok(&admin(), restore(5, &backup));
    let now = world.state.revision;
    assert_eq!(now, Revision::new(5, world.index));
    assert!(now > before);
    assert_eq!(
        world.state.policy.version, 3,
        "the version is above both the backup's and the current one"
    );
    for service in ["web", "orders"] {
        for key in [
            crate::resource::ResourceKey::Access(name(service)),
            crate::resource::ResourceKey::Endpoints(name(service)),
        ] {
            let modified = crate::compile::modified(&world.state, &key);
            assert!(modified > before, "{key:?} is at {modified}");
        }
    }
    assert_eq!(world.state.trust_modified, now);
    assert_eq!(world.state.nodes, backup.nodes);
    assert!(!world.state.services.contains_key("orders"));
    assert_eq!(world.invariant_violation(), None);
    world.apply_ok(&admin(), CommandKind::DeleteToken1(name("t-n-1")));
    assert_eq!(world.state.revision, Revision::new(5, world.index), "the epoch stays");
}

#[test]
fn restore_into_same_mesh_needs_no_history() {
    let mut world = World::new();
    world.level(2);
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i", "web", &[]);
    world.policy("a.toml", "[[allow.web]]\nfrom = [\"*\"]\n");
    let backup = world.state.clone();
    world.policy("a.toml", "");
    let mut bare = backup.clone();
    bare.strip_history();
    assert!(bare.policy.versions.is_empty() && !backup.policy.versions.is_empty());
    assert!(bare.audit_logs().all(|log| log.entries.is_empty()));
    assert_eq!(bare.verify_audit(), Ok(()));
    let restored = |backup: &MeshState| {
        let mut world = World { state: world.state.clone(), index: world.index, at: world.at };
        world.apply_ok(&admin(), restore(2, backup));
        world.state
    };
    assert_eq!(restored(&bare), restored(&backup));
}

#[test]
fn restore_keeps_current_tokens_and_revocations() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    for id in ["used", "deleted"] {
        world.apply_ok(&admin(), CommandKind::CreateToken1(token(id, join_node(None, &["*"]))));
    }
    let backup = world.state.clone();
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    world.apply_ok(&admin(), CommandKind::DeleteToken1(name("deleted")));
    world.apply_ok(&Principal::Anonymous, CommandKind::EnrolNode1(enrol("used", "n-2", 2)));
    world.apply_ok(&admin(), CommandKind::CreateToken1(token("later", join_node(None, &["*"]))));
    let (tokens, revoked) = (world.state.tokens.clone(), world.state.revoked.clone());
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(world.state.tokens, tokens);
    assert_eq!(world.state.revoked, revoked);
    let replay = CommandKind::EnrolNode1(enrol("used", "n-3", 3));
    assert_eq!(rejected(world.apply(&Principal::Anonymous, replay)), Rejected::TokenUsed(START));
}

#[test]
fn restore_keeps_current_node_policies() {
    for (level, hosted) in [(2, 2), (3, 1)] {
        let mut world = World::new();
        world.level(level);
        world.node("n-1", &["*"], 1);
        world.host("n-1", "a", "web", &[]);
        world.host("n-1", "b", "payments", &[]);
        let backup = world.state.clone();
        let policy = node_policy(&["web"]);
        let set = CommandKind::SetNodePolicy1 { node: name("n-1"), policy: policy.clone() };
        world.apply_ok(&admin(), set);
        world.apply_ok(&admin(), restore(2, &backup));
        let node = name("n-1");
        assert_eq!(world.state.instances_on(&node).count(), hosted, "level {level}");
        assert_eq!(world.state.nodes[&node].policy == policy, level > 2);
        assert_eq!(world.invariant_violation(), None);
    }
}

#[test]
fn restore_keeps_current_access_mode() {
    let mode = |state: &MeshState| state.mesh.as_ref().unwrap().access;
    let mut world = World::with_access(AccessMode::Audit);
    world.level(3);
    let backup = world.state.clone();
    world.apply_ok(&admin(), CommandKind::SetAccess1 { mode: AccessMode::Enforce });
    let changed = world.state.access_modified;
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(mode(&world.state), AccessMode::Enforce);
    assert_eq!((world.state.access_modified, world.state.level()), (changed, 3));
    // A different mesh takes the backup's mode.
    let mut world = World::blank();
    world.at = START.plus(1);
    world.apply_ok(&server(), init(AccessMode::Enforce));
    world.level(3);
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(mode(&world.state), AccessMode::Audit);
}

#[test]
fn restore_into_recreated_mesh_brings_backup_tokens() {
    let mut lost = World::new();
    lost.apply_ok(
        &admin(),
        CommandKind::CreateToken1(token(
            "kept",
            TokenGrant::Api { role: crate::trust::Role::Viewer },
        )),
    );
    let mut world = World::blank();
    world.at = START.plus(1);
    world.apply_ok(&server(), init(AccessMode::Enforce));
    let own = world.state.tokens.get("root").cloned();
    world.apply_ok(&admin(), restore(2, &lost.state));
    assert!(
        world.state.server_id_last > 1000,
        "IDs of servers that joined after the backup are skipped"
    );
    assert!(world.state.tokens.contains_key("kept"));
    assert_eq!(world.state.tokens.get("root").cloned(), own, "the current admin token is kept");
}

#[test]
fn server_ids_are_not_reused_after_restore() {
    let mut world = World::new();
    let backup = world.state.clone();
    let enrol = |world: &mut World, id: &str, name_: &str, with| {
        let grant = TokenGrant::JoinServer { server: None };
        world.apply_ok(&admin(), CommandKind::CreateToken1(token(id, grant)));
        let kind = CommandKind::EnrolServer1(enrol_server(id, name_, with));
        match world.apply_ok(&Principal::Anonymous, kind) {
            Outcome::Server { id, .. } => id,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(enrol(&mut world, "s-2", "ctl-2", 2), 2);
    world.apply_ok(&admin(), CommandKind::RemoveServer1(name("ctl-2")));
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(world.state.servers.len(), 1, "the current servers are kept");
    assert_eq!(enrol(&mut world, "s-3", "ctl-2", 3), 3);
}

#[test]
fn restore_rebuilds_policy_index() {
    let mut world = World::new();
    world.policy("a.toml", "[[deny.web]]\nfrom = [\"*\"]\n");
    let mut backup = world.state.clone();
    backup.policy.services = OrdMap::new();
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(world.invariant_violation(), None);
    assert_eq!(world.state.policy.services.get("web").unwrap().rules.len(), 1);
}

#[test]
fn backup_with_huge_counters_is_rejected() {
    // If this were accepted, the next apply or server enrollment would overflow on every replica.
    let mut world = World::new();
    let mut versions = world.state.clone();
    versions.policy.version = u64::MAX;
    assert!(restore_error(&mut world, 2, &versions).contains("it has a counter of"));
    let ids = MeshState { server_id_last: u64::MAX, ..world.state.clone() };
    assert!(restore_error(&mut world, 2, &ids).contains("it has a counter of"));
    let backup = world.state.clone();
    assert!(restore_error(&mut world, u64::MAX, &backup).contains("it has a counter of"));
    world.level(2);
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i", "web", &[]);
    world.apply_ok(&admin(), request_anchor());
    let backup = world.state.clone();
    type Spoil = fn(&mut MeshState);
    let spoils: [Spoil; 3] = [
        |state| Arc::make_mut(state.audit.as_mut().unwrap()).head.number = u64::MAX,
        |state| Arc::make_mut(state.audit_nodes.as_mut().unwrap()).head.number = u64::MAX,
        |state| Arc::make_mut(state.ca.as_mut().unwrap()).rotations = u64::MAX,
    ];
    for (which, spoil) in spoils.into_iter().enumerate() {
        let mut spoilt = backup.clone();
        spoil(&mut spoilt);
        assert!(restore_error(&mut world, 2, &spoilt).contains("it has a counter of"), "{which}");
    }
    world.apply_ok(&admin(), restore(2, &backup));
}

#[test]
fn recovery_removes_and_revokes_other_servers() {
    let mut world = World::new();
    world.node("n-1", &["web"], 1);
    world.host("n-1", "web-1", "web", &[]);
    for (token, server, with) in [("s-2", "ctl-2", 2), ("s-3", "ctl-3", 3)] {
        let join = server_join_token(token);
        world.apply_ok(&admin(), CommandKind::CreateToken1(join));
        let enrol = CommandKind::EnrolServer1(enrol_server(token, server, with));
        assert!(matches!(world.apply(&Principal::Anonymous, enrol), Outcome::Server { .. }));
    }
    let before = world.state.clone();
    let after = before.recovered(&name("ctl-2"), 5, 99).unwrap();
    assert_eq!(after.revision, Revision::new(5, 99));
    assert_eq!(after.servers.keys().map(ToString::to_string).collect::<Vec<_>>(), ["ctl-2"]);
    let denied = |server: &str| {
        let key = before.servers[&name::<ServerName>(server)].key;
        after.revoked.iter().any(|denied| denied.what == Revoked::Key(key))
    };
    assert_eq!(["ctl-1", "ctl-2", "ctl-3"].map(denied), [true, false, true]);
    // A server that joined after this state was saved has ID 4 or higher.
    assert_eq!(after.server_id_last, before.server_id_last + limits::SERVER_IDS_SKIPPED);
    assert_eq!(after.tokens, before.tokens);
    assert!(after.services.values().all(|entry| entry.modified == after.revision));
    assert!(after.nodes.values().all(|node| node.modified == after.revision));
    assert!(matches!(before.recovered(&name("ctl-2"), 1, 99), Err(Rejected::Restore(_))));
    assert!(matches!(before.recovered(&name("ctl-9"), 5, 99), Err(Rejected::NotFound { .. })));
}

#[test]
fn new_server_recovers_lost_mesh_under_unused_id() {
    let world = World::new();
    let lost = ServerRecord::clone(&world.state.servers[&name::<ServerName>("ctl-1")]);
    let me = ServerRecord { key: key(9), ..lost.clone() };
    let state = world.state.with_newcomer(me).unwrap();
    let me = &state.servers[&name::<ServerName>("ctl-1")];
    assert_eq!((me.id, me.key), (lost.id + limits::SERVER_IDS_SKIPPED, key(9)));
    let denied = |what: Revoked| state.revoked.iter().any(|denied| denied.what == what);
    assert!(denied(Revoked::Key(lost.key)) && !denied(Revoked::Key(me.key)));
    let alone = state.recovered(&name("ctl-1"), 7, 1).unwrap();
    assert_eq!(alone.servers.len(), 1);
    assert!(alone.server_id_last > me.id, "the next server gets a new ID");
}

fn server_join_token(id: &str) -> Token {
    token(id, TokenGrant::JoinServer { server: None })
}
