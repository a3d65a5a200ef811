//! `mesh man`.

use std::path::Path;

use crate::error::CliError;
use crate::output::note;

/// Writes a man page for every command and daemon into `dir`, and a sample settings file for each
/// daemon.
pub(crate) fn run(dir: &Path, root: clap::Command) -> Result<(), CliError> {
    std::fs::create_dir_all(dir).map_err(|error| CliError::file("create", dir, error))?;
    clap_mangen::generate_to(root, dir)
        .and_then(|()| daemons(dir))
        .map_err(|error| CliError::file("write man pages to", dir, error))?;
    note(&format!("wrote man pages to {}; read one with: man -l {0}/mesh.1", dir.display()));
    Ok(())
}

fn daemons(dir: &Path) -> std::io::Result<()> {
    use mesh_agent::args as agent;
    use mesh_agent::config::Config as Agent;
    use meshd::args as server;
    use meshd::config::Config as Server;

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
