//! The agent as its host's resolver, for Node.js (c-ares), musl, glibc and dig, with dnsmasq
//! upstream.
//!
//! Each process runs in a network namespace of the test and reads only the test's resolv.conf files.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::Host;
use mesh_tests::process::{CommandOutput, Process, output};
use mesh_tests::{Needs, eventually, has};

use crate::acquire_slot;

const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("unshare"),
    Needs::Program("dig"),
    Needs::Program("dnsmasq"),
    Needs::Program("node"),
    Needs::Program("musl-gcc"),
];
const SOON: Duration = Duration::from_secs(20);
const SERVICES: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8082\n\
                        [instance.cache-1]\nservice = \"cache\"\nport = 6379\n";
const OUTSIDE: &str = "192.0.2.7\n";

#[test]
fn names_outside_the_mesh_resolve_through_the_agent() {
    if !has(NEEDS) {
        return;
    }
    let _turn = acquire_slot();
    let mut mesh = Mesh::with_hosts(&["front", "back"]);
    mesh.add_agent("back", "orders,cache", SERVICES);
    let token = mesh.token(&["--node", "front", "--service", "web"]);
    mesh.prepare_agent("front", &token, "");
    let settings = File::options().append(true).open(mesh.agent("front").dir.join("agent.toml"));
    settings.unwrap().write_all(b"dns = \"127.0.0.1:53\"\n").unwrap();
    let _upstream = dnsmasq(mesh.net.host("back"), &mesh.folder("dnsmasq"));
    let upstream = format!("nameserver {}\n", mesh.net.host("back").ip);
    let etc = etc(&mesh, "front");
    let write = |name: &str, text: &str| fs::write(etc.join(name), text).unwrap();
    write("resolv.conf", &upstream);
    start_agent(&mut mesh, "front");
    mesh.wait_ready("front");
    mesh.wait_synced();
    let run = |program: &str, args: &[&str]| run(&mesh, program, args);
    let dig = |args: &[&str]| run("dig", &[&["@127.0.0.1", "+tries=1"], args].concat()).stdout;
    let await_status = |status: &str| {
        eventually(status, SOON, || dig(&["www.example.test"]).contains(status).then_some(()));
    };
    let node = |call: &str| {
        let script = format!("dns.promises.{call}.then(found => console.log(found.join('')))");
        run("node", &["-e", &script]).good().stdout
    };

    // The agent is not in resolv.conf.
    await_status("status: REFUSED");

    // The agent comes first, before the host's own server.
    write("resolv.conf", &format!("nameserver 127.0.0.1\n{upstream}"));
    await_status("status: NOERROR");
    assert_eq!(dig(&["+short", "+tcp", "www.example.test"]), OUTSIDE);
    assert!(dig(&["ghost.example.test"]).contains("status: NXDOMAIN"));
    assert_eq!(node("resolve4('www.example.test')"), OUTSIDE);
    assert!(node("resolve4('orders.mesh')").starts_with("127.64."));
    // Too long for UDP: the client sees the TC flag and repeats the query over TCP.
    assert_eq!(node("resolveTxt('long.example.test')").matches('x').count(), 2_000);

    // The agent alone, with its upstreams in a file of its own. Nothing listens at the first.
    write("resolv.conf", "nameserver 127.0.0.1\n");
    await_status("status: REFUSED");
    write("mesh/resolv.conf", &format!("nameserver 127.0.0.9\n{upstream}"));
    await_status("status: NOERROR");
    assert_eq!(node("resolve4('www.example.test')"), OUTSIDE);
    assert!(run("getent", &["hosts", "www.example.test"]).good().stdout.starts_with("192.0.2.7 "));
    // This is the first lookup of cache.mesh, which an upstream's NXDOMAIN would outrun.
    let lookup = musl_lookup(&mesh.folder("musl"));
    let found = run(path(&lookup), &["cache.mesh", "www.example.test"]).good().stdout;
    assert!(found.starts_with("127.64.") && found.ends_with(OUTSIDE), "{found}");

    let metrics = mesh.agent("front").admin("/metrics");
    assert!(metrics.contains("mesh_agent_dns_queries_total{outcome=\"forwarded\"}"), "{metrics}");
}

/// Starts the agent of `host` with an /etc of its own, so that it never reads this machine's.
pub(crate) fn start_agent(mesh: &mut Mesh, host: &str) {
    let command = with_etc(&etc(mesh, host), &mesh.net.host(host).mesh("mesh-agent"));
    mesh.agent_mut(host).start_command(command);
}

/// The directory that stands in for /etc on `host`.
fn etc(mesh: &Mesh, host: &str) -> PathBuf {
    let etc = mesh.folder(host).join("etc");
    fs::create_dir_all(etc.join("mesh")).unwrap();
    etc
}

/// `inner` in a mount namespace where `etc` is /etc.
fn with_etc(etc: &Path, inner: &Command) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount -n --bind \"$0\" /etc && exec \"$@\""]).arg(etc);
    command.arg(inner.get_program()).args(inner.get_args());
    command
}

fn run(mesh: &Mesh, program: &str, args: &[&str]) -> CommandOutput {
    let inner = mesh.net.host("front").command(program);
    let mut command = with_etc(&etc(mesh, "front"), &inner);
    command.args(args);
    output(command, SOON)
}

/// A name server that knows two names, answers NXDOMAIN for all others, and forwards nothing.
fn dnsmasq(host: &Host, dir: &Path) -> Process {
    let mut command = host.command("dnsmasq");
    command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]);
    command.args(["--local=/#/", "--host-record=www.example.test,192.0.2.7"]);
    command.arg(format!("--txt-record=long.example.test,{}", vec!["x".repeat(250); 8].join(",")));
    Process::start(command, &dir.join("log"))
}

fn musl_lookup(dir: &Path) -> PathBuf {
    let (source, program) = (dir.join("lookup.c"), dir.join("lookup"));
    fs::write(&source, include_str!("../traffic/clients/lookup.c")).unwrap();
    let mut command = Command::new("musl-gcc");
    command.args(["-static", "-o", path(&program), path(&source)]);
    output(command, SOON).good();
    program
}
