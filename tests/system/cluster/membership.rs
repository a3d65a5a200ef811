//! Tests adding and removing servers, lost and failing disks, and disaster recovery.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::files::instances;
use mesh_tests::net::Net;
use mesh_tests::process::{CommandOutput, output, run};
use mesh_tests::tmpfs::Tmpfs;
use mesh_tests::{Needs, eventually, has};
use serde_json::Value;

use crate::acquire_slot;
use crate::cluster::history::{History, client};
use crate::cluster::partitions::wait_voters;

const NEEDS: [Needs; 4] =
    [Needs::Root, Needs::Program("ip"), Needs::Program("nsenter"), Needs::Program("curl")];
/// The documented limits. The tests fail at three times these values.
const LEADER_WITHIN: Duration = Duration::from_secs(5);
const WRITES_WITHIN: Duration = Duration::from_secs(3);
/// `EX_IOERR` of sysexits(3).
const EXIT_DISK: i32 = 74;

fn list_servers(mesh: &Mesh) -> Vec<Value> {
    mesh.json(&["server", "list"]).as_array().cloned().unwrap_or_default()
}

fn server_entry(mesh: &Mesh, name: &str) -> Value {
    list_servers(mesh).into_iter().find(|one| one["name"] == name).unwrap_or_default()
}

/// Runs `mesh` on a server's host with that server's configuration file.
fn on_host(mesh: &Mesh, name: &str, args: &[&str]) -> CommandOutput {
    let server = mesh.server(name);
    let mut command = server.host.mesh("mesh");
    command.args(args).arg("--config").arg(server.config());
    output(command, Duration::from_secs(30))
}

#[test]
fn servers_can_be_added_listed_transferred_to_and_removed() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let backups = tempfile::tempdir().unwrap();
    let mut net = Net::new(&["ctl-1", "ctl-2", "ctl-3"]);
    net.set_env("MESHD_BACKUP_FOLDER", path(&backups.path().join("kept")));
    net.set_env("MESHD_BACKUP_EVERY", "10s");
    net.set_env("MESHD_BACKUP_KEEP", "1");
    let began = Instant::now();
    let mut mesh = Mesh::start(net, &["ctl-1", "ctl-2"]);
    wait_voters(&mesh, 2);

    // `add` creates a token, but not for the name of a reachable server.
    mesh.cli(&["server", "add", "ctl-2"]).bad(1, "exists and is responding");
    let token = mesh.cli(&["server", "add", "ctl-3", "--ttl", "10m"]).good();
    assert!(token.stderr.contains("mesh server join"), "{token:?}");
    mesh.add_server("ctl-3");
    wait_voters(&mesh, 3);
    let text = eventually("all servers are healthy", Duration::from_secs(20), || {
        let text = mesh.cli(&["server", "list"]).good().stdout;
        (text.matches("healthy for").count() == 3).then_some(text)
    });
    assert!(
        text.contains("autopilot of ctl-1: a new server becomes a voter after keeping up for 0s"),
        "{text}"
    );
    let same = |one: &Value| one["health"]["same_state"] == true;
    eventually("all have the leader's state", Duration::from_secs(10), || {
        list_servers(&mesh).iter().all(same).then_some(())
    });

    mesh.cli(&["server", "transfer", "--to", "ctl-2"]).good();
    assert_eq!(mesh.leader(), "ctl-2");
    mesh.cli(&["server", "transfer", "--to", "ctl-9"]).bad(1, "member of the cluster");

    // While one server is unreachable, only that one may be removed.
    mesh.server_mut("ctl-3").kill();
    eventually("the server is reported as unreachable", Duration::from_secs(20), || {
        let silent = server_entry(&mesh, "ctl-3")["health"]["silent_ms"].as_u64();
        silent.is_some_and(|ms| ms > 5_000).then_some(())
    });
    let refused = mesh.cli(&["server", "remove", "ctl-1"]);
    let expected =
        "2 voters, of which 1 would respond but a quorum needs 2: ctl-3 does not respond; start";
    refused.bad(1, expected);
    mesh.cli(&["server", "transfer", "--to", "ctl-3"]).bad(1, "ctl-3 does not respond");
    let text = mesh.cli(&["server", "list"]).good().stdout;
    assert!(text.contains("unreachable for"), "{text}");
    mesh.cli(&["server", "remove", "ctl-3"]).good();
    assert_eq!(list_servers(&mesh).len(), 2);
    mesh.cli(&["server", "remove", "ctl-3"]).bad(1, "does not exist");
    // Only an admin may change the membership.
    let viewer = mesh.folder("viewer.token").with_extension("txt");
    std::fs::write(&viewer, mesh.token(&["--role", "viewer"])).unwrap();
    let by = mesh_tests::operator::Operator { token: viewer, ..mesh.operator() };
    by.cli(&["server", "list"]).good();
    for args in
        [&["server", "remove", "ctl-1"][..], &["server", "transfer"], &["server", "add", "x"]]
    {
        by.cli(args).bad(1, "forbidden");
    }
    check_scheduled_backups(&mesh, &backups.path().join("kept"), began);
}

