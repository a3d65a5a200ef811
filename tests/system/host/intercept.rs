//! Tests transparent interception and plaintext modes with real nftables rules on real hosts,
//! alongside third-party rules.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use mesh_tests::backends::echoing_nginx;
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::files::instances;
use mesh_tests::net::Host;
use mesh_tests::process::{CommandOutput, Process, binary, copy_program, output};
use mesh_tests::{Needs, eventually, has};

use crate::acquire_slot;

/// The uid of the application that dials a fixed address. `OTHER_UID` is an unrelated user.
const SHOP_UID: u32 = 4242;
const OTHER_UID: u32 = 4243;
/// A generous timeout for quick operations on a busy machine.
const SLOW: Duration = Duration::from_secs(20);
/// The ports of the other host's services: orders listens only on loopback, and legacy on all
/// addresses.
const ORDERS: u16 = 8081;
const LEGACY: u16 = 8085;
const BACKENDS: [(&str, u16); 2] = [("orders", ORDERS), ("legacy", LEGACY)];

const SHOP: &str = "[instance.shop-1]\nservice = \"shop\"\nport = 8080\nuser = \"4242\"\n\
                    upstreams = [{ service = \"orders\", at = \"10.88.0.100:80\" }]\n";
const POLICY: &str = "[service.orders]\nprotocol = \"http\"\n\n[[allow.orders]]\nname = \"readers\"\n\
                      from = [\"shop\"]\nhttp = [{ methods = [\"GET\"] }]\n";
const INTERCEPT: &str =
    "users = [\"4242\"]\nto = [\"10.88.0.0/24\", \"fd88::/64\"]\nagent = \"root\"\n";

/// Rules like those that a container runtime and a host firewall would install.
const THIRD_PARTY_RULES: &str = "\
table ip nat {
	chain DOCKER {
		iifname \"docker0\" return
		tcp dport 8443 dnat to 172.17.0.2:443
	}
	chain PREROUTING {
		type nat hook prerouting priority dstnat; policy accept;
		fib daddr type local jump DOCKER
	}
	chain OUTPUT {
		type nat hook output priority -100; policy accept;
		ip daddr != 127.0.0.0/8 fib daddr type local jump DOCKER
	}
}
table inet firewall {
	set friends {
		type ipv4_addr
		flags interval
		elements = { 10.88.0.0/24 }
	}
	chain input {
		type filter hook input priority filter; policy drop;
		ct state established,related accept
		iif \"lo\" accept
		meta l4proto ipv6-icmp accept
		ip saddr @friends accept
	}
}
";

struct World {
    mesh: Mesh,
    /// nginx as `orders`.
    _orders: Process,
}

impl World {
    fn start() -> Self {
        let mut mesh = Mesh::with_hosts(&["front", "back"]);
        let back = mesh.net.host("back").clone();
        for (host, address) in [("front", "fd88::2/64"), ("back", "fd88::3/64")] {
            let mut ip = mesh.net.host(host).command("ip");
            ip.args(["-6", "address", "add", address, "dev", "eth0", "nodad"]);
            output(ip, Duration::from_secs(10)).good();
        }
        let orders = echoing_nginx(&back, &mesh.folder("orders"), "orders", ORDERS);
        start_legacy_app(&back);
        mesh.add_agent("back", "orders,legacy", &instances(&BACKENDS));
        mesh.add_agent("front", "shop", SHOP);
        mesh.apply("orders.toml", POLICY);
        fs::write(mesh.agent("front").dir.join("intercept.toml"), INTERCEPT).unwrap();
        // Copy the binary to where every user can run it, as an installation would.
        copy_program(&binary("mesh"), &mesh.agent("front").dir.join("mesh"));
        let world = Self { mesh, _orders: orders };
        eventually("front has an endpoint for orders", Duration::from_secs(20), || {
            let ran = world.run(
                "front",
                &["proxy", "endpoints", "--to", "orders", "--socket"],
                Some("agent.sock"),
            );
            (ran.code == Some(0) && ran.stdout.contains("healthy")).then_some(())
        });
        world
    }

    fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.mesh.host("back").ip, port)
    }

    /// Runs `mesh` on `host`. `file`, if given, is resolved in the agent's directory and appended
    /// as the last argument.
    fn run(&self, host: &str, args: &[&str], file: Option<&str>) -> CommandOutput {
        let dir = &self.mesh.agent(host).dir;
        let copy = dir.join("mesh");
        let program: PathBuf = if copy.is_file() { copy } else { binary("mesh") };
        let mut command = self.mesh.host(host).command(path(&program));
        command.args(args).args(file.map(|file| dir.join(file)));
        output(command, Duration::from_secs(60))
    }

    /// Runs `mesh agent intercept` or `mesh agent net` on `host`, with the files of its agent.
    fn intercept(&self, host: &str, args: &[&str]) -> CommandOutput {
        let dir = &self.mesh.agent(host).dir;
        let state = dir.join("net");
        self.run(host, &[args, &["--etc", path(dir), "--state", path(&state)]].concat(), None)
    }

    /// Returns the complete nftables ruleset of `host`.
    fn ruleset(&self, host: &str) -> String {
        let mut nft = self.mesh.host(host).command("nft");
        nft.args(["list", "ruleset"]);
        output(nft, Duration::from_secs(10)).good().stdout
    }

    /// Sends a request from the user `uid` on front directly to the address of orders.
    fn orders(&self, uid: u32, method: &str) -> CommandOutput {
        self.curl_as(self.at(ORDERS), uid, method)
    }

    fn curl_as(&self, address: SocketAddr, uid: u32, method: &str) -> CommandOutput {
        let mut curl = self.mesh.host("front").command_as(uid, "curl");
        let url = format!("http://{address}/fixed");
        curl.args(["-s", "-w", " %{http_code}", "--max-time", "20", "-X", method, &url]);
        output(curl, Duration::from_secs(40))
    }
}

/// Starts a TCP application on all addresses of `host`, which sends `hello` and then echoes.
fn start_legacy_app(host: &Host) {
    let listener = host.run(|| TcpListener::bind(("::", LEGACY))).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || {
                let mut stream = stream?;
                stream.write_all(b"hello")?;
                let mut copy = stream.try_clone()?;
                std::io::copy(&mut stream, &mut copy)
            });
        }
    });
}

/// Connects to legacy as the user `uid` on `host`, and reads its `hello`.
fn call_legacy(host: &Host, uid: u32, address: SocketAddr) -> std::io::Result<TcpStream> {
    host.run(|| {
        let user = rustix::thread::Uid::from_raw(uid);
        // This changes the uid of this short-lived thread only.
        rustix::thread::set_thread_res_uid(user, user, user).unwrap();
        let mut stream = TcpStream::connect_timeout(&address, SLOW)?;
        stream.set_read_timeout(Some(SLOW))?;
        let mut hello = [0; 5];
        stream.read_exact(&mut hello)?;
        assert_eq!(&hello, b"hello");
        Ok(stream)
    })
}

/// Returns whether `stream` still echoes.
fn is_echoing(stream: &mut TcpStream) -> bool {
    let mut back = [0; 4];
    stream.write_all(b"ping").and_then(|()| stream.read_exact(&mut back)).is_ok()
}

#[test]
fn applications_with_fixed_addresses_are_intercepted() {
    let _turn = acquire_slot();
    let programs = ["ip", "nsenter", "curl", "nginx", "nft", "unshare", "setpriv"];
    if !has(&[Needs::Root]) || !has(&programs.map(Needs::Program)) {
        return;
    }
    let mut world = World::start();
    let mut nft = world.mesh.host("front").command("nft");
    nft.arg(THIRD_PARTY_RULES);
    output(nft, Duration::from_secs(10)).good();
    let before = world.ruleset("front");

    fixed_address_is_intercepted(&world);
    ambiguous_callers_are_refused(&world);
    third_party_rules_are_untouched(&world, &before);
    exceptions_bypass_the_mesh(&world);
    units_are_intercepted_across_restarts(&world);
    unconfirmed_rules_are_rolled_back(&world, &before);
    failed_probe_rolls_back_immediately(&mut world, &before);
    strict_services_are_closed_to_other_hosts(&world);
}

