//! `mesh status`.

mod adoption;
pub(crate) mod args;
mod divergence;
mod groups;
pub(super) mod problems;
pub(super) mod render;
pub(super) mod run;
mod servers;
mod settle;

pub(crate) use run::run;
