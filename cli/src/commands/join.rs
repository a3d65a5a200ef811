//! `mesh join`.

pub(crate) mod args;
mod run;
mod verify;

pub(crate) use run::run;
