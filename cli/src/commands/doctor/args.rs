//! The arguments of `mesh doctor`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::Serialize;

/// The arguments of `mesh doctor`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Works without root, servers or an agent, and reports the checks that it had to skip. Exits with 1 \
if a check fails.

Examples:
  mesh doctor
  mesh doctor dns")]
pub struct DoctorArgs {
    /// Run only the checks of this topic
    #[arg(value_enum)]
    pub topic: Option<Topic>,
    /// Settings file of this host's agent
    #[arg(long, env = "MESH_DOCTOR_AGENT_CONFIG", default_value = "/etc/mesh/agent.toml")]
    pub agent_config: PathBuf,
    /// Settings file of this host's control server
    #[arg(long, env = "MESH_DOCTOR_SERVER_CONFIG", default_value = "/etc/mesh/meshd.toml")]
    pub server_config: PathBuf,
}

/// A group of checks of `mesh doctor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    /// Clock and kernel
    Host,
    /// The local agent: settings, certificates, ports and disk
    Agent,
    /// Resolution of mesh names on this host
    Dns,
    /// The nftables rules for transparent proxying, if any
    Interception,
    /// The local control server: settings, ports and disk
    Server,
    /// All servers and agents, as in `mesh status`
    Cluster,
}

impl Topic {
    /// The topic's name on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Agent => "agent",
            Self::Dns => "dns",
            Self::Interception => "interception",
            Self::Server => "server",
            Self::Cluster => "cluster",
        }
    }
}
