//! Tests kernel-attested caller identity: a service's ports reject other services' processes.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mesh_tests::eventually;
use mesh_tests::process::{CommandOutput, output};
use rustix::net::sockopt::set_socket_linger;

use crate::world::{WEB_ORDERS, World, local};

/// The uid of the service `job`. `JOB_ORDERS` is its port to orders.
const JOB_UID: u32 = 4242;
const JOB_ORDERS: u16 = 9201;
/// The port to orders of the service `cron`, which is identified by its systemd unit.
const CRON_ORDERS: u16 = 9301;
/// The listener that routes by Host.
const BY_HOST: u16 = 7380;
/// A user that no service runs as.
const NOBODY: u32 = 65_534;

fn curl(mut command: Command, port: u16, path: &str) -> CommandOutput {
    let url = format!("http://127.0.0.1:{port}{path}");
    command.args(["-s", "-w", " %{http_code}", "--max-time", "5", "-H", "host: orders", &url]);
    output(command, Duration::from_secs(10))
}

/// Checks that ports tied to a user or unit reject every other process.
pub(crate) fn ports_belong_to_their_service(world: &World) {
    allow_test_services(world);
    check_closed_socket_is_not_root(world);
    let units = Units::make();
    declare(world, units.as_ref());
    let front = world.front();
    eventually("the job's user is accepted", Duration::from_secs(10), || {
        let ran = curl(front.command_as(JOB_UID, "curl"), JOB_ORDERS, "/job");
        ran.stdout.ends_with(" 200").then_some(())
    });
    let ran = curl(front.command_as(JOB_UID, "curl"), JOB_ORDERS, "/job");
    assert!(
        ran.stdout.contains("/svc/job"),
        "the backend received another caller identity: {ran:?}"
    );
    for uid in [0, NOBODY, JOB_UID + 1] {
        let ran = curl(front.command_as(uid, "curl"), JOB_ORDERS, "/stolen-by-user");
        assert!(!ran.stdout.ends_with(" 200"), "user {uid} uses the job's port: {ran:?}");
    }
    check_host_listener_by_user(world);
    sent_and_closed_at_once(world, JOB_ORDERS);
    if let Some(units) = &units {
        check_port_accepts_only_its_unit(world, units);
        check_host_listener_by_unit(world, units);
    }
    let passed = world.request_count("/stolen");
    assert_eq!(passed, 0, "requests of others reached the backend");
}

/// Checks that the Host-routed listener derives the identity from the calling process.
fn check_host_listener_by_user(world: &World) {
    let front = world.front();
    let ran = curl(front.command_as(JOB_UID, "curl"), BY_HOST, "/job-by-host");
    assert!(ran.stdout.ends_with(" 200") && ran.stdout.contains("/svc/job"), "{ran:?}");
    for uid in [0, NOBODY, JOB_UID + 1] {
        let ran = curl(front.command_as(uid, "curl"), BY_HOST, "/stolen-by-host");
        assert!(is_unknown_caller(&ran, uid), "user {uid} uses the listener: {ran:?}");
    }
}

/// Returns whether the listener itself rejected `uid`, independently of the destination's rules.
fn is_unknown_caller(ran: &CommandOutput, uid: u32) -> bool {
    let told = ran.stdout.contains(&format!("caller is uid {uid}, which is not a service"));
    told && ran.stdout.ends_with(" 403")
}

/// Checks that only a process in the unit's cgroup gets the service's identity.
fn check_host_listener_by_unit(world: &World, units: &Units) {
    let front = world.front();
    let inside = units.command_in(&units.inside, &front.command("curl"));
    let ran = curl(inside, BY_HOST, "/cron-by-host");
    assert!(ran.stdout.ends_with(" 200") && ran.stdout.contains("/svc/cron"), "{ran:?}");
    for (who, command) in units.others(&front.command("curl")) {
        let ran = curl(command, BY_HOST, "/stolen-by-host");
        assert!(is_unknown_caller(&ran, 0), "{who} uses the listener: {ran:?}");
    }
}

