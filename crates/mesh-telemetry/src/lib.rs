//! TODO

mod per_second_limit;
pub mod access_log;
mod trace;
mod flow_table;

