//! `mesh rollback`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::api::RollbackRequest;

use super::apply;
use crate::context::Context;
use crate::error::CliError;
use crate::util::parse::parse_version;
use crate::util::time::parse_duration;

/// The arguments of `mesh rollback`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh diff v14 v12
  mesh rollback v12 -m 'orders is unreachable' --confirm 5m")]
pub struct RollbackArgs {
    /// Version to restore, such as 12 or v12
    #[arg(value_parser = parse_version, value_name = "VERSION")]
    pub number: u64,
    /// Fail unless this is the current version, such as 14 or v14
    #[arg(long, env = "MESH_ROLLBACK_IF_VERSION", value_parser = parse_version, value_name = "VERSION")]
    pub if_version: Option<u64>,
    /// Show what would change without changing it
    #[arg(long, env = "MESH_ROLLBACK_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
    /// Revert after this long, such as 5m, unless `mesh confirm` is run first
    #[arg(long, env = "MESH_ROLLBACK_CONFIRM", value_parser = parse_duration, value_name = "TIME")]
    pub confirm: Option<Duration>,
    /// Description of the change, shown by `mesh log`
    #[arg(long, short, env = "MESH_ROLLBACK_MESSAGE", default_value = "")]
    pub message: String,
}

/// Applies the files of an earlier version as a new version.
pub(crate) async fn run(context: &Context, args: RollbackArgs) -> Result<(), CliError> {
    let request = RollbackRequest {
        version: args.number,
        expected: args.if_version,
        dry_run: args.dry_run,
        message: args.message,
        confirm_seconds: args.confirm.map(|time| time.as_secs()),
    };
    let response = context.client()?.rollback_policy(&request).await?;
    context.output.show(&response, || apply::applied(&response, args.dry_run))
}