/// A socket whose owner has closed it reports uid 0 while its data can still be read. This adds a
/// service that runs as root and checks that a client that sends and closes does not get its
/// identity. No service names a unit during the check, because that alone would reject callers
/// without a cgroup.
fn check_closed_socket_is_not_root(world: &World) {
    let front = world.front();
    let text = "[instance.chief-1]\nservice = \"chief\"\nport = 8103\nuser = \"root\"\n";
    let file = world.mesh.agent("front").dir.join("services.d/chief.toml");
    fs::write(&file, text).unwrap();
    eventually("root is accepted as chief", Duration::from_secs(10), || {
        let ran = curl(front.command("curl"), BY_HOST, "/chief");
        (ran.stdout.ends_with(" 200") && ran.stdout.contains("/svc/chief")).then_some(())
    });
    front.run(|| {
        let nobody = rustix::thread::Uid::from_raw(NOBODY);
        // This changes the uid of this short-lived thread only, so that its sockets belong to that
        // user.
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
        let waited = mesh_tests::http::get(local(BY_HOST), "orders", "/stolen-by-nobody").unwrap();
        assert_eq!(waited.status, 403, "a client that waits is identified: {waited:?}");
        send_and_close(BY_HOST);
    });
    assert_none_reached_backend(world);
    fs::remove_file(&file).unwrap();
    eventually("root is an unknown caller again", Duration::from_secs(10), || {
        let ran = curl(front.command("curl"), BY_HOST, "/chief-no-more");
        is_unknown_caller(&ran, 0).then_some(())
    });
}

/// Allows the client host to host the test services, and allows them to call orders.
fn allow_test_services(world: &World) {
    let mesh = &world.mesh;
    let node = ["node", "policy", "front", "--service", "web,batch,job,cron,chief"];
    mesh.cli(&node).good();
    let rule = "[[allow.orders]]\nname = \"more\"\nfrom = [\"job\", \"cron\", \"chief\"]\n";
    mesh.apply("callers.toml", rule);
}

fn declare(world: &World, units: Option<&Units>) {
    let mut text = format!(
        "[instance.job-1]\nservice = \"job\"\nport = 8101\nuser = \"{JOB_UID}\"\n\
         upstreams = [{{ service = \"orders\", listen = \"127.0.0.1:{JOB_ORDERS}\" }}]\n"
    );
    if let Some(units) = units {
        text.push_str(&format!(
            "[instance.cron-1]\nservice = \"cron\"\nport = 8102\nunit = \"{}\"\n\
             upstreams = [{{ service = \"orders\", listen = \"127.0.0.1:{CRON_ORDERS}\" }}]\n",
            units.unit
        ));
    }
    // The agent watches the directory.
    fs::write(world.mesh.agent("front").dir.join("services.d/callers.toml"), text).unwrap();
}

/// Sends and closes as root, which is not the job's user. The agent must not trust a socket's
/// credentials once it is closed.
fn sent_and_closed_at_once(world: &World, port: u16) {
    world.front().run(|| send_and_close(port));
    assert_none_reached_backend(world);
}

/// Sends complete requests to `port` and closes immediately, in three different ways.
fn send_and_close(port: u16) {
    for round in 0..150 {
        let path = format!("/stolen-at-once-{round}");
        let request = format!("GET {path} HTTP/1.1\r\nhost: orders\r\nconnection: close\r\n\r\n");
        let Ok(mut stream) = TcpStream::connect_timeout(&local(port), Duration::from_secs(2))
        else {
            continue;
        };
        match round % 3 {
            // Close with a reset, before anything is read.
            0 => set_socket_linger(&stream, Some(Duration::ZERO)).unwrap(),
            1 => stream.set_nodelay(true).unwrap(),
            _ => {}
        }
        // The agent may already have closed the connection.
        let _closed = stream.write_all(request.as_bytes());
    }
}

