//! The flags that every command accepts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;

use crate::output::Format;
use crate::util::time::parse_duration;

/// What holds for every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Servers to ask, in turn
    #[arg(long, global = true, env = "MESH_ADDR", value_name = "HOST:PORT", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// Token to show; a file is safer, since others see arguments
    #[arg(long, global = true, env = "MESH_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File with the token to show, - for standard input
    #[arg(long, global = true, env = "MESH_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// File with the certificate that `mesh login` got; by default ~/.config/mesh/login.json
    #[arg(long, global = true, env = "MESH_LOGIN_FILE", value_name = "FILE")]
    pub login_file: Option<PathBuf>,
    /// CA certificates of the mesh in PEM; without, the token says which CA to trust
    #[arg(long, global = true, env = "MESH_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// How to print answers
    #[arg(long, short, global = true, env = "MESH_OUTPUT", value_enum, default_value = "table")]
    pub output: Format,
    /// Longest time for one command's requests, such as 10s
    #[arg(long, global = true, env = "MESH_TIMEOUT", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Ask for the newest state, at the price of a round between servers
    #[arg(long, global = true, env = "MESH_CONSISTENT", value_parser = FalseyValueParser::new(), conflicts_with = "stale")]
    pub consistent: bool,
    /// Take any server's answer, also without a leader
    #[arg(long, global = true, env = "MESH_STALE", value_parser = FalseyValueParser::new())]
    pub stale: bool,
    /// File with addr, cacert and token_file to use where nothing else says
    #[arg(long, global = true, env = "MESH_SETTINGS", value_name = "FILE")]
    pub settings: Option<PathBuf>,
}
