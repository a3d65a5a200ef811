//! Tests mesh DNS with unmodified third-party applications, which resolve a name through their
//! host's `/etc/resolv.conf` and connect.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mesh_tests::backends::{echoing_nginx, redis};
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::{Host, Net};
use mesh_tests::process::{CommandOutput, binary, output};
use mesh_tests::{Needs, eventually, has, within};

use crate::acquire_slot;
use crate::traffic::clients::APP;
use crate::traffic::clients::tcp::Postgres;

const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("unshare"),
    Needs::Program("setpriv"),
    Needs::Program("dig"),
    Needs::Program("curl"),
    Needs::Program("nginx"),
    Needs::Program("redis-server"),
    Needs::Program("redis-cli"),
    Needs::Program("openssl"),
];

/// The uid that identifies the service `web` on the client host.
const WEB: u32 = 4242;
const NOBODY: u32 = 65_534;
/// Declares one upstream. The others are found only through DNS.
const FRONT: &str =
    "[instance.web-1]\nservice = \"web\"\nport = 8080\nuser = \"4242\"\nupstreams = [\"orders\"]\n";
const BACK: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8082\n\
                    [instance.cache-1]\nservice = \"cache\"\nport = 6379\n\
                    [instance.db-1]\nservice = \"db\"\nport = 8081\n";
const POLICY: &str = "[service.orders]\nprotocol = \"http\"\n[[allow.orders]]\nfrom = [\"web\"]\n\
                      [[allow.cache]]\nfrom = [\"web\"]\n[[allow.db]]\nfrom = [\"web\"]\n";
const SETTINGS: &str = "dns = \"127.0.0.1:53\"\ndns_consul = \"127.0.0.1:8600\"\n";

struct DnsFixture {
    /// A listener that stands for another program on the client host.
    _other: Option<TcpListener>,
    mesh: Mesh,
    front: Host,
    resolv: PathBuf,
}

impl DnsFixture {
    fn start() -> Self {
        Self::start_with_port_taken(None)
    }

    /// Starts the mesh, with another program on the client host listening on `port` on all
    /// addresses.
    fn start_with_port_taken(port: Option<u16>) -> Self {
        let mut mesh = Mesh::new(Net::new(&["ctl-1", "front", "back"]));
        let bind = |port| mesh.net.host("front").run(|| TcpListener::bind(("0.0.0.0", port)));
        let other = port.map(|port| bind(port).unwrap());
        mesh.add_server("ctl-1");
        mesh.add_agent("back", "orders,cache,db", BACK);
        let token = mesh.token(&["--node", "front", "--service", "web"]);
        mesh.prepare_agent("front", &token, FRONT);
        let settings =
            File::options().append(true).open(mesh.agent("front").dir.join("agent.toml"));
        settings.unwrap().write_all(SETTINGS.as_bytes()).unwrap();
        crate::host::resolver::start_agent(&mut mesh, "front");
        mesh.wait_ready("front");
        mesh.apply("mesh.toml", POLICY);
        mesh.wait_synced();
        let resolv = mesh.folder("front").join("resolv.conf");
        fs::write(&resolv, "nameserver 127.0.0.1\noptions timeout:5 attempts:1\n").unwrap();
        let front = mesh.net.host("front").clone();
        Self { _other: other, mesh, front, resolv }
    }

    /// Runs a program as `user` on the client host, with that host's resolver configuration.
    fn run(&self, user: u32, program: &str, args: &[&str]) -> CommandOutput {
        let inside = self.front.command_as(user, program);
        let mut command = Command::new("unshare");
        let bind = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
        command.args(["--mount", "sh", "-c", bind]).arg(&self.resolv);
        command.arg(inside.get_program()).args(inside.get_args()).args(args);
        command.env("PGSSLMODE", "require").env("PGCONNECT_TIMEOUT", "5");
        // Use a home directory without a client certificate.
        command.env("HOME", "/");
        output(command, Duration::from_secs(20))
    }

    /// Runs `dig` against the agent on the client host and returns its output.
    fn dig(&self, args: &[&str]) -> String {
        let mut dig = self.front.command("dig");
        dig.args(["@127.0.0.1", "+tries=1", "+timeout=5"]).args(args);
        output(dig, Duration::from_secs(10)).good().stdout
    }

    fn curl(&self, user: u32, url: &str) -> CommandOutput {
        self.run(user, "curl", &["-s", "-w", " %{http_code}", "--max-time", "5", url])
    }
}

/// Waits until the output of `ask` contains `wanted`.
fn wait_for_stdout(what: &str, wanted: &str, ask: impl Fn() -> CommandOutput) {
    let mut last = None;
    let good = within(Duration::from_secs(20), || {
        last.insert(ask()).stdout.contains(wanted).then_some(())
    });
    assert!(good.is_some(), "{what}: {wanted:?} is not in {last:?}");
}

