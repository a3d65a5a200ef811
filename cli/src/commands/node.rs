//! Runs `mesh node`.

pub(crate) mod args;
pub(super) mod render;
pub(crate) mod run;

pub(crate) use run::run;
