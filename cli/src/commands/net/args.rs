//! The arguments of `mesh net`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use mesh_core::unit::UnitPath;

use crate::agent_socket::SocketArgs;
use crate::interception::args::Places;
use crate::util::time::parse_duration;

/// `mesh net`.
#[derive(Clone, Debug, Args)]
pub struct NetArgs {
    /// Where its files lie.
    #[command(flatten)]
    pub places: Places,
    /// What to do.
    #[command(subcommand)]
    pub command: NetCommand,
}

/// What `mesh-net.service` does.
#[derive(Clone, Debug, Subcommand)]
pub enum NetCommand {
    /// Put the confirmed rules in force, and have systemd-resolved ask the agent for the mesh's names
    Up {
        /// Only one of both
        #[arg(long, env = "MESH_NET_UP_ONLY")]
        only: Option<NetPart>,
    },
    /// Take both back
    Down {
        /// Only one of both
        #[arg(long, env = "MESH_NET_DOWN_ONLY")]
        only: Option<NetPart>,
    },
    /// Tell the rules of a unit that starts
    Join {
        /// The unit, such as web.service
        unit: UnitPath,
    },
    /// Tell the agent who calls services of this host around it, for as long as this runs
    Count {
        /// Where the agent listens.
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Say whether a connection can be made
    #[command(hide = true)]
    Knock {
        /// Where to
        address: SocketAddr,
    },
    /// Take the rules on trial back after a time, unless they were confirmed
    #[command(hide = true)]
    Guard {
        /// Which trial
        trial: String,
        /// After how long
        #[arg(value_parser = parse_duration)]
        after: Duration,
    },
}

/// What the host's network has of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum NetPart {
    /// The packet filter's
    Rules,
    /// What systemd-resolved asks the agent for
    Names,
}
