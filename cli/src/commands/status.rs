//! `mesh status`.

mod adoption;
pub(crate) mod args;
mod groups;
pub(super) mod problems;
pub(super) mod render;
pub(super) mod run;
mod servers;

pub(crate) use run::run;
