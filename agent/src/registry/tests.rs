#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mesh_core::hostfile;
use mesh_core::time::UnixMillis;
use mesh_net::listeners::Listeners;
use mesh_net::testing::TestCa;
use mesh_proxy::attest::Callers;
use mesh_proxy::state::config_store::ConfigStore;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::*;
use crate::admin::socket::{SocketService, bind, serve};
use crate::api_clients::ApiClients;
use crate::hot_restart::Handover;
use crate::status::StatusRegistry;

const WEB: &str = "[instance.web-1]\nservice = \"web\"\nport = 8080\n";
const DB: &str = "[instance.db-1]\nservice = \"db\"\nport = 5432\n";

pub(crate) fn host(text: &str) -> super::Host {
    let definitions = hostfile::parse_definitions("test.toml", text).unwrap().into_iter();
    let instances = definitions.map(|one| Instance::from_definition(one, Exec::Refused));
    let instances = instances.map(|instance| (instance.id.clone(), Arc::new(instance)));
    super::Host { instances: instances.collect(), problems: vec![] }
}

struct Host {
    services: TempDir,
    data: TempDir,
}

impl Host {
    fn new(files: &[(&str, &str)]) -> Self {
        let host =
            Self { services: tempfile::tempdir().unwrap(), data: tempfile::tempdir().unwrap() };
        files.iter().for_each(|(name, text)| host.write(name, text));
        host
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.services.path().join(name)
    }

    fn loader(&self) -> Loader {
        Loader::new(self.services.path(), self.data.path())
    }
}

fn names(state: &HostState) -> Vec<&str> {
    state.instances.keys().map(InstanceId::as_str).collect()
}

#[test]
fn renamed_instance_keeps_its_former_names_and_its_maintenance() {
    let host = Host::new(&[("a.toml", WEB)]);
    let (name, reply) = ("web-1".parse().unwrap(), oneshot::channel().0);
    let change = OutOfServiceChange::Maintenance(Some("a disk".to_owned()));
    host.loader().execute(HostCommand::Change { name, change, reply }).send();
    let steps = [
        ("two", WEB.to_owned(), vec!["web-1"]),
        ("three", WEB.to_owned(), vec!["two", "web-1"]),
        ("two", WEB.to_owned(), vec!["three", "web-1"]),
        ("four", WEB.replace("8080", "8081"), vec![]),
        ("five", WEB.replace("8080", "8081").replace("\"web\"", "\"db\""), vec![]),
    ];
    for (name, text, former) in steps {
        host.write("a.toml", &text.replace("web-1", name));
        host.loader().scan();
        let mut restarted = host.loader();
        let state = restarted.scan_host();
        let found = state.instances[name].former_names.iter().map(InstanceId::as_str);
        assert_eq!(Vec::from_iter(found), former);
        assert_eq!(state.instances[name].out.is_none(), former.is_empty(), "{name}");
    }
}

#[test]
fn change_of_service_waits_until_the_node_may_host_it() {
    let only = |glob: &str| AllowedServices::Only(vec![glob.parse().unwrap()]);
    let policies = [
        (AllowedServices::Unknown, true),
        (only("web"), true),
        (only("w*"), false),
        (only("neither"), false),
        (AllowedServices::Any, false),
    ];
    for (policy, waits) in policies {
        for (file, from) in
            [("b.toml", "web\""), ("b.toml", "web"), ("a.toml", "web\""), ("c.toml", "web")]
        {
            let host = Host::new(&[("b.toml", WEB)]);
            let (mut loader, allowed) = (host.loader(), watch::Sender::new(policy.clone()));
            loader.allowed = allowed.subscribe();
            loader.scan();
            fs::remove_file(host.path("b.toml")).unwrap();
            host.write(file, &WEB.replace(from, &from.replace("web", "wbe")));
            for _ in 0..2 {
                let state = loader.scan();
                let has_web = state.services().iter().any(|name| name.as_str() == "web");
                assert_eq!(
                    (has_web, state.problems.is_empty()),
                    (waits, !waits),
                    "{policy:?} {file} {from}"
                );
            }
            allowed.send_replace(only("*"));
            let state = loader.scan();
            assert_eq!((state.services(), state.problems), (vec!["wbe".parse().unwrap()], vec![]));
        }
    }
}

