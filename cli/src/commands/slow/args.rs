//! The arguments of `mesh slow`.

use std::time::Duration;

use clap::Args;
use mesh_core::name::ServiceName;

use crate::util::parse::parse_since_1h;

/// `mesh slow`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh slow\n  \
mesh slow orders --since 5m\n\n\
Where the time of a call went:\n  \
place    it waited for a place among the calls that policy lets a host make\n  \
tries    earlier tries, and the pauses behind them\n  \
connect  a link to the callee's host was made\n  \
agents   both agents, and the network between them\n  \
app      the application, until its answer began\n  \
body     the rest of the answer")]
pub struct SlowArgs {
    /// Only calls of this service, and by it
    pub service: Option<ServiceName>,
    /// How far back, 1h at most
    #[arg(long, env = "MESH_SLOW_SINCE", default_value = "15m", value_parser = parse_since_1h)]
    pub since: Duration,
    /// How many to show, 50 at most
    #[arg(long, short = 'n', env = "MESH_SLOW_COUNT", default_value = "10", value_parser = clap::value_parser!(u64).range(1..=50))]
    pub count: u64,
}
