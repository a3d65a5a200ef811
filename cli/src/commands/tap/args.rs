//! The arguments of `mesh tap`.

use std::time::Duration;

use clap::Args;
use mesh_core::ask::TapCodes;
use mesh_core::filter::Filter;
use mesh_core::name::{NodeName, ServiceName};

use crate::util::time::parse_duration;

/// `mesh tap`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh tap orders --status 5xx         # what fails at orders, and what it calls that fails\n  \
mesh tap orders --from web           # calls of web, as orders gets them\n  \
mesh tap web --to orders --count 10  # the same as web makes them, with those that never arrive\n  \
mesh tap orders --when 'took > 250ms' # the slow ones, and which instance took them\n\n\
It is in the audit log who looked. Needs the role admin, or operator of the service.")]
pub struct TapArgs {
    /// Whose calls to show: those that it gets and those that it makes
    pub service: ServiceName,
    /// Only calls that it makes of this service
    #[arg(long, env = "MESH_TAP_TO", conflicts_with = "from")]
    pub to: Option<ServiceName>,
    /// Only calls that it gets from this service
    #[arg(long, env = "MESH_TAP_FROM")]
    pub from: Option<ServiceName>,
    /// Only requests whose path begins so
    #[arg(long, env = "MESH_TAP_PATH")]
    pub path: Option<String>,
    /// Only requests of this method
    #[arg(long, env = "MESH_TAP_METHOD")]
    pub method: Option<String>,
    /// Only those answered so, such as 503 or 5xx
    #[arg(long, env = "MESH_TAP_STATUS")]
    pub status: Option<TapCodes>,
    /// Only those of which this holds, such as 'took > 250ms and upstream = "orders-2"'
    #[arg(long, env = "MESH_TAP_WHEN", value_name = "FILTER")]
    pub when: Option<Filter>,
    /// Only on these hosts [default: all that run the service, 64 at most]
    #[arg(long, env = "MESH_TAP_NODE", value_delimiter = ',')]
    pub node: Vec<NodeName>,
    /// Ends after so many calls
    #[arg(long, short = 'n', env = "MESH_TAP_COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Ends after this time, at most 10m
    #[arg(long, env = "MESH_TAP_DURATION", default_value = "30s", value_parser = parse_duration)]
    pub duration: Duration,
}
