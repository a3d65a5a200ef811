//! Writes the settings of a control server, for `init`, `server join` and `server recover`.

use std::io::Write;
use std::path::{Path, PathBuf};

use mesh_net::telemetry::Chain;
use meshd::config::{Config, KekSource};

use super::args::ServerSettings;
use crate::context::SETTINGS_FILE;
use crate::error::CliError;
use crate::util::files::{read_config_or_empty, sets_nothing};
use crate::util::host_name::host_name;

/// The server's configuration, and the file to write if the existing one is missing or sets
/// nothing.
#[derive(Debug)]
pub(crate) struct ServerSetup {
    pub(crate) config: Config,
    file_to_write: Option<(PathBuf, String)>,
}

impl ServerSetup {
    pub(crate) fn new(server: &ServerSettings) -> Result<Self, CliError> {
        let path = &server.config;
        let text = read_config_or_empty(path)?;
        let configured = !sets_nothing(&text);
        let usage_error = |error: &dyn std::fmt::Display| CliError::Usage(error.to_string());
        let mut settings = Config::settings(&path.display().to_string(), &text)
            .map_err(|error| usage_error(&error))?;
        let mut lines =
            vec!["# Written by `mesh`; see `meshd --help` for every setting.".to_owned()];
        for (key, value) in flag_settings(server) {
            if configured && value.is_some() {
                return Err(CliError::Usage(format!(
                    "{} exists, so --{} must be set in that file, not as a flag",
                    path.display(),
                    key.replace('_', "-")
                )));
            }
            if let Some(value) = value {
                lines.push(format!("{key} = {}", toml::Value::from(value.as_str())));
                settings.set(key, value);
            }
        }
        // Defaults are derived from the host name, which may not be a valid server name.
        let host = host_name::<mesh_core::name::ServerName>("--name");
        let host = match (&server.name, host) {
            (_, Ok(host)) => host.to_string(),
            (Some(name), Err(_)) => name.to_string(),
            (None, Err(_)) => String::new(),
        };
        let config = Config::resolve(&settings, &host).map_err(|error| usage_error(&error))?;
        let file_to_write = (!configured).then(|| (path.clone(), lines.join("\n") + "\n" + &text));
        Ok(Self { config, file_to_write })
    }

    /// Writes the configuration file if there was none, so that meshd uses the same settings.
    pub(crate) fn write(&self) -> Result<(), CliError> {
        match &self.file_to_write {
            Some((path, text)) => write_public(path, text),
            None => Ok(()),
        }
    }
}

fn flag_settings(server: &ServerSettings) -> [(&'static str, Option<String>); 8] {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    [
        ("name", server.name.as_ref().map(ToString::to_string)),
        ("api", server.api.map(|address| address.to_string())),
        ("api_address", server.api_address.clone()),
        ("raft", server.raft.map(|address| address.to_string())),
        ("raft_address", server.raft_address.clone()),
        ("data_dir", path(&server.data_dir)),
        ("kek_file", path(&server.kek_file)),
        ("kek_passphrase_file", path(&server.kek_passphrase_file)),
    ]
}

/// Writes `cli.toml` next to the admin token unless it exists. Returns its path if it was written.
pub(crate) fn write_cli_settings(
    token: &Path, api_address: &str,
) -> Result<Option<PathBuf>, CliError> {
    let path = token.with_file_name("cli.toml");
    if path.exists() {
        return Ok(None);
    }
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let text = format!(
        "# Written by `mesh`: the CLI's settings on this host.\naddr = [{}]\ntoken_file = {}\n",
        quoted(api_address),
        quoted(&token.display().to_string()),
    );
    write_public(&path, &text)?;
    Ok(Some(path))
}

pub(crate) fn settings_flag(settings: Option<&Path>) -> String {
    match settings {
        Some(path) if path != Path::new(SETTINGS_FILE) => {
            format!(" --settings {}", path.display())
        }
        Some(_) | None => String::new(),
    }
}

/// Writes a file with default permissions, because it holds no secret.
fn write_public(path: &Path, text: &str) -> Result<(), CliError> {
    make_parent(path)?;
    let write_error = |reason| CliError::file("write", path, reason);
    let mut file = std::fs::File::create(path).map_err(write_error)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(write_error)
}

/// Creates the parent directories of the output files before any irreversible step.
pub(crate) fn make_parents(config: &Config, paths: &[&Path]) -> Result<(), CliError> {
    if let KekSource::File(path) = &config.kek {
        make_parent(path)?;
    }
    paths.iter().try_for_each(|path| make_parent(path))
}

pub(crate) fn make_parent(path: &Path) -> Result<(), CliError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    std::fs::create_dir_all(parent).map_err(|error| CliError::file("create", parent, error))
}

pub(crate) fn refused_error(reason: &(dyn std::error::Error + 'static)) -> CliError {
    CliError::Refused(Chain(reason).to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    fn setup_from_args(words: &[&str]) -> Result<ServerSetup, CliError> {
        let cli = Cli::try_parse_from(["mesh", "init"].iter().chain(words)).unwrap();
        let Command::Init(args) = cli.command else { panic!() };
        ServerSetup::new(&args.server)
    }

    #[test]
    fn flags_are_written_to_the_meshd_config() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meshd.toml");
        let at = path.to_str().unwrap();
        let words = [
            "--config",
            at,
            "--name",
            "ctl-1",
            "--api-address",
            "ctl-1:7300",
            "--raft",
            "127.0.0.1:9",
        ];
        let first = setup_from_args(&words).unwrap();
        assert_eq!(first.config.api_address, "ctl-1:7300");
        first.write().unwrap();
        let again = setup_from_args(&["--config", at]).unwrap();
        assert_eq!(again.config.name, first.config.name);
        assert_eq!(again.config.raft, first.config.raft);
        let both = setup_from_args(&words).unwrap_err().to_string();
        assert!(both.contains("exists, so --name must be set in that file"), "{both}");
        // The packaged default file does not conflict with flags, and is kept below the new
        // settings.
        let sample = Config::sample();
        std::fs::write(&path, &sample).unwrap();
        setup_from_args(&words).unwrap().write().unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("name = \"ctl-1\"") && text.ends_with(&sample), "{text}");
        assert_eq!(setup_from_args(&["--config", at]).unwrap().config.name, first.config.name);
    }
}
