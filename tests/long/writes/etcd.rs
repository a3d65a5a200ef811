//! Runs an etcd cluster and sends it puts over gRPC.

use std::path::Path;
use std::time::Duration;

use hyper::{Request, Uri};
use serde_json::Value;

use super::VALUE_BYTES;
use super::connections::{Http2Connections, dial};
use super::load::{Writer, value};
use crate::eventually;
use crate::net::Host;
use crate::process::{Process, output};

/// An etcd cluster with one process per host, stopped on drop.
pub(super) struct Etcd {
    _members: Vec<Process>,
}

impl Etcd {
    /// Starts a cluster with default settings and its data under `dir`.
    pub(super) fn start(hosts: &[Host], dir: &Path) -> Self {
        let peers = hosts.iter().map(|host| format!("{}=http://{}:2380", host.name, host.ip));
        let peers = peers.collect::<Vec<_>>().join(",");
        let member = |host: &Host| {
            let (peer, client) = (format!("http://{}:2380", host.ip), endpoint(host));
            let mut command = host.command("etcd");
            command.args(["--name", &host.name, "--initial-cluster", &peers]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.arg("--data-dir").arg(dir.join(&host.name));
            Process::start(command, &dir.join(format!("{}.log", host.name)))
        };
        Self { _members: hosts.iter().map(member).collect() }
    }

    /// The address of the leader, as `host:port`.
    pub(super) fn leader(&self, hosts: &[Host]) -> String {
        let all = hosts.iter().map(endpoint).collect::<Vec<_>>().join(",");
        let found = eventually("etcd has a leader", Duration::from_secs(30), || {
            let mut command = hosts[0].command("etcdctl");
            command.env("ETCDCTL_API", "3");
            command.args(["--endpoints", &all, "endpoint", "status", "-w", "json"]);
            leader_of(&output(command, Duration::from_secs(10)).stdout)
        });
        found.trim_start_matches("http://").to_owned()
    }

    /// Returns the etcd version as one line.
    pub(super) fn version(&self) -> String {
        let mut command = std::process::Command::new("etcd");
        command.arg("--version");
        let text = output(command, Duration::from_secs(10)).stdout;
        text.lines().next().unwrap_or_default().to_owned()
    }
}

fn endpoint(host: &Host) -> String {
    format!("http://{}:2379", host.ip)
}

/// Returns the endpoint of the member that reports itself as the leader.
fn leader_of(status: &str) -> Option<String> {
    let status: Value = serde_json::from_str(status).ok()?;
    let leads = |one: &&Value| {
        let (own, leader) = (&one["Status"]["header"]["member_id"], &one["Status"]["leader"]);
        own.is_u64() && own == leader
    };
    status.as_array()?.iter().find(leads)?["Endpoint"].as_str().map(str::to_owned)
}

/// Connections to one member.
#[derive(Clone)]
pub(super) struct Client(Uri, Http2Connections);

impl Client {
    pub(super) async fn connect(address: &str, connections: usize) -> Self {
        let mut streams = Vec::new();
        for _ in 0..connections {
            streams.push(dial(address).await);
        }
        let uri = format!("http://{address}/etcdserverpb.KV/Put").parse().expect("a URI");
        Self(uri, Http2Connections::over(streams).await)
    }
}

impl Writer for Client {
    async fn write(&self, client: usize, count: usize) -> Result<(), String> {
        let body = put(&format!("key-{client}"), &value(client, count, VALUE_BYTES));
        let head = Request::post(&self.0).header("content-type", "application/grpc");
        let body = self.1.send((client, count), head.header("te", "trailers"), body).await?;
        match body.trailers().and_then(|trailers| trailers.get("grpc-status")) {
            Some(status) if status == "0" => Ok(()),
            status => Err(format!("grpc-status {status:?}")),
        }
    }
}

/// Encodes a gRPC message with a `PutRequest`, whose fields 1 and 2 are the key and the value.
fn put(key: &str, value: &str) -> Vec<u8> {
    let mut message = Vec::new();
    for (field, bytes) in [(1u8, key), (2, value)] {
        message.push(field << 3 | 2);
        varint(&mut message, bytes.len());
        message.extend_from_slice(bytes.as_bytes());
    }
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0], &length.to_be_bytes()[..], &message].concat()
}

fn varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_matches_protobuf_encoding() {
        assert_eq!(put("k", "v"), [0, 0, 0, 0, 6, 0x0a, 1, b'k', 0x12, 1, b'v']);
        let long = put("k", &"v".repeat(256));
        assert_eq!(long[8..11], [0x12, 0x80, 0x02], "256 takes two bytes");
        assert_eq!(long.len(), 5 + 3 + 3 + 256);
    }

    #[test]
    fn leader_is_member_that_names_itself() {
        let status = |own: u64| {
            serde_json::json!({
                "Endpoint": format!("http://10.0.0.{own}:2379"),
                "Status": { "header": { "member_id": own }, "leader": 2 },
            })
        };
        let all = serde_json::json!([status(1), status(2), status(3)]).to_string();
        assert_eq!(leader_of(&all).as_deref(), Some("http://10.0.0.2:2379"));
        assert_eq!(leader_of("[]"), None);
    }
}
