//! `mesh delete`.

use clap::Args;
use mesh_core::api::DeleteRequest;

use super::apply::show;
use crate::context::Context;
use crate::error::CliError;
use crate::util::parse::parse_version;

/// `mesh delete`.
#[derive(Clone, Debug, Args)]
pub struct DeleteArgs {
    /// Objects by id, such as allow.orders/readers, or files by name
    #[arg(required = true, value_name = "ID")]
    pub ids: Vec<String>,
    /// Refuse unless this is the version in force, such as 12 or v12
    #[arg(long, env = "MESH_DELETE_IF_VERSION", value_parser = parse_version, value_name = "VERSION")]
    pub if_version: Option<u64>,
}

/// Takes objects or files out of force.
pub(crate) async fn run(context: &Context, args: DeleteArgs) -> Result<(), CliError> {
    let request = DeleteRequest { expected: args.if_version, ids: args.ids };
    let answer = context.client()?.delete_policy(&request).await?;
    show(context, &answer, false)
}
