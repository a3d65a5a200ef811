//! `mesh man`.

use std::path::Path;

use crate::error::CliError;
use crate::output::note;

/// Writes a manual page for every command into `dir`, those of the daemons and, as a start for one's
/// own, a settings file of each with every key.
pub(crate) fn run(dir: &Path, root: clap::Command) -> Result<(), CliError> {
    std::fs::create_dir_all(dir).map_err(|why| CliError::file("make", dir, why))?;
    clap_mangen::generate_to(root, dir)
        .and_then(|()| daemons(dir))
        .map_err(|why| CliError::file("write manual pages to", dir, why))?;
    note(&format!("manual pages are in {}; read one by: man -l {0}/mesh.1", dir.display()));
    Ok(())
}

fn daemons(dir: &Path) -> std::io::Result<()> {
    use mesh_agent::{args as agent, config::Config as Agent};
    use meshd::{args as server, config::Config as Server};

    let all = [
        (server::command(), server::CONFIG_FILE, Server::sample()),
        (agent::command(), agent::CONFIG_FILE, Agent::sample()),
    ];
    for (command, file, sample) in all {
        let mut command = command.disable_help_subcommand(true);
        command.build();
        for page in command.get_subcommands().chain([&command]) {
            clap_mangen::Man::new(page.clone()).section("8").generate_to(dir)?;
        }
        let text = format!("# Read from {file}. Every setting, with an example.\n{sample}");
        let name = Path::new(file).file_name().unwrap_or_default();
        std::fs::write(dir.join(name), text)?;
    }
    Ok(())
}
