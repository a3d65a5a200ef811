//! Tests that a revocation takes effect everywhere within seconds and closes open connections.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_tests::eventually;

use crate::acquire_slot;
use crate::world::{BATCH_CACHE, WEB_CACHE, World, local};

/// The documented limit. The test fails at three times this value.
const WITHIN: Duration = Duration::from_secs(2);

const POLICY: &str = "[[allow.cache]]\nfrom = [\"web\", \"batch\"]\n";

#[test]
fn revocation_by_serial_key_identity_and_node_ends_open_connections() {
    let _turn = acquire_slot();
    let Some(world) = World::start() else { return };
    world.mesh.apply("mesh.toml", POLICY);
    let (web, batch) = (open(&world, WEB_CACHE), open(&world, BATCH_CACHE));
    // Revoke one certificate. Its holder automatically gets a new one, because the key may be
    // compromised.
    let before = serial_of(&world, "web");
    revoke_and_wait_for_close(&world, "serial", &["--serial", &before], web);
    let batch = still_open("another service's connection", batch);
    let web = open(&world, WEB_CACHE);
    let now = serial_of(&world, "web");
    assert_ne!(now, before);
    assert_eq!(now[..16], before[..16], "both serials belong to the same node");
    // A revoked key is replaced too.
    let key = key_of(&world, "web");
    revoke_and_wait_for_close(&world, "key", &["--public-key", &key], web);
    let web = open(&world, WEB_CACHE);
    assert_ne!(key_of(&world, "web"), key);
    // Revoke an identity, which covers all of its certificates, however new.
    let id = identity(&world, "web");
    revoke_and_wait_for_close(&world, "identity", &[&id], web);
    let batch = still_open("another identity's connection", batch);
    assert!(ping(&connect(&world, WEB_CACHE)).is_err(), "web is rejected from now on");
    // Revoke a node, which covers the certificates of all its services.
    revoke_and_wait_for_close(&world, "node", &["--node", "front"], batch);
    assert!(ping(&connect(&world, BATCH_CACHE)).is_err(), "every service of the node is rejected");
    eventually("the servers close the node's stream", Duration::from_secs(10), || {
        let status = world.mesh.try_json(&["status", "--timeout", "3s"])?;
        let agents = status["agents"].as_array()?;
        let front = agents.iter().find(|agent| agent["node"] == "front")?;
        (front["connected"] == false).then_some(())
    });
}

/// Revokes, and waits for the connection to close.
fn revoke_and_wait_for_close(world: &World, what: &str, args: &[&str], open: TcpStream) {
    let began = Instant::now();
    world.mesh.cli(&[&["revoke"], args, &["--reason", "test"]].concat()).good();
    let answered = began.elapsed();
    let waited = 3 * WITHIN;
    open.set_read_timeout(Some(waited)).unwrap();
    let ended = match (&open).read(&mut [0]) {
        Ok(0) => true,
        Ok(_) => panic!("{what}: unexpected data from redis"),
        Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
    };
    let took = began.elapsed();
    assert!(ended, "{what}: the connection is open {took:?} after it was revoked");
    println!(
        "measured: revoked by {what}: closed {took:?} after the command began, which took \
         {answered:?} (promised {WITHIN:?})"
    );
}

fn still_open(what: &str, open: TcpStream) -> TcpStream {
    ping(&open).unwrap_or_else(|error| panic!("{what} ended: {error}"));
    open
}

/// Opens a connection to redis and verifies it with a PING.
fn open(world: &World, port: u16) -> TcpStream {
    eventually("redis responds", Duration::from_secs(30), || {
        let open = connect(world, port);
        ping(&open).is_ok().then_some(open)
    })
}

fn connect(world: &World, port: u16) -> TcpStream {
    world.front().run(|| TcpStream::connect(local(port))).expect("the agent listens")
}

fn ping(mut open: &TcpStream) -> std::io::Result<()> {
    open.set_read_timeout(Some(Duration::from_secs(3)))?;
    open.write_all(b"PING\r\n")?;
    let mut answer = [0; 7];
    open.read_exact(&mut answer)?;
    assert_eq!(&answer, b"+PONG\r\n");
    Ok(())
}

/// The serial of the newest certificate of `service`, as the servers logged it.
fn serial_of(world: &World, service: &str) -> String {
    let logs = world.mesh.server_names();
    let logs = logs.iter().map(|name| world.mesh.server(name).dir.join("log"));
    let mut issued: Vec<String> = Vec::new();
    for log in logs {
        let text = fs::read_to_string(log).unwrap();
        let of = format!("service={service} ");
        let lines = text.lines().filter(|line| line.contains("issued a certificate"));
        issued.extend(lines.filter(|line| line.contains(&of)).map(str::to_owned));
    }
    // Each line starts with its timestamp.
    issued.sort();
    let last = issued.last().expect("a certificate was issued");
    let (_, rest) = last.split_once("serial=").expect("its serial is logged");
    rest.trim_matches('"').chars().take_while(char::is_ascii_hexdigit).collect()
}

/// The hash of the key of `service`, as docs/how-to/revoke-certificates.md computes it.
fn key_of(world: &World, service: &str) -> String {
    let out = tempfile::tempdir().unwrap();
    let export = ["agent", "certificate", service, "--out", out.path().to_str().unwrap()];
    world.mesh.agent("front").local_cli(None, &export).good();
    let script = "openssl x509 -in identity.pem -pubkey -noout | openssl pkey -pubin -outform der \
                  | sha256sum";
    let hashed = Command::new("sh").args(["-c", script]).current_dir(&out).output().unwrap();
    String::from_utf8(hashed.stdout).unwrap()[..64].to_owned()
}

fn identity(world: &World, service: &str) -> String {
    let status = world.mesh.json(&["status"]);
    let of = status["status"]["trust_domain"].as_str().expect("a trust domain");
    format!("spiffe://{of}/ns/default/dc/dc1/svc/{service}")
}
