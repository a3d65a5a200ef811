//! `mesh server recover`.

use super::args::ServerRecoverArgs;
use super::setup::{ServerSetup, make_parents, refused_error, write_cli_settings};
use crate::commands::snapshot;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::prompt::confirm;

/// Recovers the cluster with this host as its only server, from its own data or, if all servers are
/// lost, from a backup.
pub(super) async fn run(context: &Context, args: ServerRecoverArgs) -> Result<(), CliError> {
    let setup = ServerSetup::new(&args.server)?;
    if let Some(backup) = &args.backup {
        return recover_from_backup(context, &setup, snapshot::run::read(backup)?, &args).await;
    }
    let plan = meshd::bootstrap::recover::plan(&setup.config)
        .await
        .map_err(|error| refused_error(&error))?;
    let text = plan.text();
    if args.yes {
        note(&text);
    } else {
        confirm(&text, "not recovered")?;
    }
    let (server, lost) = (plan.server.clone(), plan.others.clone());
    let revision = plan.carry_out(args.epoch).await.map_err(|error| refused_error(&error))?;
    let lost: Vec<String> = lost.into_iter().map(|(name, _)| name.to_string()).collect();
    let value = serde_json::json!({ "server": server, "revision": revision, "given_up": lost });
    context.output.show(&value, || {
        format!(
            "{server} is the only server now, at revision {revision}\nnext: systemctl start meshd; \
             then `mesh server add` others, each with an empty data directory"
        )
    })
}

/// Restores a backup on this host, making it the first server of a mesh whose servers are all lost.
async fn recover_from_backup(
    context: &Context, setup: &ServerSetup, backup: Vec<u8>, args: &ServerRecoverArgs,
) -> Result<(), CliError> {
    let plan = meshd::bootstrap::restore::plan(&setup.config, backup)
        .await
        .map_err(|error| refused_error(&error))?;
    if args.yes {
        note(&plan.text());
    } else {
        confirm(&plan.text(), "not recovered")?;
    }
    make_parents(&setup.config, &[&args.server.config])?;
    let revision = plan.carry_out(args.epoch).await.map_err(|error| refused_error(&error))?;
    setup.write()?;
    let token = args.server.config.with_file_name("admin.token");
    let settings = write_cli_settings(&token, &setup.config.api_address)?;
    let server = &setup.config.name;
    let value = serde_json::json!({ "server": server, "revision": revision, "settings": settings });
    context.output.show(&value, || {
        format!(
            "{server} is the only server now, at revision {revision}\n\
             next: systemctl enable --now meshd\n\
             then: mesh token rescue, if no admin token is left; `mesh server add` others"
        )
    })
}
