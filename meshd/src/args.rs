//! The command line of `meshd`. Every setting has a flag and an environment variable.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::policy::AccessMode;

use crate::bootstrap::init::InitOptions;
use crate::bootstrap::join::JoinOptions;
use crate::config::{Config, ConfigError, DashboardConfig, SETTINGS, ServerOptions, Settings};

/// The maximum lifetime of the first admin token, in days.
const TOKEN_DAYS_MAX: u64 = mesh_core::limits::TOKEN_SECONDS_MAX / 86_400;

/// The default settings file, used unless `--config` is given.
pub const CONFIG_FILE: &str = "/etc/mesh/meshd.toml";

/// The action that the command line selects.
#[derive(Debug)]
pub enum Action {
    /// Run the server.
    Run(Config),
    /// Create a new mesh with this server as its first.
    Init(InitOptions),
    /// Join an existing mesh as an additional server.
    Join(JoinOptions),
}

/// The reason why the command line selects no action.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArgsError {
    /// A usage error, or a request for help.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    /// The settings file cannot be read.
    #[error("cannot read {path}", path = path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A flag of `init` or `join` is invalid.
    #[error("--{flag}: {why}")]
    Flag {
        /// The name of the flag.
        flag: &'static str,
        /// The value found and the value expected.
        why: String,
    },
}

/// Returns the clap command, which is used for parsing, help and man pages.
pub fn command() -> Command {
    let about = "The control server of the mesh: catalog, policy, certificates";
    with_settings(Command::new("meshd"))
        .version(env!("CARGO_PKG_VERSION"))
        .about(about)
        .subcommand(init_command())
        .subcommand(join_command())
}

fn init_command() -> Command {
    with_settings(Command::new("init"))
        .about("Create a new mesh with this server as its first")
        .arg(string_arg("trust-domain").help("Namespace of all identities [default: random]"))
        .arg(string_arg("datacenter").default_value("dc1").help("Name of this datacenter"))
        .arg(string_arg("access").value_parser(["enforce", "audit"]).default_value("enforce").help(
            "Whether traffic that no rule allows is denied (enforce) or only recorded (audit)",
        ))
        .arg(
            string_arg("token-out")
                .default_value("/etc/mesh/admin.token")
                .help("Where to write the first admin token (0600); ca.pem is written next to it"),
        )
        .arg(
            string_arg("token-days")
                .default_value("90")
                .help("Lifetime of the first admin token, in days"),
        )
}

fn join_command() -> Command {
    with_settings(Command::new("join"))
        .about("Join an existing mesh as an additional server")
        .arg(string_arg("token-file").required(true).help("File with the join token"))
        .arg(
            string_arg("server")
                .required(true)
                .help("API address of an existing server, as host:port"),
        )
}

fn string_arg(name: &'static str) -> Arg {
    let env = format!("MESHD_{}", name.replace('-', "_").to_uppercase());
    Arg::new(name).long(name).env(env).value_name(name.to_uppercase())
}

fn with_settings(command: Command) -> Command {
    let config = Arg::new("config")
        .long("config")
        .env("MESHD_CONFIG")
        .value_name("FILE")
        .help(format!("Settings file [default: {CONFIG_FILE}]"));
    SETTINGS.keys.iter().fold(command.arg(config), |command, key| {
        let arg = Arg::new(key.name)
            .long(key.flag())
            .env(SETTINGS.env(key))
            .value_name(key.flag().to_uppercase())
            .help(key.help);
        command.arg(arg)
    })
}

/// Parses the command line, the environment and the settings file. `host` is the hostname.
///
/// # Errors
/// `ArgsError`. For `ArgsError::Usage`, the caller should print and exit as clap directs.
pub fn read(args: impl IntoIterator<Item = OsString>, host: &str) -> Result<Action, ArgsError> {
    read_with_options(args, host).map(|(action, _)| action)
}

/// Like [`read`], and also returns the `[ui]` settings if there are any.
///
/// # Errors
/// The same as [`read`].
pub fn read_with_dashboard(
    args: impl IntoIterator<Item = OsString>, host: &str,
) -> Result<(Action, Option<DashboardConfig>), ArgsError> {
    read_with_options(args, host).map(|(action, options)| (action, options.dashboard))
}

