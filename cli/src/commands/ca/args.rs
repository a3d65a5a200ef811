//! The arguments of `mesh ca`.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand};

/// `mesh ca`.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the CA's certificates, how far a rotation is, and whom it waits for
    Status,
    /// Replace the anchor, or the intermediates, without a connection lost
    Rotate(CaRotateArgs),
    /// Make a request for an anchor that another X.509 CA is to sign
    Csr {
        /// Writes the request to this file rather than to standard output
        #[arg(long, env = "MESH_CA_CSR_OUT", value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Rotate to the anchor that another CA signed
    Import {
        /// The certificate in PEM, - for standard input; those above it may stand in it too
        file: PathBuf,
    },
}

/// `mesh ca rotate`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("how").args(["plan", "force", "abort"]))]
#[command(after_help = "\
Every live agent must trust the new anchor before it signs; `mesh ca status` names those that do not.\n\
Examples:\n  \
mesh ca rotate --plan\n  \
mesh ca rotate\n  \
mesh ca rotate --force 3    (rotation 3 goes on without who is missing)\n  \
mesh ca rotate --abort 3    (until the new anchor signs)\n  \
mesh ca rotate --compromised --plan")]
pub struct CaRotateArgs {
    /// Only say what would happen
    #[arg(long, env = "MESH_CA_ROTATE_PLAN", value_parser = FalseyValueParser::new())]
    pub plan: bool,
    /// Replace the intermediates only; they also are by themselves, at half of their life
    #[arg(long, env = "MESH_CA_ROTATE_INTERMEDIATES", value_parser = FalseyValueParser::new())]
    pub intermediates: bool,
    /// Have the rotation of this number not wait any longer
    #[arg(long, env = "MESH_CA_ROTATE_FORCE", value_name = "NUMBER")]
    pub force: Option<u64>,
    /// Undo the rotation of this number
    #[arg(long, env = "MESH_CA_ROTATE_ABORT", value_name = "NUMBER")]
    pub abort: Option<u64>,
    /// Somebody else may have the CA's keys: replace the anchor at once, and refuse all that was signed
    #[arg(
        long,
        env = "MESH_CA_ROTATE_COMPROMISED",
        value_parser = FalseyValueParser::new(),
        conflicts_with_all = ["intermediates", "force", "abort"]
    )]
    pub compromised: bool,
    /// Do not ask before `--compromised`
    #[arg(long, env = "MESH_CA_ROTATE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,
}