fn fixed_address_is_intercepted(world: &World) {
    let plan = world.intercept("front", &["intercept", "plan"]).good().stdout;
    assert!(plan.contains("meta skuid 4242") && plan.contains("redirect to :15001"), "{plan}");
    let direct = world.orders(SHOP_UID, "GET");
    assert!(direct.stdout.ends_with(" 000"), "orders is reachable without the mesh: {direct:?}");
    let mut open = call_legacy(&world.mesh.host("front"), SHOP_UID, world.at(LEGACY)).unwrap();

    let probe = format!("{},{}", world.at(LEGACY), world.at(ORDERS));
    let applied = world.intercept("front", &["intercept", "apply", "--probe", &probe]).good();
    assert!(applied.stdout.contains("redirect to :15001"), "{applied:?}");
    let carried = world.orders(SHOP_UID, "GET");
    assert!(carried.stdout.ends_with(" 200"), "{carried:?}");
    assert!(
        carried.stdout.contains("/svc/shop"),
        "the request has the wrong identity: {carried:?}"
    );
    let nobodys = world.curl_as(([10, 88, 0, 100], 80).into(), SHOP_UID, "GET");
    assert!(nobodys.stdout.ends_with(" 200"), "the host file gives it this address: {nobodys:?}");
    let denied = world.orders(SHOP_UID, "POST");
    assert!(denied.stdout.ends_with(" 403"), "the rules of orders are not enforced: {denied:?}");
    let other = world.orders(OTHER_UID, "GET");
    assert!(other.stdout.ends_with(" 000"), "another user was intercepted: {other:?}");

    assert!(is_echoing(&mut open), "an existing connection was cut");
    for at in [world.at(LEGACY), "[fd88::3]:8085".parse().unwrap()] {
        let mut passed = call_legacy(&world.mesh.host("front"), SHOP_UID, at).unwrap();
        assert!(
            is_echoing(&mut passed),
            "a connection to an unknown service was not passed through: {at}"
        );
    }
    let front = world.mesh.host("front");
    assert!(call_legacy(&front, SHOP_UID, ([127, 0, 0, 1], 15_001).into()).is_err());
    let metrics = world.mesh.agent("front").admin("/metrics");
    for counted in ["dst=\"(outside)\"", "reason=\"not_redirected\""] {
        assert!(metrics.contains(counted), "{counted} is not counted: {metrics}");
    }

    world.intercept("front", &["intercept", "verify"]).good();
    let address = world.at(ORDERS).to_string();
    let socket = world.mesh.agent("front").dir.join("agent.sock");
    let explain = ["intercept", "explain", &address, "--socket", path(&socket)];
    let said = world.intercept("front", &explain).good().stdout;
    assert!(said.contains("user 4242   redirected to the agent"), "{said}");
    assert!(said.contains("is service orders"), "{said}");
    let ip = world.mesh.host("back").ip.to_string();
    let portless = world.intercept("front", &["intercept", "explain", &ip]);
    portless.bad(2, &format!("it has no port, expected one such as {ip}:5432"));
}

