//! The arguments of `mesh doctor`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::Serialize;

/// `mesh doctor`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Needs neither root nor servers nor an agent; what it could not look at it says. Exit code 1 if something fails.\n\
Examples:\n  \
mesh doctor\n  \
mesh doctor dns")]
pub struct DoctorArgs {
    /// Look at this alone
    #[arg(value_enum)]
    pub topic: Option<Topic>,
    /// The settings file of this host's agent
    #[arg(long, env = "MESH_DOCTOR_AGENT_CONFIG", default_value = "/etc/mesh/agent.toml")]
    pub agent_config: PathBuf,
    /// The settings file of this host's control server
    #[arg(long, env = "MESH_DOCTOR_SERVER_CONFIG", default_value = "/etc/mesh/meshd.toml")]
    pub server_config: PathBuf,
}

/// What the doctor looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    /// Clock and kernel
    Host,
    /// This host's agent: settings, certificates, ports, disk
    Agent,
    /// Whether names of the mesh are resolved here
    Dns,
    /// The rules that redirect connections, if there are any
    Interception,
    /// This host's control server: settings, ports, disk
    Server,
    /// The servers and all agents, as `mesh status`
    Cluster,
}

impl Topic {
    /// The topic's name, as the command line has it.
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