#[test]
fn rename_of_a_pool_waits_until_its_slots_have_stopped() {
    let pool = "[pool.one]\nservice = \"web\"\nunit = \"web@.service\"\nports = \"8101-8102\"\ncheck = [{ tcp = true }]\n";
    let host = Host::new(&[("a.toml", pool)]);
    let running = SlotView { running: ["one-8102".to_owned()].into(), ..SlotView::default() };
    let (mut loader, slots) = (host.loader(), watch::Sender::new(running));
    loader.slots = slots.subscribe();
    loader.scan();
    host.write("a.toml", &pool.replace("one", "two"));
    let state = loader.scan();
    assert_eq!(names(&state), ["one", "one-8102"]);
    assert!(state.problems[0].message.contains("renaming pool.one"), "{:?}", state.problems);
    slots.send_replace(SlotView::default());
    assert_eq!(names(&loader.scan()), ["two"]);
}

#[test]
fn broken_file_keeps_last_good_content() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", DB), (".c.toml", "x"), ("d.txt", "x")]);
    let mut loader = host.loader();
    let state = loader.scan();
    assert_eq!(names(&state), ["db-1", "web-1"]);
    assert_eq!(state.problems, []);

    host.write("a.toml", "[instance.web-1]\nservice = \"web\"\nprot = 1\n");
    let state = loader.scan();
    assert_eq!(names(&state), ["db-1", "web-1"], "web-1 stays as it was");
    let unknown = |p: &HostProblem| p.message.contains("a.toml:3:1: unknown key \"prot\"");
    assert!(state.problems.iter().any(unknown), "{state:?}");

    host.write("a.toml", &WEB.replace("8080", "8081"));
    let state = loader.scan();
    assert_eq!(state.instances["web-1"].file.port, 8081);
    assert_eq!(state.problems, []);

    fs::remove_file(host.path("b.toml")).unwrap();
    assert_eq!(names(&loader.scan()), ["web-1"]);
}

#[test]
fn restart_with_broken_file_keeps_its_instances() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", DB)]);
    assert_eq!(names(&host.loader().scan()), ["db-1", "web-1"]);
    host.write("a.toml", "[instance.web-1\n");
    let mut restarted = host.loader();
    let state = restarted.scan();
    assert_eq!(names(&state), ["db-1", "web-1"]);
    assert!(state.problems[0].message.contains("a.toml:1:"), "{state:?}");

    // A removed file does not come back, even if it was removed while no agent was running.
    fs::remove_file(host.path("a.toml")).unwrap();
    assert_eq!(names(&host.loader().scan()), ["db-1"]);
    host.write("a.toml", "[instance.web-1\n");
    assert_eq!(names(&host.loader().scan()), ["db-1"]);
}

#[test]
fn an_emptied_file_removes_nothing() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", ""), ("c.toml", DB)]);
    let mut loader = host.loader();
    assert_eq!(loader.scan().problems, [], "b.toml never declared anything");
    host.write("a.toml", "\n");
    for state in [loader.scan(), loader.scan(), host.loader().scan()] {
        assert_eq!(names(&state), ["db-1", "web-1"]);
        let said = &state.problems[0];
        assert!(said.file.ends_with("a.toml") && said.message.contains("delete the file"));
    }
    host.write("a.toml", "# not here for now\n");
    assert_eq!(names(&loader.scan()), ["db-1"], "a comment-only file is deliberate");
}

#[test]
fn restart_with_unlistable_directory_keeps_instances() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", DB)]);
    assert_eq!(names(&host.loader().scan()), ["db-1", "web-1"]);
    // Root can read any directory, so replace it with a file.
    fs::remove_dir_all(host.services.path()).unwrap();
    fs::write(host.services.path(), "").unwrap();
    let mut restarted = host.loader();
    for _ in 0..2 {
        let state = restarted.scan();
        assert_eq!(names(&state), ["db-1", "web-1"]);
        assert!(state.problems[0].message.starts_with("cannot list"), "{state:?}");
    }
    fs::remove_file(host.services.path()).unwrap();
}

