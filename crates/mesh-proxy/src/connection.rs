//! Open downstream connections: who the peer is, and whether it is still authorized.

pub(crate) mod close_signal;
pub(crate) mod cut;
pub(crate) mod cut_log;
pub(crate) mod expiry;
pub(crate) mod handoff;
pub(crate) mod peer;
pub(crate) mod tracker;
pub(crate) mod verdicts;
