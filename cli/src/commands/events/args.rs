//! The arguments of `mesh events`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;

use crate::util::time::parse_duration;

/// `mesh events`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh events --since 15m\n  \
mesh events --follow")]
pub struct EventsArgs {
    /// Only what happened since, such as 15m
    #[arg(long, env = "MESH_EVENTS_SINCE", default_value = "1h", value_parser = parse_duration)]
    pub since: Duration,
    /// Goes on with what happens
    #[arg(long, short, env = "MESH_EVENTS_FOLLOW", value_parser = FalseyValueParser::new())]
    pub follow: bool,
}
