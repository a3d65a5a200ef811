//! Runs `mesh join`.

use std::io::Write;
use std::net::Ipv6Addr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use http::uri::Authority;
use mesh_core::group::GroupTokenKind;
use mesh_core::name::NodeName;
use mesh_net::files::write_atomic;
use mesh_net::telemetry::Chain;
use mesh_net::token::{JOIN_TOKEN_FILE, JoinToken, TokenKind};
use toml::de::DeTable;

use super::args::JoinArgs;
use super::verify::{API_PORT, verify};
use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::interception::names;
use crate::output::note;
use crate::util::files::{read_config_or_empty, sets_nothing};
use crate::util::host_name::host_name;

/// Checks the servers and the join token, and then writes the agent's configuration and the token.
/// The agent enrolls when it starts.
pub(crate) async fn run(context: &Context, args: JoinArgs, yes: bool) -> Result<(), CliError> {
    let plan = plan(context, args)?;
    verify(&plan.args.servers, &plan.token, &plan.node, yes).await?;
    write(context, plan)
}

/// A join that has passed the local checks.
struct JoinPlan {
    /// The arguments, with every server as `host:port`.
    args: JoinArgs,
    token: JoinToken,
    node: NodeName,
    /// The current contents of the configuration file.
    existing: String,
}

fn plan(context: &Context, mut args: JoinArgs) -> Result<JoinPlan, CliError> {
    let token = context.join_token(TokenKind::JoinNode)?;
    if GroupTokenKind::of(&token.id) == Some(GroupTokenKind::Group) {
        let text = "this is the token of a host group\n  hint: use `mesh node group join`";
        return Err(CliError::Usage(text.to_owned()));
    }
    let node: NodeName = match args.node.clone() {
        Some(node) => node,
        None => host_name("--node")?,
    };
    for server in &mut args.servers {
        *server = parse_server(server)?;
    }
    if args.config == Path::new(SETTINGS) {
        ensure_not_enrolled(Path::new(DATA_DIR))?;
    }
    let existing = read_config_or_empty(&args.config)?;
    if !sets_nothing(&existing) && !args.force {
        return Err(CliError::Refused(format!(
            "{} exists already\n  hint: --force overwrites the settings given on this command line and keeps the others",
            args.config.display()
        )));
    }
    OutputKind::TOKEN.check_unless(args.force, &args.token_out)?;
    Ok(JoinPlan { args, token, node, existing })
}

fn write(context: &Context, plan: JoinPlan) -> Result<(), CliError> {
    let JoinPlan { args, token, node, existing } = plan;
    write_files(&args, &token, &node, &existing)?;
    // Adopted programs keep their addresses, and need no names.
    let units = if context.added_args()?.is_some_and(|super::args::OptInArgs { adopt }| adopt) {
        let file = args.config.with_file_name(mesh_core::adoption::OPT_IN_FILE);
        std::fs::write(&file, "").map_err(|error| CliError::file("write", &file, error))?;
        "mesh-agent"
    } else {
        names::note_missing_resolver();
        "mesh-agent mesh-names"
    };
    let value = serde_json::json!({ "node": node, "config": args.config });
    context.output.show(&value, || {
        format!(
            "wrote {}: this host is node {node}\nnext: systemctl enable --now {units}",
            args.config.display()
        )
    })
}

/// Writes the token and the agent's settings, which keep the other keys of `existing`.
pub(crate) fn write_files(
    args: &JoinArgs, token: &JoinToken, node: &NodeName, existing: &str,
) -> Result<(), CliError> {
    let text = token.to_text();
    for path in [&args.token_out, &args.config] {
        make_parent(path)?;
    }
    let failed = |reason| CliError::Refused(root_hint(&Chain(&reason).to_string()));
    write_atomic(&args.token_out, format!("{}\n", text.as_str()).as_bytes()).map_err(failed)?;
    let retained = retained_settings(args, existing)?;
    write_settings(&args.config, &(render_config(args, node) + &retained))
}

/// Fails if this host's agent has already enrolled, because it would use the identity in `data_dir`
/// and ignore the token.
fn ensure_not_enrolled(data_dir: &Path) -> Result<(), CliError> {
    let identity = data_dir.join("identity/node");
    if !identity.exists() {
        return Ok(());
    }
    let dir = data_dir.display();
    Err(CliError::Refused(format!(
        "this host has already joined a mesh: its agent uses {} and would ignore the token\n  hint: to change settings, edit {SETTINGS}. Only if this node was removed or is a clone, discard its identity with `systemctl stop mesh-agent && rm -r {dir}/*`; then repeat this command with --force and run `systemctl start mesh-agent`",
        identity.display()
    )))
}

