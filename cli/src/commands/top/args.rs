//! The arguments of `mesh top`.

use std::time::Duration;

use clap::Args;
use mesh_core::name::ServiceName;

use crate::util::parse::parse_since_1h;
use crate::util::time::parse_duration;

/// `mesh top`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Keys are shown at the foot of the screen. NO_COLOR=1 leaves colours out.")]
pub struct TopArgs {
    /// Only what has to do with this service
    pub service: Option<ServiceName>,
    /// Over how long calls are summed up, 1h at most
    #[arg(long, env = "MESH_TOP_SINCE", default_value = "1m", value_parser = parse_since_1h)]
    pub since: Duration,
    /// How often the servers are asked
    #[arg(long, env = "MESH_TOP_EVERY", default_value = "2s", value_parser = parse_duration)]
    pub every: Duration,
}