/// Checks that each server keeps exactly one scheduled backup, which is private and intact, after
/// the first has been replaced.
fn check_scheduled_backups(mesh: &Mesh, folder: &Path, began: Instant) {
    std::thread::sleep(Duration::from_secs(12).saturating_sub(began.elapsed()));
    let found = || {
        let all = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        all.filter(|path| path.extension().is_some_and(|end| end == "snap"))
            .collect::<Vec<PathBuf>>()
    };
    let of = |name: &str| {
        let prefix = format!("mesh-{name}-");
        let ours =
            |path: &&PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with(&prefix);
        found().iter().filter(ours).cloned().collect::<Vec<_>>()
    };
    let file = eventually("one of each", Duration::from_secs(20), || {
        let (one, two) = (of("ctl-1"), of("ctl-2"));
        (one.len() == 1 && two.len() == 1).then(|| one[0].clone())
    });
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "{}", file.display());
    let seen = mesh.cli(&["snapshot", "inspect", path(&file)]).good().stdout;
    assert!(seen.contains("backup    intact"), "{seen}");
    let told = mesh.json(&["status"]);
    let last = &told["servers"][0]["status"]["backups"]["last"];
    assert!(last["bytes"].as_u64().unwrap() > 1000, "{told:#}");
}

#[test]
fn restarted_agent_finds_the_server_that_replaced_its_own() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let mut mesh = Mesh::start(Net::new(&["ctl-1", "ctl-2", "web"]), &["ctl-1"]);
    mesh.add_agent("web", "first,second", "");
    mesh.add_server("ctl-2");
    wait_voters(&mesh, 2);
    mesh.cli(&["server", "transfer", "--to", "ctl-2"]).good();
    mesh.cli(&["server", "remove", "ctl-1"]).good();
    mesh.server_mut("ctl-1").kill();
    for service in ["first", "second"] {
        let file = mesh.agent("web").dir.join("services.d/host.toml");
        std::fs::write(file, instances(&[(service, 8081)])).unwrap();
        eventually("the agent registers with ctl-2", Duration::from_secs(60), || {
            let shown = mesh.try_json(&["get", "service", service])?;
            shown["instances"].get(0).map(drop)
        });
        mesh.agent_mut("web").kill();
        mesh.agent_mut("web").start();
    }
}

