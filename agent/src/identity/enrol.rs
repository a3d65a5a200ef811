//! Node enrollment. A join token is used once, and after that the identity is loaded from disk.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mesh_core::api::EnrolRequest;
use mesh_core::name::NodeName;
use mesh_core::snapshot::HostIdentity;
use mesh_net::client::{Client, ClientBuilder, ClientError, ErrorKind, Trust};
use mesh_net::csr::{self, CsrError};
use mesh_net::files::{self, FileError};
use mesh_net::telemetry::Chain;
use mesh_net::tls::Svid;
use mesh_net::token::{InvalidToken, JoinToken, Secret, TOKEN_BYTES_MAX, TokenKind};

use super::{Enrolled, IdentityStore, LeafError, StoreError, parse_leaf};
use crate::backoff;

/// The parameters of an enrollment.
#[derive(Clone, Copy, Debug)]
pub struct Join<'a> {
    /// The requested node name.
    pub node: &'a NodeName,
    /// The servers' API addresses.
    pub servers: &'a [String],
    /// The file that holds the join token.
    pub token_file: Option<&'a Path>,
    /// The address advertised to other agents.
    pub address: IpAddr,
    /// The advertised port.
    pub port: u16,
}

/// Why the host could not obtain its identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrolError {
    /// The identity on disk cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stored or newly issued certificate cannot be used.
    #[error(transparent)]
    Leaf(#[from] LeafError),
    /// The host is not enrolled and has no join token.
    #[error(
        "this host has not joined a mesh: create a token with \"mesh token create\" on a server, and pass it to \"mesh join\" here"
    )]
    NoToken,
    /// The token file cannot be read.
    #[error("cannot read the join token")]
    TokenFile(#[source] FileError),
    /// The file does not contain a token.
    #[error("{} does not contain a join token", .0.display())]
    Token(PathBuf, #[source] InvalidToken),
    /// The file contains a different kind of token.
    #[error(
        "{} contains the wrong kind of token, expected a node token from \"mesh token create\"",
        .0.display()
    )]
    TokenKind(PathBuf),
    /// The key could not be generated.
    #[error("cannot generate the node's key")]
    Key(#[from] CsrError),
    /// The configured node name differs from the enrolled one.
    #[error(
        "this host joined the mesh as node {enrolled}, but agent.toml says {configured}: a node cannot be renamed; set node = \"{enrolled}\", or empty the data directory and join again"
    )]
    OtherNode {
        /// The name on disk.
        enrolled: NodeName,
        /// The name in the config.
        configured: NodeName,
    },
    /// A server rejected the enrollment permanently.
    #[error("the mesh refused this host")]
    Refused(#[source] ClientError),
    /// A node with this name and a different key already exists.
    #[error(
        "the mesh already has a node named {node}, and \"mesh node show {node}\" shows its address; if that is another host, give this one a different name with \"mesh join --node NAME --force\"; only if it is this host before a reinstall, have an admin remove that node, then start this agent again"
    )]
    Known {
        /// The node name.
        node: NodeName,
        /// The server's error.
        source: Box<ClientError>,
    },
    /// The API client could not be set up.
    #[error("cannot set up the client of the servers' API")]
    Client(#[source] ClientError),
}

impl EnrolError {
    /// Returns whether the error persists until an operator provides a token.
    pub fn wants_token(&self) -> bool {
        matches!(self, Self::NoToken | Self::Token(..) | Self::TokenKind(_))
    }
}

/// Loads the host's identity from disk, or else enrolls, retrying until that succeeds or is
/// rejected.
///
/// Cancel safe: the caller may apply a timeout, and a later call repeats the request with the same
/// key.
///
/// # Errors
/// Returns `EnrolError` on a permanent failure.
pub async fn load_or_enrol(
    store: &IdentityStore, join: Join<'_>,
) -> Result<(Enrolled, Svid), EnrolError> {
    if let (Some(enrolled), Some(key)) = (store.enrolled()?, store.node_key()?) {
        if enrolled.host.node != *join.node {
            let (enrolled, configured) = (enrolled.host.node, join.node.clone());
            return Err(EnrolError::OtherNode { enrolled, configured });
        }
        let svid = parse_leaf(&enrolled.chain_pem, &key, &enrolled.host.node_id())?;
        return Ok((enrolled, svid));
    }
    let token = read_token(join.token_file.ok_or(EnrolError::NoToken)?)?;
    // Store the key before spending the token, so that a retry after a crash uses the same key.
    let key = node_key(store)?;
    let client = ClientBuilder::new(join.servers)
        .trust(Trust::Pin(token.ca))
        .build()
        .map_err(EnrolError::Client)?;
    let request = EnrolRequest {
        token: token.id.clone(),
        secret: token.secret_hex().to_string(),
        node: join.node.clone(),
        address: join.address,
        port: join.port,
        csr_pem: csr::csr_for(&key)?,
    };
    let enrolled = enrol_with_retries(&client, &request, join.servers).await?;
    let svid = parse_leaf(&enrolled.chain_pem, &key, &enrolled.host.node_id())?;
    store.put_enrolled(&enrolled)?;
    tracing::info!(node = %join.node, mesh = %enrolled.host.trust_domain, "joined the mesh");
    delete_token(join.token_file);
    Ok((enrolled, svid))
}

