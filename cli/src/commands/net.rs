//! `mesh agent net`.

pub(crate) mod args;
pub(crate) mod outlast;
mod run;
mod standby;
mod watch;

pub(crate) use run::run;
pub(crate) use watch::watch;