/// One of three servers loses its disk. It refuses to start under its old id, and rejoins with a
/// token under a new id, without the old one having to be removed.
#[test]
fn wiped_server_rejoins_under_new_id() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let names = ["ctl-1", "ctl-2", "ctl-3"];
    let mut mesh = Mesh::start(Net::new(&names), &names);
    wait_voters(&mesh, 3);
    let history = History::default();
    assert!(history.write(&client(&mesh, "ctl-1")));
    let old = server_entry(&mesh, "ctl-3")["id"].as_u64().unwrap();
    mesh.server_mut("ctl-3").kill();

    // Remove only the log first, and then the whole data directory.
    let data = mesh.server("ctl-3").dir.join("data");
    std::fs::remove_dir_all(data.join("raft/wal")).unwrap();
    for (text, remedy) in
        [("disk lost", "let it join again under a new id"), ("holds no server", "meshd join")]
    {
        mesh.server_mut("ctl-3").start();
        let process = mesh.server_mut("ctl-3").process.as_mut().unwrap();
        let code = process.wait(Duration::from_secs(20));
        let said = process.output();
        let last = said.lines().last().unwrap_or_default();
        assert!(
            code == Some(1) && last.contains(text) && last.contains(remedy),
            "{code:?}: {last}"
        );
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::create_dir(&data).unwrap();
    }
    eventually("the server is reported as unreachable", Duration::from_secs(20), || {
        (server_entry(&mesh, "ctl-3")["health"]["well"] == false).then_some(())
    });
    let token = mesh.server("ctl-3").dir.join("again.token");
    let made = mesh.cli(&["server", "add", "ctl-3", "--out", path(&token)]).good();
    assert!(made.stderr.contains("will replace it"), "{made:?}");
    let first = mesh.server("ctl-1").api();
    on_host(&mesh, "ctl-3", &["server", "join", &first, "--token-file", path(&token)]).good();
    let began = Instant::now();
    mesh.start_server("ctl-3");
    let new = eventually("it votes under a new id", Duration::from_secs(30), || {
        let now = server_entry(&mesh, "ctl-3");
        (now["voter"] == true && now["id"] != old).then(|| now["id"].clone())
    });
    println!("measured: a wiped server votes again {:?} after it started", began.elapsed());
    assert_eq!((new, list_servers(&mesh).len()), (Value::from(4), 3));
    wait_voters(&mesh, 3);
    for name in names {
        assert!(history.write(&client(&mesh, name)));
    }
    mesh.wait_same_state();
    history.assert_consistent(&mesh, "a wiped disk");
}

#[test]
fn cluster_recovers_after_all_servers_are_killed() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let names = ["ctl-1", "ctl-2", "ctl-3"];
    let mut mesh = Mesh::start(Net::new(&names), &names);
    wait_voters(&mesh, 3);
    let history = History::default();
    for round in 0..2 {
        for name in names {
            assert!(history.write(&client(&mesh, name)));
        }
        names.iter().for_each(|name| mesh.server_mut(name).kill());
        names.iter().for_each(|name| mesh.server_mut(name).start());
        let began = Instant::now();
        eventually("a leader", 3 * LEADER_WITHIN, || {
            let status = mesh.try_json(&["status", "--timeout", "2s"])?;
            status["status"]["leader"].as_str().map(drop)
        });
        println!("measured: all killed, round {round}, a leader after {:?}", began.elapsed());
        mesh.wait_same_state();
    }
    history.assert_consistent(&mesh, "all killed");
}

