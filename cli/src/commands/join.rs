//! `mesh join`.

pub(crate) mod args;
mod run;

pub(crate) use run::run;
