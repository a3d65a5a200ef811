//! Runs `mesh service`.

pub(super) mod adopt;
pub(crate) mod args;
mod inspect;
mod maintenance;
mod registration;
pub(super) mod render;
pub(crate) mod run;

pub(crate) use run::run;