#[test]
fn unmodified_applications_call_by_name() {
    if !has(NEEDS) {
        return;
    }
    let Some(programs) = Postgres::programs() else {
        assert!(!has(&[Needs::Program("postgresql's initdb and pgbench")]));
        return;
    };
    let _turn = acquire_slot();
    let mut names = DnsFixture::start();
    let back = names.mesh.net.host("back").clone();
    let folder = |name: &str| names.mesh.folder(name);
    let _orders = echoing_nginx(&back, &folder("orders"), "orders", 8082);
    let _cache = redis(&back, &folder("redis"), 6379);
    let mut db = Postgres::new(programs, folder("postgres")).start(&back);

    wait_for_stdout("curl", "/svc/web  200", || names.curl(WEB, "http://orders.mesh/by-name"));
    wait_for_stdout("curl", "/svc/web  200", || names.curl(WEB, "http://orders.mesh:8082/by-port"));
    wait_for_stdout("redis-cli", "PONG", || {
        names.run(WEB, "redis-cli", &["-h", "cache.mesh", "ping"])
    });
    let port = APP.to_string();
    let sql = ["-h", "db.mesh", "-p", &port, "-U", "tests", "-d", "postgres", "-Atc", "select 6*7"];
    wait_for_stdout("psql", "42\n", || names.run(WEB, "psql", &sql));
    let ran = names.curl(NOBODY, "http://orders.mesh/stolen");
    assert!(ran.stdout.ends_with(" 403"), "resolving a name grants no identity: {ran:?}");

    doctor_checks_resolver(&names);
    dns_responses_match_zone(&names);
    consul_names_resolve_to_instances(&names, &back);
    virtual_ip_survives_agent_restart(&mut names);
    // Stop it cleanly, because killing it would leak shared memory.
    assert_eq!(db.stop(Duration::from_secs(30)), Some(0), "{}", db.output());
}

#[test]
fn interception_serves_names_whose_port_is_taken() {
    if !has(NEEDS) || !has(&[Needs::Program("nft")]) {
        return;
    }
    let _turn = acquire_slot();
    let names = DnsFixture::start_with_port_taken(Some(80));
    let orders = names.mesh.folder("orders");
    let _orders = echoing_nginx(names.mesh.net.host("back"), &orders, "orders", 8082);
    let agent = names.mesh.agent("front");
    let told = || agent.local_cli(None, &["proxy", "names", "--to", "orders"]);
    wait_for_stdout("the agent", "port 80 is taken by a process of this host", told);
    let intercept = |what: &str| {
        let mut command = names.front.command(path(&binary("mesh")));
        command.args(["intercept", what, "--etc", path(&agent.dir)]);
        command.args(["--state", path(&agent.dir.join("net"))]);
        output(command, Duration::from_secs(60)).good()
    };
    fs::write(agent.dir.join("intercept.toml"), "names = true\nagent = \"root\"\n").unwrap();
    intercept("apply");
    wait_for_stdout("the agent", "80, 8082", told);
    eventually("the agent no longer occupies the port", Duration::from_secs(10), || {
        names.front.run(|| TcpListener::bind(("0.0.0.0", 8082))).ok()
    });
    wait_for_stdout("curl", "/svc/web  200", || names.curl(WEB, "http://orders.mesh/by-rule"));
    wait_for_stdout("curl", "/svc/web  200", || names.curl(WEB, "http://orders.mesh:8082/by-port"));
    let ran = names.curl(NOBODY, "http://orders.mesh/stolen");
    assert!(ran.stdout.ends_with(" 403"), "interception grants no identity: {ran:?}");
    let ran = names.curl(WEB, "http://orders.mesh:9999/nothing");
    assert!(ran.stdout.ends_with(" 000"), "orders has no such port: {ran:?}");
    let metrics = agent.admin("/metrics");
    assert!(metrics.contains("reason=\"unknown_name\""), "{metrics}");
    intercept("undo");
    wait_for_stdout("the agent", "port 80 is taken by a process of this host", told);
    default_rule_resolves_conflict(&names);
}

