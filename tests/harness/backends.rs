//! Third-party applications used as backends: nginx and redis.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::cluster::path;
use crate::eventually;
use crate::net::Host;
use crate::process::Process;

/// Returns a loopback address with `port`.
pub fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

/// Starts nginx on `host`. It responds to every GET with `name` and has no access log.
///
/// # Panics
/// If it does not listen within 10 s.
pub fn nginx(host: &Host, dir: &Path, name: &str, port: u16) -> Process {
    start_nginx(host, dir, port, "off", name)
}

/// Starts nginx on `host`. It responds to every GET with `name`, the request URI and the caller
/// header, and logs requests to `access.log` in `dir`.
///
/// # Panics
/// See `nginx`.
pub fn echoing_nginx(host: &Host, dir: &Path, name: &str, port: u16) -> Process {
    let answer = format!("{name} $request_uri $http_x_mesh_caller $http_x_marker");
    start_nginx(host, dir, port, path(&dir.join("access.log")), &answer)
}

fn start_nginx(host: &Host, dir: &Path, port: u16, log: &str, answer: &str) -> Process {
    let at = dir.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary: String =
        temporary.iter().map(|kind| format!("{kind}_temp_path {at}/{kind};\n")).collect();
    let text = format!(
        "daemon off; master_process off; pid {at}/pid; error_log stderr warn;\n\
         events {{ worker_connections 1024; }}\nhttp {{\naccess_log {log};\n{temporary}\
         server {{ listen 127.0.0.1:{port}; location / {{ return 200 \"{answer}\"; }} }}\n}}\n"
    );
    fs::write(dir.join("nginx.conf"), text).expect("nginx.conf");
    let mut command = host.command("nginx");
    command.args(["-p", path(dir), "-c", path(&dir.join("nginx.conf"))]);
    let process = Process::start(command, &dir.join("log"));
    wait_until_listening(host, port);
    process
}

/// Starts redis on `host` without persistence.
///
/// # Panics
/// If it does not listen within 10 s.
pub fn redis(host: &Host, dir: &Path, port: u16) -> Process {
    let mut command = host.command("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""]);
    command.args(["--dir", path(dir)]);
    let process = Process::start(command, &dir.join("log"));
    wait_until_listening(host, port);
    process
}

fn wait_until_listening(host: &Host, port: u16) {
    eventually("the backend listens", Duration::from_secs(10), || {
        host.run(|| std::net::TcpStream::connect(local(port)).ok()).map(drop)
    });
}