/// Returns `server` as `host:port`. The port may be omitted, and an HTTPS URL is accepted too.
pub(crate) fn parse_server(server: &str) -> Result<String, CliError> {
    let bare = server.strip_prefix("https://").unwrap_or(server).trim_end_matches('/');
    let address = match bare.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{API_PORT}"),
        Err(_) if bare.ends_with(']') || !bare.contains(':') => format!("{bare}:{API_PORT}"),
        Err(_) => bare.to_owned(),
    };
    let is_valid = address.parse::<Authority>().is_ok_and(|authority| {
        !authority.host().is_empty() && authority.port_u16().is_some_and(|port| port > 0)
    });
    if is_valid && !address.contains('@') {
        return Ok(address);
    }
    Err(CliError::Usage(format!(
        "server is {server:?}, expected HOST or HOST:PORT such as ctl-1:{API_PORT}"
    )))
}

/// Returns the contents of the agent's configuration file.
fn render_config(args: &JoinArgs, node: &NodeName) -> String {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let servers: Vec<String> = args.servers.iter().map(|server| quoted(server)).collect();
    let mut lines = vec![
        CONFIG_HEADER.to_owned(),
        format!("node = {}", quoted(node.as_str())),
        format!("servers = [{}]", servers.join(", ")),
    ];
    // At the default path, the systemd unit finds the token and passes it to the agent.
    if args.token_out != Path::new(JOIN_TOKEN_FILE) {
        lines.push(format!("token_file = {}", quoted(&args.token_out.display().to_string())));
    }
    lines.extend(args.address.map(|address| format!("address = {}", quoted(&address.to_string()))));
    lines.join("\n") + "\n"
}

/// Returns the part of the `existing` configuration that the command line does not override. If it is
/// not valid TOML, saves it as a `.old` file and keeps nothing.
fn retained_settings(args: &JoinArgs, existing: &str) -> Result<String, CliError> {
    let mut given = vec!["node", "servers", "token_file"];
    given.extend(args.address.map(|_| "address"));
    if let Some(retained) = without_keys(existing, &given) {
        return Ok(retained);
    }
    let mut backup = args.config.clone().into_os_string();
    backup.push(".old");
    let backup = PathBuf::from(backup);
    write_settings(&backup, existing)?;
    note(&format!(
        "{} was not valid TOML, so its settings were dropped; the old file is saved as {}",
        args.config.display(),
        backup.display()
    ));
    Ok(String::new())
}

/// Removes the lines of the top-level keys `given` from `text`, preserving everything else
/// including comments. Returns `None` if `text` is not valid TOML.
fn without_keys(text: &str, given: &[&str]) -> Option<String> {
    let parsed = DeTable::parse(text).ok()?;
    let found = given.iter().filter_map(|name| parsed.get_ref().get_key_value(*name));
    let removed: Vec<Range<usize>> =
        found.map(|(key, value)| key.span().start..value.span().end).collect();
    let mut end = 0;
    let stays = |line: &&str| {
        let start = end;
        end += line.len();
        line.trim_end() != CONFIG_HEADER
            && removed.iter().all(|at| at.end <= start || end <= at.start)
    };
    Some(text.split_inclusive('\n').filter(stays).collect())
}

/// Writes a configuration file with default permissions, because it holds no secret.
fn write_settings(path: &Path, text: &str) -> Result<(), CliError> {
    let write_error = |reason| CliError::file("write", path, reason);
    let mut file = std::fs::File::create(path).map_err(write_error)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(write_error)
}

pub(crate) fn make_parent(path: &Path) -> Result<(), CliError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    std::fs::create_dir_all(parent).map_err(|error| {
        CliError::Refused(root_hint(&format!("cannot create {}: {error}", parent.display())))
    })
}

fn root_hint(text: &str) -> String {
    format!("{text}\n  hint: run this as root, or choose other paths with --config and --token-out")
}

