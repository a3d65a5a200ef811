//! `mesh node group join`.
//!
//! The host's old identity is discarded only after the servers have admitted it under a new name.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_agent::args::CONFIG_FILE;
use mesh_core::api::{JoinGroupRequest, JoinGroupResponse};
use mesh_core::group::is_member_name;
use mesh_core::name::NodeName;
use mesh_net::client::{Client, ClientBuilder, ErrorKind, Trust};
use mesh_net::token::{JoinToken, Secret, TokenKind};
use tokio::time::{Instant, sleep};

use super::args::GroupJoinArgs;
use crate::agent_socket::{AgentConnection, AgentRequest, DEFAULT_SOCKET, query_agent};
use crate::commands::join::args::JoinArgs;
use crate::commands::join::run::{make_parent, parse_server, write_files};
use crate::commands::leave::{DATA_DIR, empty_dir, systemctl};
use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::files::read_config_or_empty;
use crate::util::input::read_text;
use crate::util::subprocess;

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// What the agent's settings file says about this host.
#[derive(serde::Deserialize)]
struct AgentSettings {
    node: Option<NodeName>,
    data_dir: Option<PathBuf>,
    socket: Option<PathBuf>,
}

pub(super) async fn run(context: &Context, args: GroupJoinArgs) -> Result<(), CliError> {
    let (group, is_packaged) = (&args.group, args.config == Path::new(CONFIG_FILE));
    if is_packaged && !rustix::process::geteuid().is_root() {
        return Err(CliError::Refused(
            "mesh node group join needs root\n  hint: use sudo".to_owned(),
        ));
    }
    let existing = read_config_or_empty(&args.config)?;
    let AgentSettings { node, data_dir, socket } = toml::from_str(&existing)
        .map_err(|error| CliError::Refused(format!("{}: {error}", args.config.display())))?;
    let data_dir = data_dir.unwrap_or_else(|| DATA_DIR.into());
    let previous = node.filter(|node| is_member_name(group, node));
    let is_enrolled = data_dir.join("identity/node").exists();
    if is_enrolled && previous.is_none() {
        return Err(CliError::Refused(format!(
            "this host has already joined a mesh, outside group {group}\n  hint: run `mesh node leave` first"
        )));
    }
    let socket = socket.unwrap_or_else(|| DEFAULT_SOCKET.into());
    if is_enrolled && let Some(node) = connected_node(&socket, is_packaged).await? {
        return report(context, &args, &node, false);
    }

    let servers = context
        .addresses()
        .iter()
        .map(|server| parse_server(server))
        .collect::<Result<Vec<_>, _>>()?;
    let (credential, ca) = credential(context, &args).await?;
    let client = ClientBuilder::new(&servers).trust(Trust::Pin(ca)).build()?;
    OutputKind::TOKEN.check(context, &args.token_out)?;
    [&args.config, &args.token_out].into_iter().try_for_each(|path| make_parent(path))?;
    let secret = random_secret()?;
    let secret_hash = mesh_net::hash::key_hash(&secret);
    let request = JoinGroupRequest { credential, secret_hash, previous };
    // An enrolled agent can serve from its cache, so its start must not wait for the servers.
    let limit = if is_enrolled { Duration::ZERO } else { args.limit };
    let JoinGroupResponse { node, token } = ask_to_join(&client, &args, &request, limit).await?;
    let Some(id) = token else { return report(context, &args, &node, false) };

    if is_packaged {
        stop_agent().await?;
    }
    if data_dir.join("identity").exists() {
        // Services that were added over the socket stay.
        empty_dir(&data_dir, &["services"])
            .map_err(|error| CliError::file("empty", &data_dir, error))?;
    }
    let (config, token_out) = (args.config.clone(), args.token_out.clone());
    let files =
        JoinArgs { servers, node: None, address: args.address, config, token_out, force: true };
    write_files(
        &files,
        &JoinToken { kind: TokenKind::JoinNode, id, secret, ca },
        &node,
        &existing,
    )?;
    if is_packaged {
        // The agent is ordered after the unit that runs this command, so waiting would deadlock.
        systemctl(&["start", "--no-block", "mesh-agent"]).await?;
    }
    report(context, &args, &node, true)
}