#[test]
fn duplicates_name_both_files() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", &WEB.replace("8080", "1"))]);
    let state = host.loader().scan();
    assert_eq!(state.instances["web-1"].file.port, 8080, "the first declaration wins");
    let problem = &state.problems[0];
    assert!(
        problem.file.ends_with("b.toml") && problem.message.contains("a.toml:1"),
        "{problem:?}"
    );
}

#[test]
fn each_problem_names_its_file_once() {
    let host = Host::new(&[("a.toml", WEB), ("duplicate.toml", WEB), ("typo.toml", "[instance")]);
    let problems = host.loader().scan().problems;
    assert_eq!(problems.len(), 2, "{problems:?}");
    for problem in problems {
        assert_eq!(problem.to_string().matches(&problem.file).count(), 1, "{problem}");
    }
}

#[test]
fn first_instance_keeps_listen_address() {
    let up = |id: &str| {
        format!(
            "[instance.{id}]\nservice = \"{id}\"\nport = 1\nupstreams = \
             [{{ service = \"db\", listen = \"127.0.0.1:9001\" }}]\n"
        )
    };
    let host = Host::new(&[("a.toml", &up("a")), ("b.toml", &up("b"))]);
    let state = host.loader().scan();
    assert!(state.instances["a"].file.upstreams[0].listen.is_some());
    assert_eq!(state.instances["b"].file.upstreams[0].listen, None);
    assert!(state.problems[0].message.contains("is taken by instance.a"), "{:?}", state.problems);
}

fn instance(id: &str, keys: &str) -> String {
    format!("[instance.{id}]\nservice = '{id}'\n{keys}\n")
}

const PORT_USES: [&str; 3] = [
    "port = 9001",
    "upstreams = [{ service = 'db', listen = '127.0.0.1:9001' }]",
    "gateway.http = '127.0.0.1:9001'",
];

#[test]
fn new_file_displaces_nothing() {
    for existing in PORT_USES {
        for added in PORT_USES {
            for (name, id) in
                [("a.toml", "new"), ("z.toml", "new"), ("a.toml", "old"), ("z.toml", "old")]
            {
                let host = Host::new(&[("m.toml", &instance("old", existing))]);
                let mut loader = host.loader();
                let before = loader.scan();
                host.write(name, &instance(id, &format!("{added}\nmeta.is = 'new'")));
                let is_shared_port = id == "new" && [existing, added] == [PORT_USES[0]; 2];
                for state in [loader.scan(), loader.scan(), host.loader().scan()] {
                    let case = format!(
                        "{id} with {added} in {name}, beside {existing}: {:?}",
                        state.problems
                    );
                    assert_eq!(
                        state.instances.get("old"),
                        Some(&before.instances["old"]),
                        "{case}"
                    );
                    assert_eq!(state.problems.is_empty(), is_shared_port, "{case}");
                    assert!(state.problems.iter().all(|one| one.file.ends_with(name)), "{case}");
                }
                fs::remove_file(host.path("m.toml")).unwrap();
                let state = loader.scan();
                assert_eq!(state.instances[id].source, host.path(name));
                assert_eq!(state.problems, []);
            }
        }
    }
}

#[test]
fn edit_to_a_taken_port_keeps_the_old_one() {
    for taken in PORT_USES {
        for edited in &PORT_USES[1..] {
            let text = instance("z", edited);
            let host = Host::new(&[
                ("a.toml", &instance("a", taken)),
                ("z.toml", &text.replace("9001", "1")),
            ]);
            let mut loader = host.loader();
            let before = loader.scan();
            host.write("z.toml", &text);
            assert_eq!(loader.scan().instances, before.instances, "{edited} beside {taken}");
        }
    }
}

