//! TODO

pub(crate) mod close_signal;
pub(crate) mod tracker;
pub(crate) mod peer;

