//! The helper's side of the redirects of transparent services.

use std::path::Path;

use mesh_core::intercept::{REDIRECT_FILE, REDIRECT_TABLE, Redirects};
use mesh_net::files::write_atomic;

use super::programs::{ProgramError, run};

/// What this helper has done so far.
#[derive(Debug, Default)]
pub(super) struct RedirectState {
    /// The fingerprint of the last request, which is saved and whose routes are in place.
    applied: Option<String>,
    /// The count of untracked SYNs at the last look.
    untracked: u64,
}

impl RedirectState {
    /// Puts `redirects` in place for the user `agent`, unless they are. Returns how many SYNs have
    /// gone directly since the last call.
    pub(super) fn apply(&mut self, redirects: &Redirects, agent: u32) -> Result<u64, ProgramError> {
        let fingerprint = redirects.fingerprint(agent);
        let is_new = self.applied.take().is_none_or(|applied| applied != fingerprint);
        let script = redirects.script(agent);
        // First, because `mesh-net-watch` restores a flushed table from the file.
        let saved = if is_new {
            save(REDIRECT_FILE, (!redirects.is_empty()).then_some(&script))
        } else {
            Ok(())
        };
        let listing = run("nft", &format!("list chain {REDIRECT_TABLE} after_nat"), "");
        let listing = listing.ok().filter(|listing| listing.contains(&fingerprint));
        if listing.is_none() {
            run("nft", "-f -", &script)?;
        }
        if is_new {
            // Without these routes, an application only takes a loopback address for its own.
            let _optional = run("ip", "-force -batch -", &redirects.route_commands());
        }
        saved?;
        self.applied = Some(fingerprint);
        let untracked = listing.as_deref().map_or(0, Redirects::untracked_in);
        Ok(untracked.saturating_sub(std::mem::replace(&mut self.untracked, untracked)))
    }
}

/// Stores `script` for the next boot, or removes the stored one. An agent that serves itself has no
/// unit that would load it.
pub(super) fn save(file: &str, script: Option<&String>) -> Result<(), ProgramError> {
    let path = Path::new(file);
    if std::env::var_os("STATE_DIRECTORY").is_none_or(|dir| path.parent() != Some(dir.as_ref())) {
        return Ok(());
    }
    let saved = match script {
        Some(script) => write_atomic(path, script.as_bytes()).map_err(std::io::Error::other),
        None if path.exists() => std::fs::remove_file(path),
        None => Ok(()),
    };
    saved.map_err(ProgramError::Save)
}