#[test]
fn listener_waits_for_the_port_of_another_program() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().to_string();
    let [_, upstream, gateway] = PORT_USES;
    let wildcard = taken.replace("127.0.0.1", "0.0.0.0");
    for (keys, to) in [(upstream, &taken), (gateway, &taken), (gateway, &wildcard)] {
        let text = instance("a", keys);
        let moved = text.replace("127.0.0.1:9001", to);
        let host = Host::new(&[("a.toml", &text)]);
        let mut loader = host.loader();
        let before = loader.scan_host();
        host.write("a.toml", &moved);
        host.write("0.toml", &instance("heir", keys));
        for mut loader in [loader, host.loader()] {
            let state = loader.scan_host();
            let (now, earlier) = (&state.instances["a"], &before.instances["a"]);
            assert_eq!((now.file(), &now.gateway), (earlier.file(), &earlier.gateway));
            assert_eq!(state.instances.len(), 1);
            assert!(state.problems[1].message.contains(&format!("cannot listen on {to}")));
        }

        let host = Host::new(&[]);
        let added = [text, moved].map(|text| {
            let (reply, mut result) = oneshot::channel();
            host.loader().execute(HostCommand::Add { text, reply }).send();
            result.try_recv().unwrap().is_ok()
        });
        assert_eq!(added, [true, false]);
    }
}

#[test]
fn listener_also_waits_when_its_instance_changes_files() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let text = instance("a", PORT_USES[1]);
    let moved = text.replace("127.0.0.1:9001", &other.local_addr().unwrap().to_string());
    let mut waiting = Vec::new();
    for name in ["a.toml", "z.toml"] {
        for is_stepwise in [false, true] {
            let host = Host::new(&[("m.toml", &text)]);
            let mut loader = host.loader();
            let before = loader.scan();
            host.write(name, &moved);
            if is_stepwise {
                loader.scan();
            }
            fs::remove_file(host.path("m.toml")).unwrap();
            for state in [loader.scan(), loader.scan(), host.loader().scan()] {
                assert_eq!(state.instances["a"].file, before.instances["a"].file, "{name}");
            }
            waiting.push((host, loader, name));
        }
    }
    drop(other);
    for (host, mut loader, name) in waiting {
        let state = loader.scan();
        assert_eq!((&state.instances["a"].source, state.problems), (&host.path(name), vec![]));
    }
}

#[test]
fn instance_survives_a_move_to_an_invalid_file() {
    let typos = [("port", "prot"), ("instance", "instanse"), ("]", ""), ("\"web\"", "web")];
    for (right, wrong) in typos {
        for (name, is_deleted) in [("a.toml", true), ("a.toml", false), ("z.toml", true)] {
            let host = Host::new(&[("m.toml", WEB), ("db.toml", DB)]);
            let mut loader = host.loader();
            loader.scan();
            host.write(name, &format!("# not db-1\n{}", WEB.replace(right, wrong)));
            host.write("m.toml", "# moved\n");
            fs::remove_file(host.path("db.toml")).unwrap();
            if is_deleted {
                fs::remove_file(host.path("m.toml")).unwrap();
            }
            for state in [loader.scan(), loader.scan(), host.loader().scan()] {
                assert_eq!(names(&state), ["web-1"], "{wrong} in {name}");
                assert!(state.problems.iter().any(|one| one.message.contains("may be moving")));
            }
            host.write(name, &WEB.replace("8080", "8081"));
            let state = loader.scan();
            assert_eq!((state.instances["web-1"].file.port, state.problems), (8081, vec![]));
            fs::remove_file(host.path(name)).unwrap();
            assert_eq!(host.loader().scan(), HostState::default());
        }
    }
}

#[test]
fn files_can_be_merged_step_by_step() {
    let host = Host::new(&[("db.toml", DB), ("web.toml", WEB)]);
    let mut loader = host.loader();
    loader.scan();
    host.write("all.toml", &format!("{DB}{WEB}"));
    for name in ["db.toml", "web.toml"] {
        fs::remove_file(host.path(name)).unwrap();
        assert_eq!(names(&loader.scan()), ["db-1", "web-1"]);
    }
    host.write("a.toml", &WEB.replace("8080", "1"));
    fs::rename(host.path("all.toml"), host.path("z.toml")).unwrap();
    assert_eq!(loader.scan().instances["web-1"].file.port, 8080, "a renamed file is not new");
}

