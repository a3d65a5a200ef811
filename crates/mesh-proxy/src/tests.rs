//! Proxy tests with two agents in one process, over real sockets and real mTLS, using hand-built
//! snapshots.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod balancing;
mod cves;
mod external;
mod flows;
mod grpc_status;
mod headers;
mod hostile_peers;
mod hosts;
mod http2_requests;
mod http_requests;
mod idle;
mod links;
mod long_lived;
mod native_clients;
mod one_snapshot;
mod paths;
mod protocol_detection;
mod rate_limits;
mod recorder;
mod resilience;
mod route_actions;
mod smuggling;
mod starvation;
mod tcp_connections;
mod tls;
mod traces;
mod transparency;
mod tunnels;
mod upgrades;
mod uploads;
mod virtual_ips;
mod workers;
mod world;