/// An application connects from one source port to more addresses than the agent has ports. The
/// kernel would then rewrite the source port, possibly to one that belongs to another user.
fn ambiguous_callers_are_refused(world: &World) {
    const ADDRESSES: u8 = 40;
    let (front, back) = (world.mesh.host("front"), world.mesh.host("back"));
    let addresses: Vec<IpAddr> = (0..ADDRESSES).map(|n| [10, 88, 0, 150 + n].into()).collect();
    for address in &addresses {
        let mut ip = back.command("ip");
        ip.args(["address", "add", &format!("{address}/24"), "dev", "eth0"]);
        output(ip, Duration::from_secs(10)).good();
    }
    let opened: Vec<_> = front.run(|| {
        let user = rustix::thread::Uid::from_raw(SHOP_UID);
        // This changes the uid of this short-lived thread only.
        rustix::thread::set_thread_res_uid(user, user, user).unwrap();
        let from = SocketAddr::new(front.ip, 39_999);
        addresses.iter().map(|ip: &IpAddr| connect_from(from, (*ip, LEGACY).into())).collect()
    });
    let good = opened.iter().filter(|one| one.is_ok()).count();
    assert_eq!(good, usize::from(mesh_core::intercept::PORTS), "{opened:?}");
    let refused = opened.iter().filter_map(|one| one.as_ref().err());
    let refused: Vec<_> = refused.map(|reason| reason.kind()).collect();
    assert!(refused.iter().all(|kind| *kind == ErrorKind::ConnectionRefused), "{refused:?}");
    let metrics = world.mesh.agent("front").admin("/metrics");
    let unknown =
        |line: &&str| line.contains("dst=\"(outside)\"") && !line.contains("src=\"shop\"");
    assert_eq!(metrics.lines().find(unknown), None, "a caller was misidentified");
}

/// Connects from the shared source address `from`, and reads the `hello`.
fn connect_from(from: SocketAddr, to: SocketAddr) -> std::io::Result<TcpStream> {
    use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &from)?;
    connect(&socket, &to)?;
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(SLOW))?;
    stream.read_exact(&mut [0; 5])?;
    Ok(stream)
}

fn third_party_rules_are_untouched(world: &World, before: &str) {
    let with = world.ruleset("front");
    assert!(with.starts_with(before), "third-party rules have changed: {with}");
    world.intercept("front", &["intercept", "undo"]).good();
    assert_eq!(world.ruleset("front"), before);
    world.intercept("front", &["intercept", "verify"]).good();
}

fn exceptions_bypass_the_mesh(world: &World) {
    let settings = world.mesh.agent("front").dir.join("intercept.toml");
    let back = world.mesh.host("back").ip;
    let cases =
        [("", " 200"), ("except_ports = [8081]\n", " 000"), ("except_ports = [8082]\n", " 200")];
    let nets = [
        (format!("except = [\"{back}\"]\n"), " 000"),
        ("except = [\"10.88.0.99\"]\n".into(), " 200"),
    ];
    for (line, wanted) in cases.map(|(line, want)| (line.to_owned(), want)).into_iter().chain(nets)
    {
        fs::write(&settings, format!("{INTERCEPT}{line}")).unwrap();
        world.intercept("front", &["intercept", "apply"]).good();
        let said = world.orders(SHOP_UID, "GET");
        assert!(said.stdout.ends_with(wanted), "{line:?}: {said:?}");
    }
    world.intercept("front", &["intercept", "undo"]).good();
    fs::write(&settings, INTERCEPT).unwrap();
}

