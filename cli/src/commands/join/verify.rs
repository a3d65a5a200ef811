//! Checks the servers and the token of `mesh join`, without using the token up.
//!
//! Anything that a server shows to be wrong is an error. If no server can be reached, the join only
//! warns, because images and hosts are often prepared before the servers exist.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::EnrolCheckRequest;
use mesh_core::name::NodeName;
use mesh_net::client::{Client, ClientBuilder, ClientError, ErrorKind, Trust};
use mesh_net::tls::WrongPeer;
use mesh_net::token::JoinToken;

use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::prompt::{confirm, is_interactive};

/// The default port of the servers' API.
pub(super) const API_PORT: u16 = 7300;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that `servers` belong to the mesh of `token`, and that it can enroll `node`. If no
/// server is ready, asks on a terminal, unless `yes` is set.
pub(super) async fn verify(
    servers: &[String], token: &JoinToken, node: &NodeName, yes: bool,
) -> Result<(), CliError> {
    let connect = |server: &String| {
        let builder = ClientBuilder::new([server.clone()]).trust(Trust::Pin(token.ca));
        builder.call_timeout(REQUEST_TIMEOUT).build()
    };
    let clients: Vec<Client> = servers.iter().map(connect).collect::<Result<_, _>>()?;
    let results = join_all(clients.iter().map(check_ready)).await;
    let mut ready = None;
    for ((server, client), result) in servers.iter().zip(&clients).zip(results) {
        let Err(error) = result else {
            ready = ready.or(Some(client));
            continue;
        };
        if let Some(problem) = wrong_server(server, &error) {
            return Err(CliError::Refused(format!("{problem}; nothing was written")));
        }
        note(&format!("warning: {}", sanitize(&cause(server, &error))));
    }
    match ready {
        Some(client) => check_token(client, token, node).await,
        None if !yes && is_interactive() => confirm(
            "No server is ready, so the addresses and the token were not checked. Continue anyway? (--yes skips this prompt)",
            "cancelled; nothing was written",
        ),
        None => {
            note("warning: no server is ready, so the addresses and the token were not checked");
            Ok(())
        }
    }
}

/// Asks whether the server is ready. A lost connection is tried again, so that a server that
/// restarts is not taken for a wrong port.
async fn check_ready(client: &Client) -> Result<(), ClientError> {
    match client.ready().await {
        Err(ClientError::Lost { .. }) => client.ready().await.map(drop),
        result => result.map(drop),
    }
}

/// Explains `error` if it shows that what listens at `server` is not the API of the token's mesh.
fn wrong_server(server: &str, error: &ClientError) -> Option<String> {
    let wrong_peer = WrongPeer::from_description(&error.to_string());
    if wrong_peer == Some(WrongPeer::OtherCa) {
        return Some(format!(
            "{server} does not have the CA that the token names: it belongs to another mesh, or the CA was rotated after the token was created"
        ));
    }
    // The Raft port closes the connection after the handshake, and its alert may not arrive.
    let is_other_port = matches!(error, ClientError::Rejected { .. } | ClientError::Lost { .. })
        || wrong_peer == Some(WrongPeer::OtherProtocol);
    is_other_port.then(|| {
        format!("{server} is not the API port of a control server, which is {API_PORT} by default")
    })
}

fn cause(server: &str, error: &ClientError) -> String {
    match error {
        ClientError::Unreachable { tried } => format!("cannot reach {}", tried.join("; ")),
        _ => format!("{server} is not ready: {error}"),
    }
}

async fn check_token(client: &Client, token: &JoinToken, node: &NodeName) -> Result<(), CliError> {
    let secret = token.secret_hex().to_string();
    let request = EnrolCheckRequest { token: token.id.clone(), secret, node: node.clone() };
    let Err(error) = client.check_enrol(&request).await else { return Ok(()) };
    let hint = match error.kind() {
        // An older server does not have this route.
        ErrorKind::NotFound | ErrorKind::Unavailable | ErrorKind::Unknown => {
            note(&format!("warning: the token was not checked: {}", sanitize(&error.to_string())));
            return Ok(());
        }
        ErrorKind::Conflict => format!(
            "\n  hint: `mesh node show {node}` shows its address. If that is another host, choose a different name with --node. Only if it is this host before a reinstall, have an admin remove that node first"
        ),
        ErrorKind::Forbidden if error.has_code("token_scope") => {
            "\n  hint: use this host's own token, or set the node name with --node".to_owned()
        }
        ErrorKind::Forbidden | ErrorKind::Invalid => String::new(),
    };
    let error = sanitize(&error.to_string());
    Err(CliError::Refused(format!(
        "cannot join as node {node}: {error}; nothing was written{hint}"
    )))
}