/// Returns the agent's node if it is connected to a server, which proves its membership.
async fn connected_node(socket: &Path, can_stop: bool) -> Result<Option<NodeName>, CliError> {
    match query_agent::<AgentConnection>(socket, &AgentRequest::Status).await {
        Ok(AgentConnection { node, server: Some(_) }) => Ok(node.as_str().parse().ok()),
        Ok(_) if !can_stop => Err(CliError::Refused(
            "this host's agent is running without a server\n  hint: stop it first".to_owned(),
        )),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Returns the token or JWT, and the hash of the root that the servers must have.
async fn credential(
    context: &Context, args: &GroupJoinArgs,
) -> Result<(String, [u8; 32]), CliError> {
    let pin = args.ca_pin.map(|pin| pin.0);
    let jwt = match (&args.jwt_file, &args.jwt_command) {
        (Some(path), _) => read_text(path)?,
        (None, Some(program)) => {
            let output = subprocess::run(program, &[], None).await?;
            if !output.success {
                let cause = sanitize(output.stderr.trim());
                return Err(CliError::Refused(format!("{program} failed: {cause}")));
            }
            output.stdout
        }
        (None, None) => {
            let hint = format!(
                "pass --jwt-file, --jwt-command, or --token-file with a token from `mesh node group token {}`",
                args.group
            );
            if !context.has_token() {
                return Err(CliError::Usage(format!("no token or JWT\n  hint: {hint}")));
            }
            let token = context.join_token(TokenKind::JoinNode)?;
            return Ok((token.to_text().to_string(), pin.unwrap_or(token.ca)));
        }
    };
    let pin = pin.ok_or_else(|| {
        CliError::Usage(format!(
            "a JWT needs --ca-pin, to recognize the servers\n  hint: `mesh node group show {}` prints it",
            args.group
        ))
    })?;
    Ok((Secret::new(jwt).reveal().to_owned(), pin))
}

fn random_secret() -> Result<[u8; 32], CliError> {
    let mut secret = [0; 32];
    let filled = mesh_net::provider().secure_random.fill(&mut secret);
    filled.map_err(|_| CliError::Refused("cannot get random bytes from the system".to_owned()))?;
    Ok(secret)
}

async fn ask_to_join(
    client: &Client, args: &GroupJoinArgs, request: &JoinGroupRequest, limit: Duration,
) -> Result<JoinGroupResponse, CliError> {
    let started_at = Instant::now();
    loop {
        let error = match client.join_group(&args.group, request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let text = format!("cannot join group {}: {}", args.group, sanitize(&error.to_string()));
        match error.kind() {
            ErrorKind::Unavailable | ErrorKind::Unknown if started_at.elapsed() < limit => {
                note(&format!("warning: {text}; trying again"));
                sleep(RETRY_DELAY).await;
            }
            ErrorKind::Unavailable | ErrorKind::Unknown => return Err(CliError::Unavailable(text)),
            ErrorKind::Invalid
            | ErrorKind::Forbidden
            | ErrorKind::NotFound
            | ErrorKind::Conflict => {
                return Err(CliError::Refused(text));
            }
        }
    }
}

/// Stops the agent if it is running. At boot, a stop would cancel the start that others wait for.
async fn stop_agent() -> Result<(), CliError> {
    let state = subprocess::run("systemctl", &["is-active", "mesh-agent"], None).await?;
    match state.stdout.trim() {
        "inactive" | "failed" => Ok(()),
        _ => systemctl(&["stop", "mesh-agent"]).await,
    }
}

fn report(
    context: &Context, args: &GroupJoinArgs, node: &NodeName, joined: bool,
) -> Result<(), CliError> {
    let group = &args.group;
    let value = serde_json::json!({ "group": group, "node": node, "joined": joined });
    context.output.show(&value, || match joined {
        true => format!("this host has joined group {group} as node {node}"),
        false => format!("this host is already node {node} of group {group}"),
    })
}
