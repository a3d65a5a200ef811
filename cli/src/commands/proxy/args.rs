//! The arguments of `mesh proxy`.

use clap::{Args, Subcommand};
use mesh_core::name::{NodeName, ServiceName};

use crate::agent_socket::SocketArgs;

/// `mesh proxy`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:\n  \
mesh proxy status                            # of this host, by its agent\n  \
mesh proxy endpoints web-7 --to orders       # of another, by the servers")]
pub enum ProxyCommand {
    /// What is in force, what is open, the limits of the host's services, and retries left
    Status(ProxyHost),
    /// How services are called from the host
    Routes(ProxyArgs),
    /// Where services are: calls in flight, latency, and who is out, why and for how long
    Endpoints(ProxyArgs),
    /// Where names such as orders.mesh lead on this host, and which ports are open there
    Names(ProxyArgs),
}

/// Which service, on which host.
#[derive(Clone, Debug, Args)]
pub struct ProxyArgs {
    /// The host.
    #[command(flatten)]
    pub host: ProxyHost,
    /// One service [default: all that the host may call]
    #[arg(long, env = "MESH_PROXY_TO")]
    pub to: Option<ServiceName>,
}

/// Whose proxy: this host's, or that of a node that the servers know.
#[derive(Clone, Debug, Args)]
pub struct ProxyHost {
    /// Asks the agent of this node through the servers [default: this host, by its socket]
    #[arg(value_name = "HOST")]
    pub node: Option<NodeName>,
    /// Where the agent of this host listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}
