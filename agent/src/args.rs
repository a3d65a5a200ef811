//! The command line of `mesh-agent`: one flag and one environment variable for each setting.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, Command};

use crate::config::{AgentSettings, Config, ConfigError, ExtendedConfig, SETTINGS};

/// The default settings file, which `--config` overrides.
pub const CONFIG_FILE: &str = "/etc/mesh/agent.toml";

/// An error while building the configuration from the command line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArgsError {
    /// A usage error, or a request for help.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    /// The settings file cannot be read.
    #[error("cannot read {path}", path = path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// Returns the clap command, for parsing, help and man pages.
pub fn command() -> Command {
    let config = Arg::new("config")
        .long("config")
        .env("MESH_AGENT_CONFIG")
        .value_name("FILE")
        .help(format!("Settings file [default: {CONFIG_FILE}]"));
    let command = Command::new("mesh-agent")
        .version(env!("CARGO_PKG_VERSION"))
        .about("Per-host mesh agent: registers services, holds their identities and proxies their traffic")
        .arg(config);
    SETTINGS.keys.iter().fold(command, |command, key| {
        let arg = Arg::new(key.name)
            .long(key.flag())
            .env(SETTINGS.env(key))
            .value_name(key.flag().to_uppercase())
            .help(key.help);
        command.arg(arg)
    })
}

/// Reads the command line, the environment and the settings file. `host` is the host's name.
///
/// The default file may be missing, but an explicitly named one must exist.
///
/// # Errors
/// Returns `ArgsError`. For `ArgsError::Usage`, the caller should let clap print the message and
/// exit.
pub fn read(args: impl IntoIterator<Item = OsString>, host: &str) -> Result<Config, ArgsError> {
    read_extended(args, host).map(|(config, _)| config)
}

/// Reads all settings, as the agent does without flags.
pub(crate) fn read_settings(host: &str) -> Result<AgentSettings, ArgsError> {
    let (config, later) = read_extended(["mesh-agent".into()], host)?;
    Ok(AgentSettings::new(config, later))
}

/// Like [`read`], but also returns the [`ExtendedConfig`].
///
/// # Errors
/// Same as [`read`].
pub fn read_extended(
    args: impl IntoIterator<Item = OsString>, host: &str,
) -> Result<(Config, ExtendedConfig), ArgsError> {
    let matches = command().try_get_matches_from(args)?;
    let explicit_path = matches.get_one::<String>("config");
    let path = PathBuf::from(explicit_path.map_or(CONFIG_FILE, String::as_str));
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && explicit_path.is_none() => {
            String::new()
        }
        Err(source) => return Err(ArgsError::File { path, source }),
    };
    let mut settings = Config::settings(&path.display().to_string(), &text)?;
    for key in SETTINGS.keys {
        if let Some(text) = matches.get_one::<String>(key.name) {
            settings.set(key.name, text.clone());
        }
    }
    Ok(Config::resolve_extended(&settings, host)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use super::*;

    fn args(words: &[&str]) -> Vec<OsString> {
        words.iter().map(OsString::from).collect()
    }

    #[test]
    fn clap_command_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn flags_override_settings_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, "servers = [\"a:1\"]\nnode = \"one\"\n").unwrap();
        let words = [
            "mesh-agent",
            "--config",
            path.to_str().unwrap(),
            "--node",
            "two",
            "--limits-drain",
            "1s",
        ];
        let config = read(args(&words), "host").unwrap();
        assert_eq!(config.node.as_str(), "two");
        assert_eq!(config.servers, ["a:1"]);
        assert_eq!(config.limits.drain.as_secs(), 1);
    }

    #[test]
    fn explicit_settings_file_must_exist() {
        let found = read(args(&["mesh-agent", "--config", "/nowhere/agent.toml"]), "host");
        assert!(matches!(found, Err(ArgsError::File { .. })), "{found:?}");
    }
}