fn rejection_error(node: &NodeName, cause: ClientError) -> EnrolError {
    match &cause {
        ClientError::Api { error, .. } if error.code == "exists" => {
            EnrolError::Known { node: node.clone(), source: cause.into() }
        }
        _ => EnrolError::Refused(cause),
    }
}

async fn enrol_with_retries(
    client: &Client, request: &EnrolRequest, servers: &[String],
) -> Result<Enrolled, EnrolError> {
    let mut attempt = 0;
    let response = loop {
        match client.enrol(request).await {
            Ok(response) => break response,
            Err(error) => match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Unknown => {
                    attempt += 1;
                    let wait = backoff::wait_before(attempt, backoff::random_permille());
                    tracing::warn!("cannot join the mesh yet: {}", Chain(&error));
                    mesh_net::notify::status(&format!("joining the mesh: {}", Chain(&error)));
                    tokio::time::sleep(wait).await;
                }
                ErrorKind::Invalid
                | ErrorKind::Forbidden
                | ErrorKind::NotFound
                | ErrorKind::Conflict => return Err(rejection_error(&request.node, error)),
            },
        }
    };
    let host = HostIdentity {
        trust_domain: response.trust_domain,
        datacenter: response.datacenter,
        node: request.node.clone(),
    };
    let servers = if response.servers.is_empty() { servers.to_vec() } else { response.servers };
    let (chain_pem, roots_pem) = (response.chain_pem, response.roots_pem);
    Ok(Enrolled { host, chain_pem, roots_pem, servers })
}

fn read_token(path: &Path) -> Result<JoinToken, EnrolError> {
    let secret = Secret::from_file(path).map_err(|error| match error.is_not_found() {
        true => EnrolError::NoToken,
        false => EnrolError::TokenFile(error),
    })?;
    let invalid = |error| EnrolError::Token(path.to_owned(), error);
    let token = JoinToken::from_str(secret.reveal()).map_err(invalid)?;
    match token.kind {
        TokenKind::JoinNode => Ok(token),
        TokenKind::JoinServer | TokenKind::Api => Err(EnrolError::TokenKind(path.to_owned())),
    }
}

/// Returns the path of the systemd credential `join-token` in `directory`, the value of
/// `CREDENTIALS_DIRECTORY`. Returns `None` if it is missing or contains the unit's placeholder
/// `none`.
pub fn credential(directory: Option<OsString>) -> Option<PathBuf> {
    let path = PathBuf::from(directory.filter(|dir| !dir.is_empty())?).join("join-token");
    let text = files::read_bounded(&path, TOKEN_BYTES_MAX).ok()?;
    (text.trim_ascii() != b"none").then_some(path)
}

/// Returns the node's key, generating it on first use.
fn node_key(store: &IdentityStore) -> Result<Vec<u8>, EnrolError> {
    if let Some(key) = store.node_key()? {
        return Ok(key);
    }
    let (key, _) = csr::generate()?;
    store.put_node_key(&key)?;
    Ok(key.to_vec())
}

/// Deletes the used token. Failure is harmless, because the token cannot be used again.
fn delete_token(path: Option<&Path>) {
    let Some(path) = path else { return };
    if let Err(error) = std::fs::remove_file(path) {
        tracing::debug!(path = %path.display(), "cannot delete the used join token: {error}");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn systemd_credential_is_used_if_present() {
        let dir = tempfile::tempdir().unwrap();
        let given = || credential(Some(dir.path().as_os_str().to_owned()));
        assert_eq!(
            (credential(None), credential(Some(OsString::new())), given()),
            (None, None, None)
        );
        // The unit supplies this placeholder when there is no token.
        std::fs::write(dir.path().join("join-token"), "none").unwrap();
        assert_eq!(given(), None);
        std::fs::write(dir.path().join("join-token"), "no token").unwrap();
        let path = given().unwrap();
        let reason = read_token(&path).unwrap_err();
        assert!(reason.wants_token(), "{reason}");
        assert!(
            reason.to_string().ends_with("join-token does not contain a join token"),
            "{reason}"
        );
    }
}
