//! The arguments of `mesh dev`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::FalseyValueParser;

/// `mesh dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// Control servers, 1, 3 or 5
    #[arg(long, env = "MESH_DEV_SERVERS", default_value = "1", value_parser = servers_of_dev)]
    pub servers: u8,
    /// Prove that it works (register, call, deny, lose the leader) and exit with 0 or 1
    #[arg(long, env = "MESH_DEV_CHECK", value_parser = FalseyValueParser::new())]
    pub check: bool,
    /// Keep keys, logs and policy files in this directory
    #[arg(long = "keep", env = "MESH_DEV_KEEP", value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

fn servers_of_dev(text: &str) -> Result<u8, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err(format!("{text:?} servers, expected 1, 3 or 5")),
    }
}