/// Like [`read`], and also returns all further settings.
///
/// # Errors
/// The same as [`read`].
pub fn read_with_options(
    args: impl IntoIterator<Item = OsString>, host: &str,
) -> Result<(Action, ServerOptions), ArgsError> {
    let matches = command().try_get_matches_from(args)?;
    let (subcommand, matches) = matches.subcommand().unwrap_or(("", &matches));
    let settings = settings(matches)?;
    let config = Config::resolve(&settings, host)?;
    let action = match subcommand {
        "init" => Action::Init(init_options(matches, config)?),
        "join" => {
            let token_file = PathBuf::from(string_value(matches, "token-file"));
            let (server, level) = (string_value(matches, "server"), FEATURE_LEVEL);
            Action::Join(JoinOptions { config, token_file, server, level })
        }
        _ => Action::Run(config),
    };
    Ok((action, ServerOptions::resolve(&settings)?))
}

fn init_options(matches: &ArgMatches, config: Config) -> Result<InitOptions, ArgsError> {
    let flag = |flag, reason: String| ArgsError::Flag { flag, why: reason };
    let trust_domain = matches.get_one::<String>("trust-domain");
    let trust_domain = trust_domain.map(|text| text.parse()).transpose();
    let access = match string_value(matches, "access").as_str() {
        "audit" => AccessMode::Audit,
        _ => AccessMode::Enforce,
    };
    let datacenter = string_value(matches, "datacenter").parse();
    let days = string_value(matches, "token-days");
    let token_days = days.parse().ok().filter(|days| (1..=TOKEN_DAYS_MAX).contains(days));
    let token_days = token_days.ok_or_else(|| {
        flag("token-days", format!("it is {days:?}, expected 1 to {TOKEN_DAYS_MAX}"))
    })?;
    Ok(InitOptions {
        config,
        trust_domain: trust_domain.map_err(|e| flag("trust-domain", format!("{e}")))?,
        datacenter: datacenter.map_err(|e| flag("datacenter", format!("{e}")))?,
        access,
        token_out: PathBuf::from(string_value(matches, "token-out")),
        token_life: Duration::from_secs(token_days * 86_400),
        level: FEATURE_LEVEL,
    })
}

fn string_value(matches: &ArgMatches, name: &str) -> String {
    matches.get_one::<String>(name).cloned().unwrap_or_default()
}

/// Loads the settings. The default file may be missing, but a file named by `--config` must exist.
fn settings(matches: &ArgMatches) -> Result<Settings, ArgsError> {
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
    Ok(settings)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

    use super::*;

    fn args(words: &[&str]) -> Vec<OsString> {
        words.iter().map(OsString::from).collect()
    }

    #[test]
    fn command_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn flags_override_the_config_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meshd.toml");
        std::fs::write(&path, "name = \"one\"\ndata_dir = \"/a\"\n").unwrap();
        let words = ["meshd", "--config", path.to_str().unwrap(), "--name", "two"];
        let Action::Run(config) = read(args(&words), "host").unwrap() else { panic!("no run") };
        assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("two", Some("/a")));
        let words = ["meshd", "init", "--config", path.to_str().unwrap(), "--access", "audit"];
        let Action::Init(options) = read(args(&words), "host").unwrap() else { panic!("no init") };
        assert_eq!(options.access, AccessMode::Audit);
        assert_eq!(options.config.name.as_str(), "one");
        for (days, good) in [("0", false), ("1", true), ("365", true), ("366", false), ("x", false)]
        {
            let words = ["meshd", "init", "--token-days", days, "--name", "one"];
            assert_eq!(read(args(&words), "host").is_ok(), good, "{days}");
        }
    }

    #[test]
    fn explicit_config_file_must_exist() {
        let found = read(args(&["meshd", "--config", "/nowhere/meshd.toml"]), "host");
        assert!(matches!(found, Err(ArgsError::File { .. })), "{found:?}");
    }
}
