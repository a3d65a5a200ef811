//! The arguments and the output of `mesh gateway import`.

use std::path::PathBuf;

use clap::Args;
use mesh_core::name::ServiceName;
use mesh_core::policy::text;
use serde_json::json;

use super::{config, site};
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

/// Translate nginx's server blocks into sites
#[derive(Args)]
#[command(after_help = "\
Prints policy with nginx's defaults written out, lists what it could not translate, and applies \
nothing. Where a directive might refuse requests and cannot be translated, the site responds with \
503, and the command exits with 1.

Examples:
  mesh gateway import /etc/nginx/sites-enabled/shop > policy/shop.toml
  mesh gateway import /etc/nginx/nginx.conf --gateway public > policy/sites.toml")]
pub(crate) struct ImportNginxArgs {
    /// File with server blocks, or nginx.conf
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Gateway service that serves the sites
    #[arg(
        long,
        env = "MESH_GATEWAY_IMPORT_GATEWAY",
        value_name = "SERVICE",
        default_value = "edge"
    )]
    gateway: ServiceName,
}

pub(crate) fn run(context: &Context) -> Result<(), CliError> {
    let Some(ImportNginxArgs { file, gateway }) = context.added_args()? else { return Ok(()) };
    let (policy, notes) = site::translate(&config::read(&file)?, &gateway);
    let Some(policy) = policy else {
        let reasons: String = notes.to_text().lines().flat_map(|line| ["\n  ", line]).collect();
        return Err(CliError::Refused(format!(
            "{} has no server block that can become a site{reasons}",
            file.display()
        )));
    };
    text::parse("imported.toml", &policy).map_err(CliError::Files)?;
    context.output.show(&json!({ "policy": policy, "notes": notes }), || policy.clone())?;
    notes.to_text().lines().for_each(note);
    if notes.refused.is_empty() { Ok(()) } else { Err(CliError::No) }
}