/// Checks that no request from `send_and_close` reached the backend, by waiting until a later,
/// allowed request is in its log.
fn assert_none_reached_backend(world: &World) {
    std::thread::sleep(Duration::from_millis(300));
    let before = world.request_count("/after-them");
    let after =
        world.front().run(|| mesh_tests::http::get(local(WEB_ORDERS), "orders", "/after-them"));
    assert_eq!(after.unwrap().status, 200);
    // nginx writes its log line after the response.
    eventually("the request is in the log", Duration::from_secs(5), || {
        (world.request_count("/after-them") == before + 1).then_some(())
    });
    assert_eq!(
        world.request_count("/stolen-at-once"),
        0,
        "a client that sent and closed got through"
    );
}

fn check_port_accepts_only_its_unit(world: &World, units: &Units) {
    let front = world.front();
    eventually("the unit is accepted", Duration::from_secs(10), || {
        let ran =
            curl(units.command_in(&units.inside, &front.command("curl")), CRON_ORDERS, "/cron");
        ran.stdout.ends_with(" 200").then_some(())
    });
    let ran = curl(units.command_in(&units.inside, &front.command("curl")), CRON_ORDERS, "/cron");
    assert!(
        ran.stdout.contains("/svc/cron"),
        "the backend received another caller identity: {ran:?}"
    );
    for (who, command) in units.others(&front.command("curl")) {
        let ran = curl(command, CRON_ORDERS, "/stolen-by-unit");
        assert!(!ran.stdout.ends_with(" 200"), "{who} uses the unit's port: {ran:?}");
    }
}

/// Three cgroups laid out as systemd would create them, removed on drop.
pub(crate) struct Units {
    root: PathBuf,
    /// The unit's cgroup path, as written in a service file.
    pub(crate) unit: String,
    pub(crate) inside: PathBuf,
    other: PathBuf,
    alike: PathBuf,
}

impl Units {
    /// Creates the cgroups. If cgroup v2 is not writable, prints why and returns `None`.
    pub(crate) fn make() -> Option<Self> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        let mount = mount.and_then(|line| line.split(' ').nth(1)).map(Path::new);
        let slice = format!("mesh-test-{}.slice", std::process::id());
        let made = mount.ok_or_else(|| "there is no cgroup v2".to_owned()).and_then(|mount| {
            let root = mount.join(&slice);
            let paths = ["cron.service", "other.service", "user.slice/cron.service"];
            let [inside, other, alike] = paths.map(|path| root.join(path));
            let unit = format!("/{slice}/cron.service");
            for path in [&inside, &other, &alike] {
                fs::create_dir_all(path).map_err(|error| format!("{}: {error}", path.display()))?;
            }
            Ok(Self { root, unit, inside, other, alike })
        });
        let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|value| value == "all");
        match made {
            Ok(units) => Some(units),
            Err(error) if required => panic!("no units: {error}"),
            Err(error) => {
                println!("skipped: callers by unit: {error}");
                None
            }
        }
    }

    /// Returns variants of `command` that run outside the unit, each with a description.
    fn others(&self, command: &Command) -> [(&'static str, Command); 3] {
        let mut nowhere = Command::new(command.get_program());
        nowhere.args(command.get_args());
        [
            ("no unit", nowhere),
            ("another unit", self.command_in(&self.other, command)),
            // A cgroup that a user could create, with the same last path component.
            ("a unit of the same name", self.command_in(&self.alike, command)),
        ]
    }

    /// Returns `command` wrapped to run in the cgroup `unit`.
    pub(crate) fn command_in(&self, unit: &Path, command: &Command) -> Command {
        let mut within = Command::new("sh");
        within.args(["-c", "echo $$ > \"$0\"/cgroup.procs && exec \"$@\""]).arg(unit);
        within.arg(command.get_program()).args(command.get_args());
        within
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        let parent = self.alike.parent().unwrap_or(&self.root);
        for path in [&self.inside, &self.other, &self.alike, parent, &self.root] {
            // Leftovers are harmless, and a panic here would hide the test's own failure.
            let _left = fs::remove_dir(path);
        }
    }
}
