//! API tests for control servers: health, removal, rejoining and backups.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::api::{
    CaStepAction, CaStepRequest, CreateTokenRequest, JoinServerRequest, RotateRequest, ServerInfo,
    SetAccessRequest, TokenPurpose, TransferRequest,
};
use mesh_core::audit::AuditScope;
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::policy::AccessMode;
use mesh_core::revision::Revision;
use mesh_core::rotation::Scope;
use mesh_core::trust::Role;
use mesh_net::client::{ClientBuilder, ClientError, ReadOptions, Trust};
use mesh_net::token::{JoinToken, Secret};
use mesh_net::{clock, csr};
use mesh_raft::{Clock, decode_backup, inspect};

use super::cluster::{
    add_server, add_server_at_level, join_without_starting, member_config, start_first_server,
    until, voters,
};
use super::world::{TestServer, init_options};
use crate::bootstrap::init::{InitOptions, init};
use crate::bootstrap::rescue::admin_token;
use crate::ca::WrapKey;
use crate::config::Backups;
use crate::controllers::ca_rotation::ROTATE_EVERY;
use crate::{Deps, RunError, start};

const LIMIT: Duration = Duration::from_secs(30);

async fn list(world: &TestServer) -> Vec<ServerInfo> {
    world.admin.servers(ReadOptions::stale()).await.unwrap().value
}

async fn server_info(world: &TestServer, name: &str) -> ServerInfo {
    list(world).await.into_iter().find(|one| one.name.as_str() == name).unwrap()
}