/// Two of three servers are lost permanently. On an operator's command, the third continues alone
/// in a new epoch with all its data. Recovery is rejected while a majority is reachable.
#[test]
fn last_server_is_recovered_manually() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let names = ["ctl-1", "ctl-2", "ctl-3"];
    let mut mesh = Mesh::start(Net::new(&[&names[..], &["web-1"]].concat()), &names);
    wait_voters(&mesh, 3);
    mesh.add_agent("web-1", "web", "[instance.web-1]\nservice = \"web\"\nport = 8080\n");
    let history = History::default();
    names.iter().for_each(|name| assert!(history.write(&client(&mesh, name))));
    mesh.wait_same_state();
    let recover = |mesh: &Mesh, flags: &[&str]| {
        on_host(mesh, "ctl-1", &[&["server", "recover"], flags].concat())
    };
    recover(&mesh, &["--yes"]).bad(1, "is meshd stopped on this host");
    mesh.server_mut("ctl-1").kill();
    recover(&mesh, &["--yes"]).bad(1, "are a majority: start meshd here instead");
    mesh.server_mut("ctl-2").kill();
    mesh.server_mut("ctl-3").kill();
    let asked = recover(&mesh, &[]);
    for text in ["lost      every write after entry", "ctl-2 (unreachable), ctl-3", "--yes"] {
        assert!(asked.code == Some(2) && asked.stderr.contains(text), "{text:?}: {asked:?}");
    }
    // Under systemd the data directory belongs to another user, and recovery must preserve that.
    let data = mesh.server("ctl-1").dir.join("data");
    let mut chown = Command::new("chown");
    chown.args(["-R", "12345:12345", path(&data)]);
    assert_eq!(run(chown, Duration::from_secs(10)).0, Some(0));
    let done = recover(&mesh, &["--yes"]).good();
    let mut find = Command::new("find");
    find.args([path(&data), "-not", "-user", "12345"]);
    assert_eq!(run(find, Duration::from_secs(10)), (Some(0), String::new()), "root's files");
    let (_, revision) = done.stdout.split_once("the only server now, at revision ").unwrap();
    let epoch = revision.split_once('.').unwrap().0.to_owned() + ".";
    mesh.start_server("ctl-1");
    let mesh_list = list_servers(&mesh);
    assert!(mesh_list.len() == 1 && mesh_list[0]["leader"] == true, "{mesh_list:?}");
    let by = client(&mesh, "ctl-1");
    assert!(history.write(&by));
    let tokens = by.json(&["tokens", "--consistent"]).to_string();
    for number in 0..4 {
        assert!(tokens.contains(&format!("\"note-{number}\"")), "note-{number}: {tokens}");
    }
    // The agent moves to the new epoch automatically, and a lost server that returns cannot disrupt
    // the mesh.
    eventually("the agent follows", Duration::from_secs(30), || {
        let agents = mesh.try_json(&["status"])?["agents"].take();
        let applied = agents[0]["report"]["applied"].as_str()?;
        (agents[0]["connected"] == true && applied.starts_with(&epoch)).then_some(())
    });
    mesh.server_mut("ctl-2").start();
    std::thread::sleep(Duration::from_secs(2));
    assert!(history.write(&by), "a removed server disrupts the mesh");
    assert_eq!(list_servers(&mesh).len(), 1);
    mesh.server_mut("ctl-2").kill();
    // A new server takes the lost server's name.
    let dir = mesh.server("ctl-2").dir.clone();
    std::fs::remove_dir_all(dir.join("data")).unwrap();
    let token = dir.join("again.token");
    mesh.cli(&["server", "add", "ctl-2", "--out", path(&token)]).good();
    let first = mesh.server("ctl-1").api();
    on_host(&mesh, "ctl-2", &["server", "join", &first, "--token-file", path(&token)]).good();
    mesh.start_server("ctl-2");
    wait_voters(&mesh, 2);
    assert!(history.write(&client(&mesh, "ctl-2")));
}

/// Every server is lost with its disk. A backup and the key-encryption key restore the mesh with
/// its CA, and the agents reconnect.
#[test]
fn mesh_is_restored_from_backup_after_losing_all_servers() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let mut mesh = Mesh::start(Net::new(&["ctl-1", "ctl-2", "web-1"]), &["ctl-1", "ctl-2"]);
    wait_voters(&mesh, 2);
    mesh.add_agent("web-1", "web", "[instance.web-1]\nservice = \"web\"\nport = 8080\n");
    let history = History::default();
    assert!(history.write(&client(&mesh, "ctl-1")));
    let backup = mesh.server("ctl-1").dir.join("mesh.snap");
    mesh.cli(&["snapshot", "save", path(&backup)]).good();
    let recover = |mesh: &Mesh, flags: &[&str]| {
        let backup = ["server", "recover", "--backup", path(&backup)];
        on_host(mesh, "ctl-1", &[&backup, flags].concat())
    };
    recover(&mesh, &["--yes"]).bad(1, "ctl-1, ctl-2 of this mesh is still reachable");
    for name in ["ctl-1", "ctl-2"] {
        mesh.server_mut(name).kill();
    }
    recover(&mesh, &["--yes"]).bad(1, "is not empty: this server was already set up");
    for name in ["ctl-1", "ctl-2"] {
        std::fs::remove_dir_all(mesh.server(name).dir.join("data")).unwrap();
    }
    let asked = recover(&mesh, &[]);
    assert!(asked.code == Some(2) && asked.stderr.contains("removed   ctl-1, ctl-2"), "{asked:?}");
    let done = recover(&mesh, &["--yes"]).good();
    let (_, revision) = done.stdout.split_once("the only server now, at revision ").unwrap();
    let epoch = revision.split_once('.').unwrap().0.to_owned() + ".";
    mesh.start_server("ctl-1");
    let by = client(&mesh, "ctl-1");
    assert!(history.write(&by), "the original admin token still works");
    let tokens = by.json(&["tokens", "--consistent"]).to_string();
    assert!(tokens.contains("\"note-0\"") && tokens.contains("\"note-1\""), "{tokens}");
    let began = Instant::now();
    eventually("the agent follows", Duration::from_secs(60), || {
        let agents = mesh.try_json(&["status"])?["agents"].take();
        let applied = agents[0]["report"]["applied"].as_str()?;
        (agents[0]["connected"] == true && applied.starts_with(&epoch)).then_some(())
    });
    println!("measured: an agent follows {:?} after its mesh was restored", began.elapsed());
    let token = mesh.server("ctl-2").dir.join("again.token");
    mesh.cli(&["server", "add", "ctl-2", "--out", path(&token)]).good();
    let first = mesh.server("ctl-1").api();
    on_host(&mesh, "ctl-2", &["server", "join", &first, "--token-file", path(&token)]).good();
    mesh.start_server("ctl-2");
    wait_voters(&mesh, 2);
    assert!(history.write(&client(&mesh, "ctl-2")));
}

