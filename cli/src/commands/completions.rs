//! `mesh completions`.

use clap_complete::Shell;

/// Generates the completion script for `shell`.
pub(crate) fn completions(shell: Shell, mut root: clap::Command) -> String {
    let mut out = Vec::new();
    clap_complete::generate(shell, &mut root, "mesh", &mut out);
    String::from_utf8_lossy(&out).into_owned()
}