/// Interception matches the cgroup, and each start of a unit creates a new one.
fn units_are_intercepted_across_restarts(world: &World) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let mut mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let Some(mount) = mounts.find(|fields| fields[2] == "cgroup2") else {
        let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|value| value == "all");
        assert!(!required, "there is no cgroup v2");
        return println!("skipped: interception by unit: there is no cgroup v2");
    };
    let unit = format!("/mesh-fixed-{}.slice/shop.service", std::process::id());
    let cgroup = PathBuf::from(format!("{}{unit}", mount[1]));
    let settings = world.mesh.agent("front").dir.join("intercept.toml");
    let asked = || {
        let curl = world.mesh.host("front").command_as(SHOP_UID, "curl");
        let mut within = Command::new("sh");
        within.args(["-c", "echo $$ >\"$0\"/cgroup.procs && exec \"$@\""]).arg(&cgroup);
        within.arg(curl.get_program()).args(curl.get_args());
        within.args(["-s", "--max-time", "20", &format!("http://{}/unit", world.at(ORDERS))]);
        output(within, Duration::from_secs(40)).code == Some(0)
    };
    fs::create_dir_all(&cgroup).unwrap();
    fs::write(&settings, format!("units = [\"{unit}\"]\nagent = \"root\"\n")).unwrap();
    world.intercept("front", &["intercept", "apply"]).good();
    assert!(asked(), "the unit's connections are not intercepted");
    assert!(
        world.orders(SHOP_UID, "GET").stdout.ends_with(" 000"),
        "the same user is intercepted outside the unit"
    );

    eventually("the unit has stopped", SLOW, || fs::remove_dir(&cgroup).ok());
    fs::create_dir(&cgroup).unwrap();
    assert!(!asked(), "the recreated cgroup still matches the old rules");
    world.intercept("front", &["net", "join", &unit]).good();
    assert!(asked(), "the unit is not intercepted after `mesh agent net join`");

    world.intercept("front", &["intercept", "undo"]).good();
    fs::write(&settings, INTERCEPT).unwrap();
    eventually("the unit has stopped", SLOW, || fs::remove_dir(&cgroup).ok());
    fs::remove_dir(cgroup.parent().unwrap()).unwrap();
}

/// The rollback is done by a process that outlives the command and exits once nothing is pending.
fn unconfirmed_rules_are_rolled_back(world: &World, before: &str) {
    world.intercept("front", &["intercept", "apply", "--confirm", "15s"]).good();
    assert_ne!(world.ruleset("front"), before);
    eventually("the rules are rolled back", SLOW * 3, || {
        (world.ruleset("front") == before).then_some(())
    });
    eventually("the rollback process exits", SLOW, || (!has_rollback_process(world)).then_some(()));
    world.intercept("front", &["intercept", "confirm"]).bad(1, "no rules are pending confirmation");

    world.intercept("front", &["intercept", "apply", "--confirm", "60s"]).good();
    assert!(has_rollback_process(world), "no rollback process is running");
    world.intercept("front", &["intercept", "confirm"]).good();
    eventually("the rollback process exits", SLOW, || (!has_rollback_process(world)).then_some(()));
    assert_ne!(world.ruleset("front"), before, "confirmed rules were rolled back");
    world.intercept("front", &["intercept", "undo"]).good();
}

/// Returns whether a process is waiting to roll back the rules of front.
fn has_rollback_process(world: &World) -> bool {
    let state = world.mesh.agent("front").dir.join("net");
    let mut lines = fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let line = fs::read(entry.ok()?.path().join("cmdline")).ok()?;
        Some(String::from_utf8_lossy(&line).replace('\0', " "))
    });
    let guard = format!("net guard --state {}", path(&state));
    lines.any(|line| line.contains(&guard))
}

/// Makes the agent refuse connections to anything but services, so that shop can no longer reach
/// legacy.
fn failed_probe_rolls_back_immediately(world: &mut World, before: &str) {
    let agent = world.mesh.agent_mut("front");
    agent.kill();
    let file = agent.dir.join("agent.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{text}intercept_others = \"refuse\"\n")).unwrap();
    let refused = world.intercept("front", &["intercept", "apply"]);
    refused.bad(1, "no agent listens on 127.0.0.1:15001");
    world.mesh.agent_mut("front").start();
    world.mesh.wait_ready("front");

    let probe = world.at(LEGACY).to_string();
    let cut = world.intercept("front", &["intercept", "apply", "--probe", &probe]);
    cut.bad(1, &format!("unreachable from this host: {probe}, as user 4242"));
    assert_eq!(world.ruleset("front"), before);
    let places = [world.at(LEGACY), "[fd88::3]:8085".parse().unwrap()];
    let reached = || places.map(|at| call_legacy(&world.mesh.host("front"), SHOP_UID, at).is_ok());
    assert_eq!(reached(), [true; 2]);
    // Without a probe, the rules are applied even though they cut this connection off.
    world.intercept("front", &["intercept", "apply"]).good();
    assert_eq!(reached(), [false; 2]);
    world.intercept("front", &["intercept", "undo"]).good();
    assert_eq!(reached(), [true; 2]);
}