/// A disk on which writes succeed but syncs fail. It is a loop device whose backing file is on a
/// full file system, so writes reach the page cache and the kernel reports the error on sync.
struct BadDisk {
    room: Tmpfs,
    at: PathBuf,
}

impl BadDisk {
    fn mount(home: &Path, at: &Path) -> Option<Self> {
        let room = Tmpfs::mount(&home.join("room"), "48m");
        let image = home.join("room/image");
        File::create(&image).unwrap().set_len(512 << 20).unwrap();
        let shell = |program: &str, args: &[&str]| {
            let mut command = Command::new(program);
            command.args(args);
            run(command, Duration::from_secs(20))
        };
        let made = shell("mkfs.ext4", &["-q", "-O", "^has_journal", path(&image)]);
        assert_eq!(made.0, Some(0), "mkfs.ext4: {}", made.1);
        std::fs::create_dir_all(at).unwrap();
        let mounted = shell("mount", &["-o", "loop,errors=continue", path(&image), path(at)]);
        if mounted.0 != Some(0) {
            let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|value| value == "all");
            assert!(!required, "cannot mount a loop device: {}", mounted.1);
            println!("skipped: cannot mount a loop device: {}", mounted.1.trim());
            return None;
        }
        Some(Self { room, at: at.to_owned() })
    }
}

impl Drop for BadDisk {
    fn drop(&mut self) {
        self.room.empty();
        let mut command = Command::new("umount");
        command.arg("-l").arg(&self.at);
        let _result = run(command, Duration::from_secs(20));
    }
}

/// A sync fails on the leader's disk. The leader exits immediately without retrying, and the other
/// servers continue.
#[test]
fn failed_sync_stops_leader_and_others_continue() {
    let _turn = acquire_slot();
    let programs = ["mount", "mkfs.ext4"].map(Needs::Program);
    if !has(&[&NEEDS[..], &programs].concat()) {
        return;
    }
    let names = ["ctl-1", "ctl-2", "ctl-3"];
    let home = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::new(Net::new(&names));
    let data = mesh.folder("ctl-1").join("data");
    let Some(disk) = BadDisk::mount(home.path(), &data) else { return };
    names.iter().for_each(|name| mesh.add_server(name));
    wait_voters(&mesh, 3);
    let history = History::default();
    assert!(history.write(&client(&mesh, "ctl-1")));
    assert_eq!(mesh.leader(), "ctl-1");
    disk.room.fill();
    let broken = Instant::now();
    // Each write causes a sync. They succeed until the image needs a new block.
    eventually("the server with the failed disk exits", Duration::from_secs(60), || {
        history.write(&client(&mesh, "ctl-1"));
        let process = mesh.server_mut("ctl-1").process.as_mut().unwrap();
        (!process.is_alive()).then_some(())
    });
    let process = mesh.server_mut("ctl-1").process.as_mut().unwrap();
    let code = process.wait(Duration::from_secs(5));
    let said = process.output();
    let last = said.lines().last().unwrap_or_default();
    assert_eq!(code, Some(EXIT_DISK), "{said}");
    assert!(last.contains(path(&data)) && last.contains("cannot sync"), "no failed sync: {last}");
    println!("measured: a failed sync after {:?}, and its server exited", broken.elapsed());
    eventually("the other servers accept a write", 3 * WRITES_WITHIN, || {
        history.write(&client(&mesh, "ctl-2")).then_some(())
    });
    for name in ["ctl-2", "ctl-3"] {
        assert!(history.read(&client(&mesh, name)), "{name}");
    }
}