#[test]
fn files_can_swap_ports_one_after_the_other() {
    let gateway = |port: u16| instance("edge", &format!("gateway.http = '127.0.0.1:{port}'"));
    let application = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = application.local_addr().unwrap().port();
    let web = WEB.replace("8080", &port.to_string());
    let host = Host::new(&[("edge.toml", &gateway(80)), ("web.toml", &web)]);
    let mut loader = host.loader();
    let before = loader.scan();
    host.write("web.toml", &WEB.replace("8080", "80"));
    assert_eq!(loader.scan().instances, before.instances);
    host.write("edge.toml", &gateway(port));
    assert_eq!(loader.scan().instances, before.instances, "the application still has its port");
    drop(application);
    let state = loader.scan();
    assert_eq!(state.instances["web-1"].file.port, 80);
    assert_eq!(state.problems, []);
}

#[test]
fn upstream_never_listens_on_the_port_of_an_application() {
    let [application, caller, _] = PORT_USES;
    let host =
        Host::new(&[("a.toml", &instance("a", caller)), ("b.toml", &instance("b", application))]);
    let state = host.loader().scan();
    assert_eq!(names(&state), ["a", "b"]);
    assert_eq!(state.instances["a"].file.upstreams[0].listen, None);

    fs::remove_file(host.path("b.toml")).unwrap();
    let (reply, mut result) = oneshot::channel();
    host.loader().execute(HostCommand::Add { text: instance("b", application), reply }).send();
    assert!(result.try_recv().unwrap().unwrap_err().contains("an upstream of instance.a"));
}

#[test]
fn instances_survive_renames() {
    let host = Host::new(&[("a.toml", WEB)]);
    let mut loader = host.loader();
    loader.scan();
    host.write("a.toml", "[broken");
    loader.scan();
    let away = host.data.path().join("away");
    for (from, to) in
        [(host.path("a.toml"), host.path("b.toml")), (host.services.path().into(), away)]
    {
        fs::rename(from, to).unwrap();
        for state in [loader.scan(), host.loader().scan()] {
            assert_eq!(names(&state), ["web-1"]);
            assert_ne!(state.problems, []);
        }
    }
    fs::create_dir(host.services.path()).unwrap();
    assert_eq!(loader.scan(), HostState::default());
}

#[test]
fn exec_checks_require_root_owned_file() {
    let text = format!("{WEB}check = [{{ exec = [\"/bin/true\"] }}]\n");
    let host = Host::new(&[("a.toml", &text)]);
    let mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    let root = rustix::process::geteuid().is_root();
    mode(host.services.path(), 0o755);
    mode(&host.path("a.toml"), 0o644);
    let want = if root { Exec::Allowed } else { Exec::Refused };
    assert_eq!(host.loader().scan().instances["web-1"].exec, want);
    mode(&host.path("a.toml"), 0o666);
    let state = host.loader().scan();
    assert_eq!(state.instances["web-1"].exec, Exec::Refused);
    assert!(state.problems[0].message.contains("exec checks run only from files"), "{state:?}");
}

#[test]
fn last_good_copy_keeps_its_own_privileges_after_a_restart() {
    let text = format!("{WEB}check = [{{ exec = [\"/bin/true\"] }}]\n");
    let host = Host::new(&[]);
    fs::set_permissions(host.services.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let restart_with = |text: &str, mode: u32| {
        host.write("a.toml", text);
        fs::set_permissions(host.path("a.toml"), fs::Permissions::from_mode(mode)).unwrap();
        host.loader().scan().instances["web-1"].exec
    };
    let protected =
        if rustix::process::geteuid().is_root() { Exec::Allowed } else { Exec::Refused };
    assert_eq!(restart_with(&text, 0o644), protected);
    assert_eq!(restart_with("[broken", 0o666), protected, "root wrote the copy");
    assert_eq!(restart_with(&text, 0o666), Exec::Refused);
    assert_eq!(restart_with("[broken", 0o644), Exec::Refused, "anyone could have written the copy");
}

#[test]
fn options_survive_a_broken_file_and_the_socket() {
    let host = Host::new(&[("a.toml", &format!("{WEB}public = true\n"))]);
    let (reply, _receiver) = oneshot::channel();
    let add = HostCommand::Add { text: format!("{DB}public = true\n"), reply };
    host.loader().execute(add).send();
    host.write("a.toml", "[broken");
    let mut loader = host.loader();
    let state = loader.scan_host();
    assert!(state.instances["web-1"].public && state.instances["db-1"].public, "{state:?}");
}

/// Stores a registration of `web` with the further `keys`, as Consul's API does.
fn register(loader: &mut Loader, keys: &str) {
    let text = format!("[instance.r]\nservice = 'web'\nport = 81\nmeta.'consul:id' = 'r'\n{keys}");
    let (reply, mut result) = oneshot::channel();
    loader.execute(HostCommand::Add { text, reply }).send();
    result.try_recv().unwrap().unwrap();
}

#[test]
fn registration_ends_with_the_last_file_that_declares_its_service() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", DB)]);
    let mut loader = host.loader();
    register(&mut loader, "");
    let wait = |loader: &mut Loader| {
        loader.scan();
        loader.update_orphans(std::time::Instant::now() + files::ORPHAN_KEPT);
    };
    host.write("a.toml", "[broken");
    wait(&mut loader);
    assert_eq!(names(&loader.scan()), ["db-1", "r", "web-1"], "a broken file still declares it");

    fs::remove_file(host.path("a.toml")).unwrap();
    assert_eq!(names(&loader.scan()), ["db-1"]);
    host.write("a.toml", "[broken");
    wait(&mut loader);
    host.write("a.toml", WEB);
    assert_eq!(names(&loader.scan()), ["db-1", "r", "web-1"], "the file was only replaced");

    fs::remove_file(host.path("a.toml")).unwrap();
    wait(&mut loader);
    host.write("a.toml", WEB);
    assert_eq!(names(&loader.scan()), ["db-1", "web-1"]);
}

