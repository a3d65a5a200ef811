//! The arguments of `mesh service discover`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::name::NodeName;

use crate::util::host_name::parse_node;
use crate::util::time::parse_duration;

/// The arguments of `mesh service discover`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Samples listening sockets and connections, and changes nothing. Sampling can miss short \
connections, so observe for long enough. With --all, it reads every connection that the hosts have \
recorded since they joined.

Examples:
  mesh service discover --all --out fleet
  mesh service discover --duration 1h --out found
  mesh service discover db-1 --duration 1h --out found
  mesh policy lint found")]
pub struct AdoptArgs {
    /// Node to observe through its agent [default: this host]
    #[arg(env = "MESH_ADOPT_HOST", value_parser = parse_node)]
    pub host: Option<NodeName>,
    /// How many minutes to observe; 0 takes a single sample
    #[arg(long, env = "MESH_ADOPT_MINUTES", default_value = "1")]
    pub minutes: u32,
    /// Write the two files of the proposal to this directory instead of printing them
    #[arg(long, env = "MESH_ADOPT_OUT", value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// The further flags of `mesh service discover`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct DiscoverArgs {
    /// Propose services and rules for all hosts that joined with --adopt
    #[arg(long, env = "MESH_ADOPT_ALL", value_parser = FalseyValueParser::new())]
    #[arg(conflicts_with_all = ["host", "minutes", "duration"])]
    pub(crate) all: bool,
    /// How long to observe, such as 1h; 0s takes a single sample [default: 1m]
    #[arg(long, env = "MESH_ADOPT_DURATION", value_name = "TIME", value_parser = parse_duration_or_zero, conflicts_with = "minutes")]
    pub(crate) duration: Option<Duration>,
}

fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    match mesh_core::time::parse_millis(text) {
        Some(0) => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}
