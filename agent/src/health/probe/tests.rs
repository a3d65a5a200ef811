#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use std::time::Instant;

use mesh_core::hostfile::{CheckFile, CheckOptions, parse_definitions};
use mesh_net::testing::TestCa;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::version::{TLS12, TLS13};

use super::*;

/// Builds an instance at `address`, with `more` appended to its file.
fn target(address: SocketAddr, exec: Exec, more: &str) -> ProbeTarget {
    let (ip, port) = (address.ip(), address.port());
    let text = format!("[instance.a]\nservice = \"a\"\naddress = \"{ip}\"\nport = {port}\n{more}");
    let definition = parse_definitions("a.toml", &text).unwrap().remove(0);
    let declared = Arc::new(Instance::from_definition(definition, exec));
    ProbeTarget { declared, cgroup_root: None }
}

/// Probes `check` with the further keys of the target's first check.
async fn probe(check: &CheckFile, target: &ProbeTarget) -> ProbeResult {
    let keys = target.declared.checks.first().map(|first| CheckOptions::clone(first));
    super::probe(&Check::new(String::new(), check, keys.unwrap_or_default()), target).await
}

fn check(kind: CheckKind, timeout_ms: u64) -> CheckFile {
    CheckFile { kind, interval_ms: 5_000, timeout_ms, rise: 1, fall: 1 }
}

/// Starts a server that reads once from each connection and sends `answer`. If that is empty, the
/// connection is held open.
async fn server(answer: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(answer.as_bytes()).await;
            if answer.is_empty() {
                held.push(stream);
            }
        }
    });
    address
}

async fn get(answer: &'static str) -> ProbeResult {
    let address = server(answer).await;
    let path = CheckKind::Http("/health?deep=1".to_owned());
    probe(&check(path, 500), &target(address, Exec::Refused, "")).await
}

#[tokio::test]
async fn output_does_not_repeat_the_query() {
    let echo = get("HTTP/1.1 404 Not Found\r\ncontent-length: 14\r\n\r\n/health?deep=1").await;
    assert_eq!(echo.output, "HTTP 404 Not Found: /health?(redacted)");
}

#[tokio::test]
async fn http_passes_on_2xx_only() {
    let good = get("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
    assert_eq!(good, ProbeResult { good: true, output: "HTTP 200 OK: ok".to_owned() });
    let bad = get("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n").await;
    assert_eq!(bad, ProbeResult { good: false, output: "HTTP 503 Service Unavailable".to_owned() });
    let away = get("HTTP/1.1 302 Found\r\nlocation: http://10.0.0.1/\r\n\r\n").await;
    assert!(!away.good, "redirects are not followed: {away:?}");
    let other = get("SSH-2.0-x\r\n").await;
    assert!(!other.good, "{other:?}");
    let silent = get("").await;
    assert_eq!(silent, ProbeResult { good: false, output: "no response within 500ms".to_owned() });
}

#[tokio::test]
async fn https_check_uses_its_own_port_and_headers() {
    let ca = TestCa::new("example.org");
    let leaf = ca.leaf(&ca.service_id("shop"), |_| {});
    for version in [&TLS12, &TLS13] {
        let chain = CertificateDer::pem_slice_iter(leaf.chain_pem.as_bytes()).flatten().collect();
        let config = ServerConfig::builder_with_provider(mesh_net::tls::provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::Pkcs8(leaf.key_der.clone().into()))
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let application = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            // The response ends with the connection, and there is no close_notify.
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
            stream.flush().await.unwrap();
            (head, stream.get_ref().1.server_name().map(str::to_owned))
        });
        let keys = format!(
            "[[instance.a.check]]\nhttp = \"/up\"\nport = {port}\ntls = true\n\
             header = {{ Host = \"shop.example:8443\", X-Api-Key = \"k\" }}\n"
        );
        let target = target(SocketAddr::from(([127, 0, 0, 1], 1)), Exec::Refused, &keys);
        let result = probe(&check(CheckKind::Http("/up".to_owned()), 10_000), &target).await;
        assert!(result.good, "{version:?}: {result:?}");
        let (head, sni) = application.await.unwrap();
        assert_eq!(sni.as_deref(), Some("shop.example"));
        assert_eq!(head.matches("host:").count(), 1, "{head}");
        assert!(head.contains("host: shop.example:8443\r\n"), "{head}");
        assert!(head.contains("x-api-key: k\r\n"), "{head}");
    }
}

#[tokio::test]
async fn https_check_fails_on_a_plaintext_port() {
    let address = server("HTTP/1.1 400 Bad Request\r\n\r\n").await;
    let target = target(address, Exec::Refused, "check = [{ http = \"/\", tls = true }]");
    let result = probe(&check(CheckKind::Http("/".to_owned()), 10_000), &target).await;
    assert!(!result.good && result.output.starts_with("TLS handshake with"), "{result:?}");
}

