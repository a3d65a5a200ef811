//! Two agents in one process over real sockets and real mTLS, with snapshots made by hand.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod balancing;
mod cves;
mod flows;
mod grpc_status;
mod headers;
mod hostile_peers;
mod hosts;
mod http2_requests;
mod http_requests;
mod long_lived;
mod rate_limits;
mod links;
mod virtual_ips;
mod one_snapshot;
mod external;
mod paths;
mod native_clients;
mod recorder;
mod resilience;
mod idle;
mod smuggling;
mod protocol_detection;
mod route_actions;
mod tcp_connections;
mod tls;
mod traces;
mod transparency;
mod tunnels;
mod upgrades;
mod uploads;
mod workers;
mod world;
