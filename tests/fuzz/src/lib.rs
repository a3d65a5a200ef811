//! Second readings, written from the pages that say what is read and not from the code that reads
//! it: slow, plain, and in agreement with it or one of the two is wrong.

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
