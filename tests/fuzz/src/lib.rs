//! Reference implementations for differential fuzzing. They are slow and simple, and are written
//! from the specifications rather than from the production code, so any disagreement is a bug in
//! one of the two.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

#[path = "../../../agent/src/dns/tests/reader.rs"]
pub mod dns;
pub mod hello;
pub mod host;
pub mod http1;
pub mod matching;
pub mod path;
pub mod pattern;
pub mod policy_state;
pub mod request;
pub mod server;
