//! `mesh policy confirm`.

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::api::ConfirmRequest;

use super::apply;
use crate::context::Context;
use crate::error::CliError;
use crate::util::parse::parse_version;

/// The arguments of `mesh policy confirm`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh apply policy/ --confirm 5m
  mesh policy confirm
  mesh policy confirm --undo")]
pub struct ConfirmArgs {
    /// Version to confirm, such as 12 or v12 [default: the pending version]
    #[arg(value_parser = parse_version, value_name = "VERSION")]
    pub number: Option<u64>,
    /// Revert the change now instead of keeping it
    #[arg(long, env = "MESH_CONFIRM_UNDO", value_parser = FalseyValueParser::new())]
    pub undo: bool,
}

/// Confirms the version that is pending confirmation, or rolls it back.
pub(crate) async fn run(context: &Context, args: ConfirmArgs) -> Result<(), CliError> {
    let request = ConfirmRequest { version: args.number, keep: !args.undo };
    let response = context.client()?.confirm_policy(&request).await?;
    context.output.show(&response, || match args.undo {
        true => apply::applied(&response, false),
        false => format!("policy v{} is confirmed", response.version),
    })
}
