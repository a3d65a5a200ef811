//! `mesh logout`.

use std::path::Path;

use crate::context::Context;
use crate::error::CliError;

/// Forgets the certificate that lies here. It is good until it ends: one that was lost is to be
/// revoked.
pub(crate) fn run(context: &Context) -> Result<(), CliError> {
    let there = remove(&context.login_path()?)?;
    let text = if there { "logged out" } else { "nobody was logged in here" };
    context.output.show(&serde_json::json!({ "was_logged_in": there }), || text.to_owned())
}

/// Removes the file of a login; says whether it was there.
pub(super) fn remove(path: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(why) => Err(CliError::file("remove", path, why)),
    }
}
