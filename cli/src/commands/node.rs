//! Runs `mesh node`.

pub(crate) mod args;
mod capacity;
mod drain_wait;
pub(crate) mod release;
pub(super) mod render;
pub(crate) mod run;

pub(crate) use run::run;
