//! `mesh events`.

pub(crate) mod args;
mod render;
pub(crate) mod run;

pub(crate) use run::run;
