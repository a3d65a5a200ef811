//! `mesh join`.

pub(crate) mod args;
pub(super) mod run;
mod verify;

pub(crate) use run::run;
