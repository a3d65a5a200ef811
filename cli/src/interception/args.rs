//! The flags that `mesh intercept` and `mesh net` share.

use std::path::PathBuf;

use clap::Args;

use super::trial::CONFIRMED_DIR;

/// Where the settings and the rules in force lie.
#[derive(Clone, Debug, Args)]
pub struct Places {
    /// The folder of intercept.toml, agent.toml and services.d
    #[arg(
        long,
        global = true,
        env = "MESH_INTERCEPT_ETC",
        default_value = "/etc/mesh",
        value_name = "DIR"
    )]
    pub etc: PathBuf,
    /// The folder where confirmed rules are kept
    #[arg(
        long,
        global = true,
        env = "MESH_INTERCEPT_STATE",
        default_value = CONFIRMED_DIR,
        value_name = "DIR"
    )]
    pub state: PathBuf,
}
