//! Access logs, flows, metrics and traces.

pub(crate) mod access_logs;
pub(crate) mod flows;
pub(crate) mod prometheus;
pub(crate) mod traces;