/// Joins as `name` with a new key, without starting a server.
async fn join_as(world: &TestServer, name: &str) -> Result<u64, ClientError> {
    let token = world.token(TokenPurpose::Server { name: Some(name.parse().unwrap()) }).await;
    let token: JoinToken = token.parse().unwrap();
    let (_, csr_pem) = csr::generate().unwrap();
    let request = JoinServerRequest {
        token: token.id.clone(),
        secret: token.secret_hex().to_string(),
        name: name.parse().unwrap(),
        api_address: "127.0.0.1:1".to_owned(),
        raft_address: "127.0.0.1:1".to_owned(),
        csr_pem,
        wrap_key: WrapKey::generate().unwrap().public_hex(),
        feature_level: FEATURE_LEVEL,
    };
    let pinned = ClientBuilder::new([world.address.clone()]).trust(Trust::Pin(token.ca));
    pinned.build().unwrap().join_server(&request).await.map(|answer| answer.id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_report_peer_health_and_removal_keeps_quorum() {
    let a = start_first_server().await;
    let b = add_server(&a, "ctl-2").await;
    let c = add_server(&a, "ctl-3").await;
    until("three voters", LIMIT, async || voters(&a).await == 3).await;
    let all_well = async |world: &TestServer| {
        let all = list(world).await;
        let well = |one: &ServerInfo| {
            let health = one.health.as_ref();
            health.is_some_and(|health| health.well && health.same_state == Some(true))
        };
        all.len() == 3 && all.iter().all(well)
    };
    for world in [&a, &b, &c] {
        until("every server reports all servers healthy", LIMIT, async || all_well(world).await)
            .await;
    }
    let status = b.admin.status().await.unwrap().value;
    let autopilot = status.autopilot.unwrap();
    assert_eq!((autopilot.dead_after_seconds, autopilot.voters_min), (Some(259_200), 3));
    assert_eq!(status.backups, None);

    // With one server down, neither of the others can be removed, but the one that is down can.
    let to = TransferRequest { to: Some("ctl-1".parse().unwrap()) };
    a.admin.transfer(&to).await.unwrap();
    let dir = c.stop_keeping().await;
    until("ctl-3 is reported unreachable", LIMIT, async || {
        server_info(&b, "ctl-3")
            .await
            .health
            .is_some_and(|health| !health.well && health.silent_ms > 5_000)
    })
    .await;
    let refused = b.admin.remove_server(&"ctl-2".parse().unwrap()).await.unwrap_err();
    assert!(refused.has_code("not_done"), "{refused}");
    let text = refused.to_string();
    assert!(
        text.contains("2 voters, of which 1 would respond but a quorum needs 2: ctl-3"),
        "{text}"
    );
    let to = TransferRequest { to: Some("ctl-3".parse().unwrap()) };
    let refused = a.admin.transfer(&to).await.unwrap_err().to_string();
    assert!(refused.contains("ctl-3 does not respond"), "{refused}");
    let refused = join_as(&a, "ctl-2").await.unwrap_err();
    assert!(
        refused.has_code("exists") && refused.to_string().contains("is responding"),
        "{refused}"
    );
    b.admin.remove_server(&"ctl-3".parse().unwrap()).await.unwrap();
    assert_eq!((voters(&a).await, list(&a).await.len()), (2, 2));
    let log = a.admin.audit(0, AuditScope::Admins, ReadOptions::consistent()).await.unwrap().value;
    let removed = log.entries.iter().find(|entry| entry.what == "remove_server").unwrap();
    assert!(removed.by.starts_with("token:") && removed.request.is_some(), "{removed:?}");
    drop(dir);
    b.stop().await;
    a.stop().await;
}

/// Runs two releases in one mesh, as during an upgrade: new features wait until the last server is
/// upgraded. A server that lost its disk then replaces itself, and autopilot removes its old Raft
/// member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_raises_level_and_server_with_lost_disk_rejoins() {
    let dir = tempfile::tempdir().unwrap();
    let config = member_config(dir.path(), "ctl-1");
    let options = InitOptions { config: config.clone(), level: 1, ..init_options(dir.path()) };
    init(options).await.unwrap();
    let a = TestServer::start_at(dir, config.clone(), 1).await;
    let join = async |name: &str, level| {
        let dir = tempfile::tempdir().unwrap();
        let config = member_config(dir.path(), name);
        add_server_at_level(&a, dir, config, level).await
    };
    let (b, c) = (join("ctl-2", 2).await, join("ctl-3", 2).await);
    until("three voters", LIMIT, async || voters(&a).await == 3).await;
    assert_eq!(
        (
            server_info(&a, "ctl-1").await.feature_level,
            server_info(&a, "ctl-2").await.feature_level
        ),
        (1, 2)
    );
    drop(c.stop_keeping().await);
    until("ctl-3 is reported unreachable", LIMIT, async || {
        server_info(&a, "ctl-3").await.health.is_some_and(|health| !health.well)
    })
    .await;
    let early = join_as(&b, "ctl-3").await.unwrap_err();
    assert!(early.has_code("exists"), "the active feature level is 1: {early}");
    assert_eq!(b.admin.status().await.unwrap().value.feature_level, 1);
    let enforce = SetAccessRequest { mode: AccessMode::Enforce, dry_run: true };
    let early = b.admin.set_access(&enforce).await.unwrap_err();
    assert!(early.has_code("feature_level"), "the dry run must already fail: {early}");

    let dir = a.stop_keeping().await;
    let a = TestServer::start_at(dir, config, 2).await;
    until("the level rises", LIMIT, async || {
        let status = b.admin.status().await;
        status.is_ok_and(|status| status.value.feature_level == 2)
    })
    .await;
    // The server has lost its disk, including its key and its vote.
    let before = server_info(&a, "ctl-3").await;
    until("ctl-3 is reported unreachable", LIMIT, async || {
        server_info(&a, "ctl-3").await.health.is_some_and(|health| health.silent_ms > 5_000)
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let new = member_config(dir.path(), "ctl-3");
    let c = add_server_at_level(&a, dir, new, 2).await;
    until("three voters, the lost one not among them", LIMIT, async || {
        let (now, members) = (server_info(&a, "ctl-3").await, a.server.node.members());
        let ids: Vec<u64> = members.iter().filter(|one| one.voter).map(|one| one.id).collect();
        now.voter && now.id != before.id && ids.len() == 3 && !ids.contains(&before.id)
    })
    .await;
    assert_eq!(server_info(&a, "ctl-3").await.id, 4, "ids are never used twice");
    c.stop().await;
    b.stop().await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_start_a_day_after_joining_is_rejected() {
    let a = start_first_server().await;
    let dir = tempfile::tempdir().unwrap();
    let config = member_config(dir.path(), "ctl-2");
    join_without_starting(&a, dir.path(), &config, FEATURE_LEVEL).await;
    let late: Clock = Arc::new(|| clock::now().plus(25 * 3_600_000));
    let refused = start(config, Deps { clock: late, ..Deps::default() }).await.err().unwrap();
    assert!(matches!(refused, RunError::NeverTakenIn(_)), "{refused}");
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_backups_are_written_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = member_config(dir.path(), "ctl-1");
    let folder = dir.path().join("backups");
    let every = Duration::from_secs(3600);
    config.backups = Some(Backups { folder: folder.clone(), every, keep: 2 });
    let options = InitOptions { config: config.clone(), ..init_options(dir.path()) };
    init(options).await.unwrap();
    let world = TestServer::start(dir, config.clone()).await;
    let told =
        async |world: &TestServer| world.admin.status().await.unwrap().value.backups.unwrap();
    until("the first backup", LIMIT, async || told(&world).await.last.is_some()).await;
    let info = told(&world).await;
    let last = info.last.unwrap();
    assert_eq!((info.every_seconds, info.keep, info.error), (3600, 2, None));
    let bytes = std::fs::read(&last.file).unwrap();
    assert_eq!(bytes.len() as u64, last.bytes);
    let seen = inspect(&bytes).unwrap();
    assert_eq!((seen.servers, Some(seen.header.revision)), (1, last.revision));
    assert_eq!(Some(seen.state_hash), world.server.node.hash_at(seen.header.revision.index));
    assert!(decode_backup(&bytes).unwrap().mesh.is_some());
    let metrics = {
        let registry = world.server.registry.lock().unwrap();
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    };
    let made = format!("meshd_backup_timestamp_seconds {}", last.at.0 / 1000);
    assert!(metrics.contains(&made), "{metrics}");

    // After a restart, the server waits until the next backup is due.
    let dir = world.stop_keeping().await;
    let world = TestServer::start(dir, config).await;
    until("the last backup is reported", LIMIT, async || told(&world).await.last.is_some()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(told(&world).await.last.unwrap().file, last.file);
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
    // The backup file can actually be restored.
    let restored = world.admin.restore_snapshot(bytes.into()).await.unwrap().revision;
    assert!(restored > Revision::new(2, 0), "{restored}");
    world.stop().await;
}

/// A server may be down for longer than any certificate lasts, or the rotation may be forced. It
/// can still return, because its key is recorded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_down_during_rotation_rejoins() {
    let a = start_first_server().await;
    let b = add_server(&a, "ctl-2").await;
    let dir = tempfile::tempdir().unwrap();
    let config = member_config(dir.path(), "ctl-3");
    let c = add_server_at_level(&a, dir, config.clone(), FEATURE_LEVEL).await;
    until("three voters", LIMIT, async || voters(&a).await == 3).await;
    let dir = c.stop_keeping().await;
    let ca = async || a.admin.ca(ReadOptions::default()).await.unwrap().value;
    let before = ca().await.anchor;
    let scope = Scope::Root;
    let begun = a.admin.rotate_ca(&RotateRequest { scope, compromised: false }).await.unwrap();
    until("the new root CA is active", LIMIT, async || ca().await.anchor != before).await;
    let force = CaStepRequest { number: begun.number, step: CaStepAction::Force };
    a.admin.step_ca(&force).await.unwrap();
    assert_eq!((ca().await.rotation, ca().await.former.len()), (None, 1));
    until("the other servers present the new root", LIMIT, async || {
        let anchor = a.server.node.state().mesh.as_ref().unwrap().ca.root.clone();
        let shows = |world: &TestServer| {
            world
                .server
                .credentials
                .svid
                .current()
                .chain
                .iter()
                .any(|cert| cert.as_ref() == anchor.0)
        };
        shows(&a) && shows(&b)
    })
    .await;
    let c = TestServer::start(dir, config).await;
    let anchor = a.server.node.state().mesh.as_ref().unwrap().ca.root.clone();
    until("ctl-3 has caught up and presents the new root", LIMIT, async || {
        let state = c.server.node.state();
        let shows =
            c.server.credentials.svid.current().chain.iter().any(|cert| cert.as_ref() == anchor.0);
        state.mesh.as_ref().is_some_and(|mesh| mesh.ca.root == anchor) && shows
    })
    .await;
    until("the leader reports ctl-3 healthy", LIMIT, async || {
        server_info(&a, "ctl-3").await.health.is_some_and(|health| health.well)
    })
    .await;
    for world in [c, b, a] {
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_clock_skew_is_reported_and_signs_nothing() {
    let a = start_first_server().await;
    let dir = tempfile::tempdir().unwrap();
    let config = member_config(dir.path(), "ctl-2");
    let b = add_server_at_level(&a, dir, config.clone(), FEATURE_LEVEL).await;
    until("two voters", LIMIT, async || voters(&a).await == 2).await;
    let to = TransferRequest { to: Some("ctl-1".parse().unwrap()) };
    a.admin.transfer(&to).await.unwrap();
    let off = async |name: &str| {
        server_info(&a, name).await.health.and_then(|health| health.clock_off_ms)
    };
    until("both clocks are known", LIMIT, async || {
        off("ctl-1").await == Some(0) && off("ctl-2").await.is_some_and(|ms| ms.abs() < 30_000)
    })
    .await;
    let dir = b.stop_keeping().await;
    let ahead: Clock = Arc::new(|| clock::now().plus(90_000));
    let b = TestServer::start_with(dir, config, Deps { clock: ahead, ..Deps::default() }).await;
    until("it is known to be ahead", LIMIT, async || {
        b.server.clock_skew.excessive_ms().is_some_and(|ms| (80_000..100_000).contains(&ms))
            && off("ctl-2").await.is_some_and(|ms| ms > 80_000)
    })
    .await;
    let token = a.node_token(&["web"]).await;
    let refused = b.enrol_with(&token, "web-7").await.err().unwrap();
    assert!(refused.has_code("clock_off"), "{refused}");
    assert!(refused.to_string().contains("s ahead, so it issues"), "{refused}");
    a.enrol_with(&token, "web-7").await.unwrap();
    b.stop().await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_checks_token_before_anything_else() {
    let world = TestServer::new().await;
    let request = JoinServerRequest {
        token: "none".parse().unwrap(),
        secret: "00".repeat(32),
        // Neither field may be examined: the name would reveal which servers exist, and the CSR
        // costs CPU time.
        name: "ctl-1".parse().unwrap(),
        csr_pem: "nonsense".to_owned(),
        api_address: "nonsense".to_owned(),
        raft_address: "127.0.0.1:1".to_owned(),
        wrap_key: "nonsense".to_owned(),
        feature_level: 2,
    };
    let refused = world.client().build().unwrap().join_server(&request).await.unwrap_err();
    assert!(refused.has_code("token_invalid"), "{refused}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_on_server_host_can_always_create_admin_token() {
    let world = TestServer::new().await;
    let own: JoinToken = {
        let text = std::fs::read_to_string(world.dir.path().join("admin.token")).unwrap();
        text.trim().parse().unwrap()
    };
    world.admin.delete_token(&own.id).await.unwrap();
    assert!(world.admin.tokens(ReadOptions::default()).await.is_err(), "no admin token is left");
    let mut config = super::world::config(world.dir.path());
    config.api = world.address.parse().unwrap();
    let made = admin_token(&config, Duration::from_secs(3600)).await.unwrap();
    let admin = world.client().token(Secret::new(made.token)).build().unwrap();
    let tokens = admin.tokens(ReadOptions::default()).await.unwrap().value;
    assert_eq!((tokens.len(), &tokens[0].id), (1, &made.id));
    let log = admin.audit(0, AuditScope::Admins, ReadOptions::consistent()).await.unwrap().value;
    let last = log.entries.last().unwrap();
    assert_eq!((last.what.as_str(), last.by.as_str()), ("create_token", "server:ctl-1"));
    for (seconds, good) in [(0, false), (1, true), (31_536_000, true), (31_536_001, false)] {
        let purpose = TokenPurpose::Api { role: Role::Viewer };
        let request = CreateTokenRequest { purpose, ttl_seconds: seconds, note: String::new() };
        assert_eq!(admin.create_token(&request).await.is_ok(), good, "{seconds} s");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_mode_is_tightened_by_init_and_start() {
    let dir = tempfile::tempdir().unwrap();
    let options = init_options(dir.path());
    let (config, data) = (options.config.clone(), dir.path().join("data"));
    let set = |mode| std::fs::set_permissions(&data, std::fs::Permissions::from_mode(mode));
    let mode = || std::fs::metadata(&data).unwrap().permissions().mode() & 0o777;
    std::fs::create_dir(&data).unwrap();
    set(0o755).unwrap();
    assert!(start(config.clone(), Deps::default()).await.is_err());
    assert_eq!(mode(), 0o755, "a directory without server data is left unchanged");
    init(options).await.unwrap();
    assert_eq!(mode(), 0o700, "after init");
    set(0o750).unwrap();
    let world = TestServer::start(dir, config).await;
    assert_eq!(mode(), 0o700, "after a start");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_server_is_reported_and_counted() {
    let a = start_first_server().await;
    let b = add_server(&a, "ctl-2").await;
    let dir = tempfile::tempdir().unwrap();
    let config = member_config(dir.path(), "ctl-3");
    let c = add_server_at_level(&a, dir, config.clone(), FEATURE_LEVEL).await;
    until("three voters", LIMIT, async || voters(&a).await == 3).await;
    a.enrol("web-7", &["web"]).await;
    let same =
        async |name: &str| server_info(&a, name).await.health.and_then(|health| health.same_state);
    let parted =
        || a.server.metrics.diverged_servers.get() + b.server.metrics.diverged_servers.get();
    until("it has the same state", LIMIT, async || same("ctl-3").await == Some(true)).await;
    assert_eq!(parted(), 0);
    let c = c.restart_tampered(config, "web-7").await;
    let reported = until("only ctl-3 is reported as diverged", LIMIT, async || {
        same("ctl-3").await == Some(false) && same("ctl-2").await == Some(true) && parted() == 1
    });
    let write_forever = async {
        for number in 0..=u64::MAX {
            let policy = super::forward::apply("busy.toml", &format!("# {number}\n"));
            // Restarting a server may cause an election.
            let _ = a.admin.apply_policy(&policy).await;
        }
    };
    tokio::select! {
        () = reported => {}
        () = write_forever => unreachable!(),
    }
    for world in [c, b, a] {
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_rotates_intermediates_at_half_lifetime() {
    let dir = TestServer::new().await.stop_keeping().await;
    let config = super::world::config(dir.path());
    let days = Arc::new(AtomicU64::new(180));
    let ahead: Clock = {
        let days = Arc::clone(&days);
        Arc::new(move || clock::now().plus(days.load(Ordering::SeqCst) * 86_400_000))
    };
    let world = TestServer::start_with(dir, config, Deps { clock: ahead, ..Deps::default() }).await;
    let state = || world.server.node.state();
    let ca = || state().mesh.as_ref().unwrap().ca.clone();
    let rotations = || state().ca.as_ref().map_or(0, |life| life.rotations);
    let before = ca();
    tokio::time::sleep(2 * ROTATE_EVERY).await;
    assert_eq!(rotations(), 0, "they are not due");
    days.store(184, Ordering::SeqCst);
    until("new intermediates are active", LIMIT, async || {
        ca().intermediates != before.intermediates
    })
    .await;
    let after = ca();
    assert_eq!(after.root, before.root);
    for (role, old) in &before.intermediates {
        assert_ne!(after.intermediates[role].cert, old.cert, "{role:?}");
    }
    assert!(
        state().rotation().is_some(),
        "leaf certificates of the old intermediates are still valid"
    );
    days.store(186, Ordering::SeqCst);
    until("the old ones are retired", LIMIT, async || state().rotation().is_none()).await;
    tokio::time::sleep(2 * ROTATE_EVERY).await;
    assert_eq!(rotations(), 1, "the new ones are not due");
    world.stop().await;
}
