//! `mesh agent net`.

pub(crate) mod args;
mod deletions;
pub(crate) mod outlast;
mod run;
mod standby;
mod watch;

pub(crate) use run::run;
pub(crate) use watch::watch;