#[test]
fn check_label_of_an_earlier_release_loses_its_query() {
    let host = Host::new(&[("a.toml", WEB)]);
    let mut loader = host.loader();
    let label = "meta.'consul:check:http:/h?token=s3' = 'my-id,My check,,0'";
    register(&mut loader, &format!("{label}\ncheck = [{{ http = '/h?token=s3' }}]"));
    let state = loader.scan();
    let meta = &state.instances["r"].file.meta;
    assert_eq!(Vec::from_iter(meta.keys()), ["consul:check:http:/h", "consul:id"]);
    assert_eq!(meta["consul:check:http:/h"], "my-id,My check,,0");
}

#[test]
fn ambiguous_caller_is_a_problem_until_its_identity_is_stated() {
    let web = format!("{WEB}user = \"app\"\nupstreams = [\"cache\"]\n");
    let db = format!("{DB}user = \"app\"\n");
    let host = Host::new(&[("a.toml", &web), ("b.toml", &db)]);
    let state = host.loader().scan();
    assert_eq!(names(&state), ["db-1", "web-1"], "both can still be called");
    assert!(state.problems[0].message.contains("add calls_as = \"web\""), "{state:?}");
    host.write("b.toml", &format!("{db}calls_as = \"web\"\n"));
    assert_eq!(host.loader().scan().problems, []);
}

#[test]
fn calls_as_matches_a_user_name_with_its_uid() {
    let text = format!("{WEB}user = \"app\"\n{DB}user = 7\ncalls_as = \"web\"\n");
    let problems = |uid: u32| {
        let uids = BTreeMap::from([("app".to_owned(), uid)]);
        host(&text).identity_problems(&uids).len()
    };
    assert_eq!((problems(7), problems(8)), (0, 1));
}

#[test]
fn missing_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let state = Loader::new(&dir.path().join("none"), dir.path()).scan();
    assert!(state.instances.is_empty());
    assert!(state.problems[0].message.starts_with("cannot list"), "{:?}", state.problems);
}

struct Running {
    state: watch::Receiver<Arc<super::Host>>,
    socket: PathBuf,
    shutdown: CancellationToken,
    tasks: tokio::task::JoinSet<()>,
}

