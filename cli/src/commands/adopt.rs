//! `mesh service discover`, and `mesh service adopt --from`, which applies its proposal.

pub(crate) mod args;
mod clusters;
mod fleet;
mod observations;
mod propose;
mod run;
pub(crate) mod switch;

pub(crate) use run::{cluster_member, run};
