//! `mesh server`: lists, adds and removes servers, and transfers leadership.

pub(crate) mod args;
mod join;
mod recover;
pub(super) mod render;
pub(crate) mod run;
pub(super) mod setup;

pub(crate) use run::run;