fn start(host: &Host) -> Running {
    let mut loader = host.loader();
    let state = watch::Sender::new(Arc::new(loader.scan_host()));
    let (commands, taken) = mpsc::channel(8);
    let shutdown = CancellationToken::new();
    let socket = host.data.path().join("agent.sock");
    let board = Arc::new(StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(1)));
    let proxy = Box::new(|| unreachable!("no test requests the proxy state"));
    let (words, _) = mpsc::channel(1);
    let here = Arc::new(|_: &_, port| u64::from(port == 8080));
    let carried = crate::hot_restart::InFlightCounts { local: here, old: Arc::default() };
    let (host, drains) = (state.subscribe(), crate::drains::DrainTracker::default());
    let (handover, plain) = (Handover::default(), Arc::default());
    let ca = TestCa::new("mesh.test");
    let node = ca.source(&ca.node_id("web-7"));
    let identities = Arc::new(crate::identity::Identities::new(Arc::clone(&node), ca.trust()));
    let clients = ApiClients::new(node, ca.trust(), vec!["127.0.0.1:1".to_owned()], &[]).unwrap();
    let clients = Arc::new(clients);
    let store = crate::identity::IdentityStore::open(&socket.with_extension("data")).unwrap();
    let identity =
        crate::identity::IdentityExporter { store, identities, clients: Arc::clone(&clients) };
    let service = SocketService {
        usage: crate::usage::HostUsage::open(
            &socket.with_extension("data"),
            ConfigStore::new(mesh_proxy::testing::empty()),
            Arc::new(mesh_net::clock::now),
        ),
        commands,
        host,
        status_registry: Arc::clone(&board),
        health_updates: words,
        drains,
        proxy,
        links: None,
        in_flight: carried,
        handover,
        leaving: Default::default(),
        plaintext_flows: plain,
        identity,
        jwts: Arc::new(crate::workload::TokenStore::open(
            &socket.with_extension("data"),
            ConfigStore::new(mesh_proxy::testing::empty()),
            Arc::clone(&clients),
            ca.trust(),
            Arc::clone(&board),
        )),
        callers: Arc::new(Callers::new(None, Vec::new()).unwrap()),
        config_store: ConfigStore::new(mesh_proxy::testing::empty()),
        clients,
    };
    let seen = state.subscribe();
    let mut tasks = tokio::task::JoinSet::new();
    let listener = bind(&socket, &Listeners::default()).unwrap().try_clone().unwrap();
    let listener = UnixListener::from_std(listener).unwrap();
    tasks.spawn(serve(listener, service, shutdown.clone()));
    let taken = Arc::new(tokio::sync::Mutex::new(taken));
    let reading = watch_files(loader, move |host| publish(&state, host), taken, shutdown.clone());
    tasks.spawn(async move { drop(reading.await) });
    Running { state: seen, socket, shutdown, tasks }
}

async fn send_request(stream: &mut BufReader<UnixStream>, line: &str) -> serde_json::Value {
    stream.get_mut().write_all(format!("{line}\n").as_bytes()).await.unwrap();
    let mut answer = String::new();
    timeout(Duration::from_secs(5), stream.read_line(&mut answer)).await.unwrap().unwrap();
    serde_json::from_str(&answer).unwrap()
}

#[tokio::test]
async fn file_changes_are_detected_promptly() {
    let host = Host::new(&[("a.toml", WEB)]);
    let mut running = start(&host);
    host.write("b.toml", DB);
    let both = running.state.wait_for(|state| state.instances.len() == 2);
    assert!(timeout(Duration::from_secs(5), both).await.is_ok(), "not seen");
    running.shutdown.cancel();
    timeout(Duration::from_secs(5), running.tasks.join_all()).await.unwrap();
}

