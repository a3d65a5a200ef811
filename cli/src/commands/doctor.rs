//! `mesh doctor`: diagnoses this host and the mesh.
//!
//! [`collect`] gathers [`facts`], and [`checks`] evaluates them without I/O.

pub(crate) mod args;
mod checks;
mod collect;
mod containers;
mod databases;
mod dns;
mod facts;
mod pools;
mod render;
mod run;
mod virtual_ips;

pub(crate) use run::run;