/// The first line of a configuration file written by `mesh join`.
const CONFIG_HEADER: &str = "# Written by `mesh join`.";
/// The packaged agent's configuration file. It stores its identity in `DATA_DIR`.
const SETTINGS: &str = "/etc/mesh/agent.toml";
const DATA_DIR: &str = "/var/lib/mesh-agent";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::os::unix::fs::PermissionsExt;

    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    fn run(dir: &Path, kind: TokenKind, more: &[&str]) -> Result<(), CliError> {
        let token = JoinToken { kind, id: "t-1".parse().unwrap(), secret: [1; 32], ca: [2; 32] };
        let text = token.to_text();
        let (config, out) = (dir.join("etc/agent.toml"), dir.join("etc/join.token"));
        let words = [
            "mesh",
            "join",
            "ctl-1:7300,[::1]:7300",
            "--node",
            "web-7",
            "--token",
            &text,
            "--config",
            config.to_str().unwrap(),
            "--token-out",
            out.to_str().unwrap(),
            "-o",
            "json",
        ];
        let cli = Cli::try_parse_from(words.iter().chain(more)).unwrap();
        let Command::JoinMesh { args, .. } = cli.command else { panic!() };
        let context = Context::new(cli.global)?;
        write(&context, plan(&context, args)?)
    }

    #[test]
    fn join_writes_agent_config_and_token() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), TokenKind::JoinNode, &["--address", "10.0.0.7"]).unwrap();
        let out = dir.path().join("etc/join.token");
        let text = std::fs::read_to_string(dir.path().join("etc/agent.toml")).unwrap();
        let want = format!(
            "# Written by `mesh join`.\nnode = \"web-7\"\nservers = [\"ctl-1:7300\", \
             \"[::1]:7300\"]\ntoken_file = \"{}\"\naddress = \"10.0.0.7\"\n",
            out.display()
        );
        assert_eq!(text, want);
        assert_eq!(std::fs::metadata(&out).unwrap().permissions().mode() & 0o777, 0o600);
        let again = run(dir.path(), TokenKind::JoinNode, &[]).unwrap_err();
        assert!(again.to_string().contains("--force"), "{again}");
        run(dir.path(), TokenKind::JoinNode, &["--force"]).unwrap();
        let config = dir.path().join("etc/agent.toml");
        assert_eq!(std::fs::read_to_string(&config).unwrap(), want, "the address is preserved");
        std::fs::write(&config, "zone = rack-1\n").unwrap();
        run(dir.path(), TokenKind::JoinNode, &["--force"]).unwrap();
        let backup = std::fs::read_to_string(dir.path().join("etc/agent.toml.old")).unwrap();
        assert_eq!(backup, "zone = rack-1\n", "invalid TOML is saved");
        // The packaged default file needs no --force, and its comments are kept below the new
        // settings.
        std::fs::write(&config, "\n# Control servers\n#servers = []\n").unwrap();
        run(dir.path(), TokenKind::JoinNode, &[]).unwrap();
        let text = std::fs::read_to_string(config).unwrap();
        assert!(text.starts_with("# Written by `mesh join`.\nnode = "), "{text}");
        assert!(text.ends_with("\n\n# Control servers\n#servers = []\n"), "{text}");
    }

    #[test]
    fn other_settings_and_comments_are_preserved() {
        let cases = [
            ("comments", "\n# Servers\n#servers = []\n", "\n# Servers\n#servers = []\n"),
            (
                "among others",
                "# Written by `mesh join`.\nzone = 'a' # by a door\nnode = 'x'\nlog = 'info'\n",
                "zone = 'a' # by a door\nlog = 'info'\n",
            ),
            (
                "over several lines",
                "servers = [\n  'a:1', # first\n]\n\n[limits]\ndrain = '9s'",
                "\n[limits]\ndrain = '9s'",
            ),
            ("in quotes", "\"node\" = 'x'\r\nzone = 'a'\r\n", "zone = 'a'\r\n"),
            ("of a table", "[otlp]\nnode = 1\n", "[otlp]\nnode = 1\n"),
        ];
        for (name, text, want) in cases {
            let got = without_keys(text, &["node", "servers"]);
            assert_eq!(got.as_deref(), Some(want), "case: {name}");
        }
        assert_eq!(without_keys("node = ", &["node"]), None);
    }

    #[test]
    fn enrolled_host_gets_reenrollment_instructions() {
        let dir = tempfile::tempdir().unwrap();
        ensure_not_enrolled(dir.path()).unwrap();
        std::fs::create_dir(dir.path().join("identity")).unwrap();
        std::fs::write(dir.path().join("identity/node"), "").unwrap();
        let reason = ensure_not_enrolled(dir.path()).unwrap_err().to_string();
        let empty = format!("rm -r {}/*", dir.path().display());
        assert!(reason.contains(&empty) && !reason.contains("mesh node remove"), "{reason}");
    }

    #[test]
    fn servers_get_the_default_port() {
        let cases = [
            ("ctl-1", Some("ctl-1:7300")),
            ("ctl-1:8300", Some("ctl-1:8300")),
            ("https://ctl-1:7300/", Some("ctl-1:7300")),
            ("fd00::1", Some("[fd00::1]:7300")),
            ("[fd00::1]", Some("[fd00::1]:7300")),
            ("http://ctl-1:7300", None),
            ("ctl-1:0", None),
            ("ctl-1:x", None),
            ("", None),
        ];
        for (text, want) in cases {
            assert_eq!(parse_server(text).ok().as_deref(), want, "{text:?}");
        }
    }

    #[test]
    fn wrong_token_kind_is_rejected_before_writing() {
        let dir = tempfile::tempdir().unwrap();
        let error = run(dir.path(), TokenKind::Api, &[]).unwrap_err();
        assert_eq!(error.exit() as u8, 2);
        assert!(error.to_string().contains("is an API token, expected a join token"), "{error}");
        assert!(!dir.path().join("etc").exists());
    }
}
