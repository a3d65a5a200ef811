//! The arguments of `mesh snapshot`.

use std::path::PathBuf;

use clap::Subcommand;
use clap::builder::FalseyValueParser;

/// `mesh snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole state to a file
    Save {
        /// The file, - for standard output
        file: PathBuf,
    },
    /// Replace the whole state by a backup, in a new epoch
    Restore {
        /// The file, - for standard input
        file: PathBuf,
        /// Do not ask
        #[arg(long, env = "MESH_SNAPSHOT_RESTORE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Say what a backup holds, and whether it is whole
    Inspect {
        /// The file, - for standard input
        file: PathBuf,
    },
}
