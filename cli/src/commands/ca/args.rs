//! The arguments of `mesh ca`.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand};

/// The subcommands of `mesh ca`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mesh ca status
  mesh ca rotate --dry-run")]
pub enum CaCommand {
    /// Show the CA certificates and the progress of a rotation
    #[command(after_help = "\
Examples:
  mesh ca status")]
    Status,
    /// Rotate the root CA or the intermediates without dropping connections
    #[command(after_help = "\
The new root starts signing once every live agent trusts it. `mesh ca status` lists the agents \
that do not trust it yet.

Examples:
  mesh ca rotate --dry-run
  mesh ca rotate
  mesh ca rotate --advance 3  # continue rotation 3 without missing agents
  mesh ca rotate --abort 3  # possible until the new root signs
  mesh ca rotate --compromised --dry-run")]
    Rotate(CaRotateArgs),
    /// Create a signing request for a root to be signed by an external CA
    #[command(after_help = "\
Examples:
  mesh ca csr --out mesh.csr")]
    Csr {
        /// Write the request to this file instead of standard output
        #[arg(long, env = "MESH_CA_CSR_OUT", value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Rotate to a root that an external CA signed
    #[command(after_help = "\
Examples:
  mesh ca import mesh-ca.pem")]
    Import {
        /// PEM certificate, optionally with its issuer chain, or - for standard input
        file: PathBuf,
    },
}

/// The arguments of `mesh ca rotate`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("how").args(["plan", "force", "abort"]))]
pub struct CaRotateArgs {
    /// Show what would happen without changing anything
    #[arg(long, env = "MESH_CA_ROTATE_PLAN", value_parser = FalseyValueParser::new())]
    pub plan: bool,
    /// Rotate only the intermediates; they also rotate automatically at half their lifetime
    #[arg(long, env = "MESH_CA_ROTATE_INTERMEDIATES", value_parser = FalseyValueParser::new())]
    pub intermediates: bool,
    /// Continue this rotation without waiting for the remaining agents
    #[arg(long, env = "MESH_CA_ROTATE_FORCE", value_name = "NUMBER")]
    pub force: Option<u64>,
    /// Abort this rotation
    #[arg(long, env = "MESH_CA_ROTATE_ABORT", value_name = "NUMBER")]
    pub abort: Option<u64>,
    /// The CA keys may have leaked: replace the root now and reject every certificate it issued
    #[arg(
        long,
        env = "MESH_CA_ROTATE_COMPROMISED",
        value_parser = FalseyValueParser::new(),
        conflicts_with_all = ["intermediates", "force", "abort"]
    )]
    pub compromised: bool,
    /// Skip the confirmation prompt of --compromised
    #[arg(long, env = "MESH_CA_ROTATE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,
}

/// The further flags of `mesh ca rotate`.
#[derive(Args)]
pub(crate) struct RotateFlags {
    /// Rotate even though the new root will not verify against your own CA
    #[arg(
        long,
        env = "MESH_CA_ROTATE_SELF_SIGNED",
        value_parser = FalseyValueParser::new(),
        conflicts_with_all = ["intermediates", "force", "abort", "compromised"]
    )]
    pub(super) self_signed: bool,
    /// Rotate the key that signs JWTs instead; the new one signs after a day
    #[arg(
        long,
        env = "MESH_CA_ROTATE_JWT",
        value_parser = FalseyValueParser::new(),
        conflicts_with_all = ["plan", "intermediates", "force", "abort", "self_signed"]
    )]
    pub(super) jwt: bool,
    /// With --jwt, let the new key sign at once; verifiers that cache keys may reject its tokens
    #[arg(long, env = "MESH_CA_ROTATE_IMMEDIATE", value_parser = FalseyValueParser::new(), requires = "jwt")]
    pub(super) immediate: bool,
}

/// Have the upstream CA certify the mesh's root again now
#[derive(Args)]
#[command(after_help = "\
Runs the command of [ca.upstream] on the responding server. The servers also do this by themselves.

Examples:
  mesh ca renew")]
pub(crate) struct RenewArgs {}
