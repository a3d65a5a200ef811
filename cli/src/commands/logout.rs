//! `mesh logout`.

use std::path::Path;

use crate::context::Context;
use crate::error::CliError;

/// Deletes the saved login certificate. It stays valid until it expires, so a leaked one must be
/// revoked.
pub(crate) fn run(context: &Context) -> Result<(), CliError> {
    let there = remove(&context.login_path()?)?;
    let text = if there { "logged out" } else { "not logged in" };
    context.output.show(&serde_json::json!({ "was_logged_in": there }), || text.to_owned())
}

/// Removes the login file and returns whether it existed.
pub(super) fn remove(path: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(why) => Err(CliError::file("remove", path, why)),
    }
}
