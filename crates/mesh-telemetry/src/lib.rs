//! Access logs, traces and flow counters for the proxy.
//!
//! Recording never blocks a request: every queue is bounded, and records that do not fit are
//! dropped and counted.

pub mod access_log;
pub mod flow_table;
pub mod kind_table;
mod per_second_limit;
pub mod trace;
