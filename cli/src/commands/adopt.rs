//! `mesh adopt`.

pub(crate) mod args;
mod propose;
mod run;

pub(crate) use run::run;