/// Returns the table row that starts with `word`, with single spaces between its columns.
fn row(ran: &CommandOutput, word: &str) -> Option<String> {
    let mut rows = ran.stdout.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.find(|row| row.first() == Some(&word)).map(|row| row.join(" "))
}

fn strict_services_are_closed_to_other_hosts(world: &World) {
    let (front, back) = (world.mesh.host("front"), world.mesh.host("back"));
    let reached = || call_legacy(&front, OTHER_UID, world.at(LEGACY)).is_ok();
    let mode = |mode: &str| {
        let text = format!("{}plaintext = \"{mode}\"\n", instances(&BACKENDS));
        fs::write(world.mesh.agent("back").dir.join("services.d/host.toml"), text).unwrap();
        world.intercept("back", &["intercept", "apply"]).good();
    };
    mode("permissive");
    let mesh = world.mesh.agent("back");
    let mut count = back.command(path(&binary("mesh")));
    count.args(["net", "count", "--socket", path(&mesh.dir.join("agent.sock"))]);
    let _counts = Process::start(count, &mesh.dir.join("count.log"));
    let adoption = || world.mesh.cli(&["status", "--adoption"]);
    eventually("the servers know that plaintext connections are counted", SLOW * 2, || {
        row(&adoption(), "legacy").is_some_and(|row| row.ends_with("none")).then_some(())
    });
    assert!(reached());
    let callers = world.intercept("back", &["intercept", "callers"]).good().stdout;
    let line = callers.lines().find(|line| line.starts_with(&front.ip.to_string()));
    assert!(line.is_some_and(|line| line.contains("legacy   8085  permissive")), "{callers}");

    let seen = eventually("the servers know the remaining plaintext callers", SLOW * 2, || {
        let seen = adoption();
        row(&seen, &front.ip.to_string()).is_some().then_some(seen)
    });
    assert_eq!(seen.code, Some(1), "there is something left to do: {seen:?}");
    assert_eq!(row(&seen, "legacy"), Some("legacy 1 - - 100 %".to_owned()), "{seen:?}");
    assert_eq!(row(&seen, &front.ip.to_string()), Some(format!("{} front legacy 1", front.ip)));
    assert!(row(&seen, "orders").is_some_and(|row| row.ends_with("100 % - closed")), "{seen:?}");

    let is_logged = || {
        let mut list = back.command("nft");
        list.args(["list", "table", "inet", "mesh"]);
        output(list, Duration::from_secs(10)).good().stdout.contains("mesh: legacy called in plain")
    };
    assert!(!is_logged(), "connections are logged although they should only be counted");
    mode("audit");
    assert!(is_logged());
    assert!(reached(), "an audited service is closed to other hosts");
    let callers = world.intercept("back", &["intercept", "callers"]).good().stdout;
    let line = callers.lines().find(|line| line.starts_with(&front.ip.to_string()));
    assert!(line.is_some_and(|line| line.contains("legacy   8085  audit")), "{callers}");

    mode("strict");
    assert!(!reached(), "a strict service is open to other hosts");
    let local = SocketAddr::from(([127, 0, 0, 1], LEGACY));
    assert!(call_legacy(&back, OTHER_UID, local).is_ok(), "its own agent cannot reach it");
    assert!(call_legacy(&back, OTHER_UID, world.at(LEGACY)).is_ok(), "nor by the host's address");
    // The port was reported as exposed, so wait for that to clear.
    world.mesh.wait_synced();

    let mut flush = back.command("nft");
    flush.args(["flush", "ruleset"]);
    output(flush, Duration::from_secs(10)).good();
    assert!(reached());
    assert_eq!(world.intercept("back", &["intercept", "verify"]).code, Some(1));
    world.intercept("back", &["net", "up"]).good();
    assert!(!reached(), "`mesh agent net up` does not bring the rules back");
    world.intercept("back", &["net", "down"]).good();
    assert!(reached());
}
