//! `mesh service discover`.

pub(crate) mod args;
mod clusters;
mod observations;
mod propose;
mod run;

pub(crate) use run::{cluster_member, run};