/// Installs the rule of `mesh-virtual-ips.service` on a host whose port 80 is taken.
fn default_rule_resolves_conflict(names: &DnsFixture) {
    let (mesh, dir) = (binary("mesh"), &names.mesh.agent("front").dir);
    let config = dir.join("agent.toml");
    let doctor = || names.run(0, path(&mesh), &["doctor", "dns", "--agent-config", path(&config)]);
    let report = doctor();
    assert!(report.code == Some(1) && report.stdout.contains("port 80 is taken"), "{report:?}");
    let net = |action: &str| {
        let args = ["net", action, "--only", "virtual-ips", "--etc", path(dir)];
        names.run(0, path(&mesh), &args).good()
    };
    net("up");
    wait_for_stdout("curl", "/svc/web  200", || names.curl(WEB, "http://orders.mesh/by-default"));
    wait_for_stdout("the doctor", "no other program conflicts", doctor);
    net("down");
    let rules = names.run(0, "nft", &["list", "ruleset"]).good().stdout;
    assert!(!rules.contains("mesh"), "{rules}");
}

/// Runs the doctor with a correct `/etc/resolv.conf`, and with one that names a server unaware of
/// the mesh.
fn doctor_checks_resolver(names: &DnsFixture) {
    let etc = names.mesh.agent("front").dir.join("agent.toml");
    let etc = path(&etc);
    let mesh = binary("mesh");
    let ask = || names.run(0, path(&mesh), &["doctor", "dns", "--agent-config", etc]);
    let said = ask().good().stdout;
    assert!(
        said.contains("resolves orders.mesh to 127.64.")
            || said.contains("the system resolver resolves"),
        "{said}"
    );
    let right = fs::read(&names.resolv).unwrap();
    fs::write(&names.resolv, "nameserver 127.0.0.9\noptions timeout:1 attempts:1\n").unwrap();
    let said = ask();
    assert_eq!(said.code, Some(1), "{said:?}");
    let fix = "/etc/resolv.conf lists 127.0.0.9: have that server forward .mesh to 127.0.0.1:53";
    assert!(said.stdout.contains(fix), "{said:?}");
    fs::write(&names.resolv, right).unwrap();
}

fn dns_responses_match_zone(names: &DnsFixture) {
    let address = names.dig(&["+short", "orders.mesh"]);
    assert!(address.starts_with("127.64."), "{address:?}");
    for how in ["+tcp", "+noedns", "+bufsize=512", "+norecurse", "+cookie"] {
        assert_eq!(names.dig(&[how, "+short", "orders.mesh"]), address, "{how}");
    }
    let places = names.dig(&["+short", "_http._tcp.orders.mesh", "SRV"]);
    assert_eq!(places, "1 1 80 orders.mesh.\n1 1 8082 orders.mesh.\n");
    for (args, status, beside) in [
        (&["orders.mesh", "AAAA"][..], "NOERROR", "SOA"),
        (&["ghost.mesh"], "NXDOMAIN", "the mesh has no such service"),
        (&["example.com"], "REFUSED", "this listener only serves the mesh zone"),
        (&["orders.mesh", "ANY"], "NOERROR", "127.64."),
    ] {
        let said = names.dig(args);
        let wanted = format!("status: {status}");
        assert!(said.contains(&wanted) && said.contains(beside), "{args:?}: {said}");
    }
    let agent = names.mesh.agent("front");
    let told = agent.local_cli(None, &["proxy", "names", "--to", "orders"]).good().stdout;
    assert!(told.contains(address.trim()) && told.contains("80, 8082"), "{told}");
}

/// Consul-compatible names resolve to the instances themselves, bypassing the mesh.
fn consul_names_resolve_to_instances(names: &DnsFixture, back: &Host) {
    let consul = |args: &[&str]| names.dig(&[&["-p", "8600", "+short"][..], args].concat());
    let ip = format!("{}\n", back.ip);
    for name in ["orders.service.consul", "orders.service.dc1.consul", "back.node.consul"] {
        assert_eq!(consul(&[name]), ip, "{name}");
    }
    let place = consul(&["_orders._tcp.service.consul", "SRV"]);
    let target = place.strip_prefix("1 100 8082 ").expect(&place).trim();
    assert_eq!(consul(&[target]), ip, "{target}");
}

/// Many applications resolve a name only once, at startup.
fn virtual_ip_survives_agent_restart(names: &mut DnsFixture) {
    let cache = names.dig(&["+short", "cache.mesh"]).trim().to_owned();
    names.mesh.agent_mut("front").kill();
    crate::host::resolver::start_agent(&mut names.mesh, "front");
    names.mesh.wait_ready("front");
    // No name is resolved from here on.
    wait_for_stdout("redis-cli", "PONG", || names.run(WEB, "redis-cli", &["-h", &cache, "ping"]));
    let kept = names.mesh.agent("front").dir.join("data/names");
    assert!(Path::new(&kept).is_file(), "{} is not there", path(&kept));
    eventually("the agent reports the address", Duration::from_secs(10), || {
        let status = names.mesh.agent("front").admin("/status");
        let status: serde_json::Value = serde_json::from_str(&status).ok()?;
        (status["names"]["cache"]["address"] == cache).then_some(())
    });
}