#[tokio::test]
async fn the_socket_adds_and_removes() {
    let host = Host::new(&[("a.toml", WEB)]);
    let running = start(&host);
    let mode = fs::metadata(&running.socket).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
    let mut stream = BufReader::new(UnixStream::connect(&running.socket).await.unwrap());

    let add = serde_json::json!({ "op": "service_add", "file": DB, "name": "db-1" }).to_string();
    let answer = send_request(&mut stream, &add).await;
    assert_eq!(answer, serde_json::json!({ "ok": true, "result": ["db-1"] }));
    assert_eq!(
        names(&running.state.borrow().to_state()),
        ["db-1", "web-1"],
        "the change is visible once the response arrives"
    );
    assert_eq!(names(&host.loader().scan()), ["db-1", "web-1"], "kept on disk");

    let cases = [
        (r#"{"op":"service_add","file":"[instance.x]\nport=1"}"#, "instance.x has no service"),
        (
            r#"{"op":"service_add","file":"[instance.web-1]\nservice=\"w\"\nport=1"}"#,
            "is declared in",
        ),
        (
            r#"{"op":"service_add","file":"[instance.x]\nservice=\"w\"\nport=1\ncheck=[{exec=[\"/x\"]}]"}"#,
            "exec checks run only",
        ),
        (
            r#"{"op":"service_add","file":"[instance.x]\nservice=\"w\"\nport=1","name":"y"}"#,
            "expected y alone",
        ),
        (r#"{"op":"service_remove","name":"web-1"}"#, "remove it there"),
        (r#"{"op":"service_remove","name":"../x"}"#, "invalid request"),
        (r#"{"op":"other"}"#, "invalid request"),
        ("[", "invalid request"),
    ];
    for (line, want) in cases {
        let answer = send_request(&mut stream, line).await;
        assert_eq!(answer["ok"], false, "{line}");
        assert!(answer["error"].to_string().contains(want), "{line} gave {answer}");
    }
    let services = send_request(&mut stream, r#"{"op":"services"}"#).await;
    assert_eq!(services["result"]["services"][0]["instance"], "db-1");
    let status = send_request(&mut stream, r#"{"op":"status"}"#).await;
    assert_eq!(status["result"]["node"], "web-7");

    let answer = send_request(&mut stream, r#"{"op":"service_remove","name":"db-1"}"#).await;
    assert_eq!(answer["ok"], true);
    assert_eq!(names(&running.state.borrow().to_state()), ["web-1"]);
    running.shutdown.cancel();
    timeout(Duration::from_secs(5), running.tasks.join_all()).await.unwrap();
}

#[tokio::test]
async fn socket_sets_and_clears_maintenance_and_drain() {
    let host = Host::new(&[("a.toml", WEB), ("b.toml", &WEB.replace("web-1", "web-2"))]);
    let running = start(&host);
    let mut stream = BufReader::new(UnixStream::connect(&running.socket).await.unwrap());
    let line = r#"{"op":"service_drained","name":"web-1"}"#;
    let answer = send_request(&mut stream, line).await;
    assert!(answer["error"].to_string().contains("web-1 is in service"), "{answer}");
    let answer =
        send_request(&mut stream, r#"{"op":"service_drain","name":"web-1","reason":"it stops"}"#)
            .await;
    assert_eq!(answer["result"], serde_json::json!(["web-1"]));
    let out = |id: &str| running.state.borrow().instances[id].out.reason();
    assert_eq!((out("web-1").as_deref(), out("web-2")), (Some("drained: it stops"), None));
    let answer = send_request(&mut stream, line).await;
    let want = serde_json::json!({ "connected": false, "known": false, "open": 1 });
    assert_eq!(answer["result"], want);
    let answer =
        send_request(&mut stream, r#"{"op":"service_maintenance","name":"web","reason":""}"#).await;
    assert_eq!(answer["result"], serde_json::json!(["web-1", "web-2"]));
    let services = send_request(&mut stream, r#"{"op":"services"}"#).await;
    assert_eq!(services["result"]["services"][1]["out"], "maintenance");
    assert_eq!(
        host.loader().scan().instances["web-1"].out.reason().as_deref(),
        Some("maintenance")
    );
    for line in [
        r#"{"op":"service_maintenance","name":"web","reason":null}"#,
        r#"{"op":"service_drain","name":"web-1","reason":null}"#,
    ] {
        assert_eq!(send_request(&mut stream, line).await["ok"], true);
    }
    assert_eq!((out("web-1"), out("web-2")), (None, None));
    running.shutdown.cancel();
    timeout(Duration::from_secs(5), running.tasks.join_all()).await.unwrap();
}

#[tokio::test]
async fn a_dead_socket_is_replaced_and_a_live_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.sock");
    let listeners = Listeners::default();
    let bind = || bind(&path, &listeners);
    drop(bind().unwrap());
    let live = bind();
    assert!(live.is_ok());
    assert!(bind().is_err(), "the socket is live");
    drop(live);
    fs::remove_file(&path).unwrap();
    fs::write(&path, "mine").unwrap();
    assert!(bind().is_err());
    assert_eq!(
        fs::read_to_string(&path).unwrap(),
        "mine",
        "a file that is not a socket must not be removed"
    );
}
