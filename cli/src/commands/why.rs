//! `mesh why`: explains the authorization decision for a request.

pub(crate) mod args;
mod render;
mod run;

pub(crate) use run::{run, run_request};
