//! Soak and stress tests, which use the system test harness for minutes instead of seconds.
//!
//! Each test is a function from its options to an `Outcome`. The `mesh-long` command and the
//! shortened versions among the system tests call the same functions.

pub mod args;
pub mod chaos;
pub mod churn;
pub mod flood;
pub mod idle;
pub mod outage_windows;
pub mod report;
pub mod sample;
pub mod scale;
pub mod soak;
pub mod traffic;
pub mod world;
pub mod writes;

pub use report::Outcome;
