//! `mesh events`: merges and prints the events that the servers have recorded.

pub(crate) mod args;
mod render;
pub(crate) mod run;

pub(crate) use run::run;
