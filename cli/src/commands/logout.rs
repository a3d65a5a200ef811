//! `mesh logout`.

use std::path::Path;

use crate::context::Context;
use crate::error::CliError;

/// Deletes the saved login certificate. It stays valid until it expires, so a leaked one must be
/// revoked.
pub(crate) fn run(context: &Context) -> Result<(), CliError> {
    let existed = remove(&context.login_path()?)?;
    let text = if existed { "logged out" } else { "not logged in" };
    context.output.show(&serde_json::json!({ "was_logged_in": existed }), || text.to_owned())
}

/// Removes the login file and returns whether it existed.
pub(super) fn remove(path: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CliError::file("remove", path, error)),
    }
}
