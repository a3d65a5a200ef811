//! `mesh token rescue`.

use std::time::Duration;

use super::args::TokenRescueArgs;
use super::run::{checked_ttl_seconds, save_token};
use crate::commands::output_file::OutputKind;
use crate::commands::server::setup::{
    ServerSetup, make_parent, refused_error, settings_flag, write_cli_settings,
};
use crate::context::Context;
use crate::error::CliError;

/// Creates an admin token using the key of this host's server.
pub(super) async fn run(context: &Context, args: TokenRescueArgs) -> Result<(), CliError> {
    let ttl = Duration::from_secs(checked_ttl_seconds("ttl", args.ttl)?);
    let setup = ServerSetup::new(&args.server)?;
    OutputKind::TOKEN.check(context, &args.out)?;
    make_parent(&args.out)?;
    let created = meshd::bootstrap::rescue::admin_token(&setup.config, ttl).await;
    let created = created.map_err(|error| refused_error(&error))?;
    save_token(&args.out, &created)?;
    // `mesh server init` writes `cli.toml` only on the first server, so write it here too, unless the
    // token goes to another directory.
    let settings = match args.out.parent() == args.server.config.parent() {
        true => write_cli_settings(&args.out, &setup.config.api_address)?,
        false => None,
    };
    let (id, expires_at) = (&created.id, created.expires_at);
    let value = serde_json::json!({
        "id": id,
        "expires_at": expires_at,
        "file": args.out,
        "settings": settings,
    });
    context.output.show(&value, || {
        let next = settings.as_deref().map(|path| {
            format!("\ncreated {}\nnext: mesh status{}", path.display(), settings_flag(Some(path)))
        });
        let (file, next) = (args.out.display(), next.unwrap_or_default());
        format!("wrote admin token {id} to {file}, valid until {expires_at}{next}")
    })
}
