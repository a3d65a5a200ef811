//! API tests that run a real server over TLS on loopback.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod abuse;
mod access;
mod audit;
mod ca;
mod certificates;
mod cluster;
mod dashboard;
mod diagnostics;
mod edges;
mod end_to_end;
mod extended;
mod flows;
mod forward;
mod handshakes;
mod history;
mod live_data;
mod logins;
mod node_commands;
mod node_lifecycle;
mod permission;
mod policy;
mod quorum;
mod rate_limit;
mod raw_client;
mod revoked_tokens;
mod schemas;
mod secrets;
mod servers;
mod streams;
mod world;
