//! The arguments of `mesh events`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;

use crate::util::time::parse_duration;

/// The arguments of `mesh events`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh events --since 15m
  mesh events --follow")]
pub struct EventsArgs {
    /// Time window, such as 15m
    #[arg(long, env = "MESH_EVENTS_SINCE", default_value = "1h", value_parser = parse_duration)]
    pub since: Duration,
    /// Keep printing new events
    #[arg(long, short, env = "MESH_EVENTS_FOLLOW", value_parser = FalseyValueParser::new())]
    pub follow: bool,
}
