//! `mesh auth logout`.

use std::path::Path;

use mesh_core::api_routes::route;
use mesh_net::clock::now;
use mesh_net::token::Secret;

use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::context::login::Login;
use crate::error::CliError;
use crate::output::note;

/// Deletes the saved login, and ends it on the servers if it is a single sign-on. A certificate stays
/// valid until it expires, so a leaked one must be revoked.
pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let path = context.login_path()?;
    OutputKind::LOGIN.check(context, &path)?;
    let login = Login::read(&path, now()).ok().flatten();
    if let Some(token) = login.and_then(|login| login.token)
        && let Err(error) = sign_out(context, &Secret::new(token)).await
    {
        note(&format!(
            "the session stays valid until it expires, or until `mesh auth revoke NAME`: {error}"
        ));
    }
    let existed = remove(&path)?;
    let text = if existed { "logged out" } else { "not logged in" };
    context.output.show(&serde_json::json!({ "was_logged_in": existed }), || text.to_owned())
}

pub(super) async fn sign_out(context: &Context, token: &Secret) -> Result<(), CliError> {
    let client = context.client()?.with_token(token)?;
    match client.route::<route::SignOut>().send(&()).await {
        Err(error) if !error.has_code("token_invalid") => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Removes the login file and returns whether it existed.
pub(super) fn remove(path: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CliError::file("remove", path, error)),
    }
}
