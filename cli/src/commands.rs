//! One module per command.
//!
//! A small command is one file. A larger one is a directory: `args` holds the flags and help,
//! `run` performs the I/O, and `render` formats responses as text without I/O.

pub(crate) mod access;
pub(crate) mod adopt;
pub(crate) mod agent;
pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod ca;
pub(crate) mod completions;
pub(crate) mod confirm;
pub(crate) mod containers;
pub(crate) mod debug;
pub(crate) mod delete;
pub(crate) mod denied;
pub(crate) mod dev;
pub(crate) mod diff;
pub(crate) mod diff_files;
pub(crate) mod doctor;
pub(crate) mod edges;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod export;
pub(crate) mod fmt;
pub(crate) mod get;
pub(crate) mod group;
pub(crate) mod hints;
pub(crate) mod import;
pub(crate) mod init;
pub(crate) mod intercept;
pub(crate) mod join;
pub(crate) mod jwt;
pub(crate) mod kek;
pub(crate) mod key;
pub(crate) mod kv;
pub(crate) mod leave;
pub(crate) mod lint;
pub(crate) mod log;
pub(crate) mod login;
pub(crate) mod logins;
pub(crate) mod logout;
pub(crate) mod man;
pub(crate) mod members;
pub(crate) mod net;
pub(crate) mod nginx;
pub(crate) mod node;
pub(crate) mod output_file;
pub(crate) mod peer;
pub(crate) mod plan;
pub(crate) mod proxy;
pub(crate) mod quota;
pub(crate) mod revoke;
pub(crate) mod rollback;
pub(crate) mod rollout;
#[cfg(test)]
mod samples;
pub(crate) mod scale;
pub(crate) mod scale_hosts;
pub(crate) mod schema;
pub(crate) mod secret;
pub(crate) mod server;
pub(crate) mod service;
pub(crate) mod services;
pub(crate) mod setup;
pub(crate) mod show;
pub(crate) mod site;
pub(crate) mod slow;
pub(crate) mod snapshot;
pub(crate) mod sources;
pub(crate) mod stat;
pub(crate) mod status;
pub(crate) mod suggest;
pub(crate) mod tap;
pub(crate) mod test;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod usage;
pub(crate) mod user;
pub(crate) mod version;
pub(crate) mod wait;
pub(crate) mod why;

use crate::context::Context;
use crate::error::CliError;

/// Prints that a write was committed, with its revision.
fn print_committed(
    context: &Context, response: mesh_core::api::WriteResponse, message: &str,
) -> Result<(), CliError> {
    context.output.show(&response, || format!("{message} (revision {})", response.revision))
}
