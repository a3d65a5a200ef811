//! The arguments of `mesh audit`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::audit::{AuditOf, Mark};

use crate::util::time::parse_duration;

/// `mesh audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// List who changed what
    #[command(visible_alias = "ls")]
    List(AuditListArgs),
    /// Say whether any entry was changed, dropped or moved
    Verify(AuditVerifyArgs),
}

/// `mesh audit list`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh audit list --since 24h\n  \
mesh audit list --by token:k3v9 --what policy\n  \
mesh audit list -o json > audit.json      # to keep, and for `mesh audit verify --file`")]
pub struct AuditListArgs {
    /// Only entries of the last so long, such as 24h
    #[arg(long, env = "MESH_AUDIT_LIST_SINCE", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Only changes by whom this is a part of, such as token:k3v9 or node:
    #[arg(long, env = "MESH_AUDIT_LIST_BY", value_name = "TEXT")]
    pub by: Option<String>,
    /// Only changes with this in what was done or to what, such as policy or web-7
    #[arg(long, env = "MESH_AUDIT_LIST_WHAT", value_name = "TEXT")]
    pub what: Option<String>,
    /// Whose changes: admins (and servers), operators, or nodes by themselves
    #[arg(long, env = "MESH_AUDIT_LIST_OF", value_name = "WHO", default_value = "admins")]
    pub of: AuditOf,
}

/// `mesh audit verify`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Every entry holds the hash of the one before. Who can write a server's disk can write the whole log \
anew: keep what this prints elsewhere, and give it to --expect the next time.\n\
Example:\n  \
mesh audit verify --expect 57:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08")]
pub struct AuditVerifyArgs {
    /// The end of the log as an earlier run printed it: that entry must still be the same
    #[arg(long, env = "MESH_AUDIT_VERIFY_EXPECT", value_name = "NUMBER:HASH")]
    pub expect: Option<Mark>,
    /// Verifies what `mesh audit list -o json` printed without filters, - for standard input
    #[arg(long, env = "MESH_AUDIT_VERIFY_FILE", value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Whose log: that of admins (and servers), operators or nodes
    #[arg(long, env = "MESH_AUDIT_VERIFY_OF", value_name = "WHO", default_value = "admins")]
    pub of: AuditOf,
}
