//! `mesh token`: creates, renews, lists and deletes tokens.

pub(crate) mod args;
pub(crate) mod lasting;
pub(super) mod render;
mod rescue;
pub(crate) mod run;

pub(crate) use run::run;