#[tokio::test]
async fn tcp_passes_on_connect() {
    let address = server("").await;
    assert!(probe(&check(CheckKind::Tcp, 500), &target(address, Exec::Refused, "")).await.good);
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let tried = probe(&check(CheckKind::Tcp, 500), &target(closed, Exec::Refused, "")).await;
    assert!(!tried.good && tried.output.contains("cannot connect"), "{tried:?}");
}

async fn run(words: &[&str], timeout_ms: u64, exec: Exec) -> ProbeResult {
    run_as("", words, timeout_ms, exec).await
}

async fn run_as(user: &str, words: &[&str], timeout_ms: u64, exec: Exec) -> ProbeResult {
    let words = words.iter().map(|word| (*word).to_owned()).collect();
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let more = if user.is_empty() { String::new() } else { format!("user = \"{user}\"\n") };
    probe(&check(CheckKind::Exec(words), timeout_ms), &target(nowhere, exec, &more)).await
}

#[tokio::test]
async fn exec_passes_on_zero() {
    let good = run(&["/bin/sh", "-c", "echo fine"], 5_000, Exec::Allowed).await;
    assert_eq!(good, ProbeResult { good: true, output: "fine".to_owned() });
    let bad = run(&["/bin/sh", "-c", "echo poor; exit 3"], 5_000, Exec::Allowed).await;
    assert_eq!(bad, ProbeResult { good: false, output: "exit status: 3: poor".to_owned() });
    let refused = run(&["/bin/sh", "-c", "exit 0"], 5_000, Exec::Refused).await;
    assert_eq!(refused.output, EXEC_REFUSED);
    let missing = run(&["/nowhere/check"], 5_000, Exec::Allowed).await;
    assert!(!missing.good && missing.output.contains("cannot run"), "{missing:?}");
}

#[tokio::test]
async fn exec_kills_the_whole_group_at_its_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let mark = dir.path().join("mark");
    let script = format!("(sleep 3; touch {}) & wait", mark.display());
    let started = Instant::now();
    let tried = run(&["/bin/sh", "-c", &script], 200, Exec::Allowed).await;
    assert!(!tried.good && tried.output.contains("did not exit within 200ms"), "{tried:?}");
    assert!(started.elapsed() < Duration::from_millis(2_900));
    tokio::time::sleep(Duration::from_millis(3_300)).await;
    assert!(!mark.exists(), "a child of the command outlived it");
}

#[tokio::test]
async fn exec_result_ignores_leftover_processes() {
    // The second process escapes the group kill and holds the output open.
    for left in ["sleep 9 &", "setsid sleep 9 & sleep 0.1;"] {
        let script = format!("{left} echo fine");
        let started = Instant::now();
        let tried = run(&["/bin/sh", "-c", &script], 5_000, Exec::Allowed).await;
        assert_eq!(tried, ProbeResult { good: true, output: "fine".to_owned() }, "{left}");
        assert!(started.elapsed() < Duration::from_secs(4), "{left}");
    }
}

#[tokio::test]
async fn exec_output_is_bounded() {
    let tried = run(&["/bin/sh", "-c", "head -c 1000000 /dev/zero"], 5_000, Exec::Allowed).await;
    assert!(tried.good && tried.output.len() <= 4096);
}

#[tokio::test]
async fn exec_requires_root_owned_command() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("check");
    std::fs::write(&script, "#!/bin/sh\nexit 0\n").unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    let refused = run(&[script.to_str().unwrap()], 5_000, Exec::Allowed).await;
    let reason = "is not owned and writable by root alone";
    assert!(!refused.good && refused.output.contains(reason), "others write to /tmp: {refused:?}");
}

#[tokio::test]
async fn exec_runs_as_the_services_user() {
    let id = ["/bin/sh", "-c", "echo $(id -u) $(id -G)"];
    let tried = run_as("nobody", &id, 5_000, Exec::Allowed).await;
    if rustix::process::geteuid().is_root() {
        let uid = mesh_proxy::attest::uid_of("nobody").await.unwrap();
        let gid = crate::accounts::primary_group(uid).unwrap();
        assert_eq!(tried, ProbeResult { good: true, output: format!("{uid} {gid}") });
    } else {
        assert!(!tried.good && tried.output.contains("may not become"), "{tried:?}");
    }
    let absent = run_as("no-such-user-here", &id, 5_000, Exec::Allowed).await;
    assert!(!absent.good && absent.output.contains("does not exist"), "{absent:?}");
}
