//! `meshd join`: makes this host a further server of a mesh.

use std::path::PathBuf;

use mesh_core::api::{JoinServerAnswer, JoinServerRequest};
use mesh_core::identity::TrustDomain;
use mesh_net::client::{ClientBuilder, ClientError, Trust};
use mesh_net::csr::{self, CsrError};
use mesh_net::files::FileError;
use mesh_net::hash;
use mesh_net::tls::{TlsError, roots_from_pem};
use mesh_net::token::{InvalidToken, JoinToken, Secret, TokenKind};
use mesh_raft::ServerIdentity;

use crate::ca::kek::WrapError;
use crate::ca::{Kek, KekError, WrapKey};
use crate::config::{Config, KekSource, load_kek, load_passphrase};
use crate::disk::{Disk, DiskError};

/// Which mesh to join, and as what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinOptions {
    /// The settings of this server.
    pub config: Config,
    /// The file with the join token.
    pub token_file: PathBuf,
    /// The API of any server of the mesh, as `host:port`.
    pub server: String,
    /// The highest feature level that this server will speak.
    pub level: u32,
}

/// What this server is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAnswer {
    /// The mesh.
    pub trust_domain: TrustDomain,
    /// This server's Raft id.
    pub id: u64,
    /// The other servers, by name.
    pub servers: Vec<String>,
}

/// Why this server did not join.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The data directory is in use, or cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The token cannot be read.
    #[error("cannot read the join token")]
    TokenFile(#[from] FileError),
    /// It is no token.
    #[error("{} holds no join token", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: InvalidToken,
    },
    /// It is a token for something else.
    #[error("the token is for {found}, expected one of `mesh token create --server {expected}`")]
    TokenKind {
        /// What it is for.
        found: &'static str,
        /// This server.
        expected: String,
    },
    /// No key.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The server did not take this one in.
    #[error("the mesh did not take this server in")]
    Call(#[from] Box<ClientError>),
    /// The answer's certificates are not those the token names.
    #[error("the roots of the answer are not the CA that the token names")]
    OtherCa,
    /// The answer's certificates do not parse.
    #[error("the answer's certificates are not usable")]
    Tls(#[from] Box<TlsError>),
    /// The key-encryption key was not wrapped to this server.
    #[error("cannot unwrap the key-encryption key")]
    Wrap(#[from] WrapError),
    /// The key-encryption key cannot be kept.
    #[error("cannot keep the key-encryption key")]
    Kek(#[from] Box<KekError>),
    /// A thread for blocking work failed.
    #[error("cannot work on the disk")]
    Thread(#[from] tokio::task::JoinError),
}

/// Joins. Afterwards the server is started by [`crate::run()`], and the leader takes it into the
/// cluster as soon as its Raft port answers.
///
/// # Errors
/// [`JoinError`]. A token that was sent is used up, but for this same request.
pub async fn join(options: JoinOptions) -> Result<JoinAnswer, JoinError> {
    let JoinOptions { config, token_file, server, level } = options;
    let disk = Disk::new(&config.data_dir);
    let token = {
        let (disk, config) = (disk.clone(), config.clone());
        tokio::task::spawn_blocking(move || prepare(&disk, &config, token_file)).await??
    };
    let wrap_key = WrapKey::generate()?;
    let (key, csr_pem) = csr::generate()?;
    let request = JoinServerRequest {
        token: token.id.clone(),
        secret: token.secret_hex().to_string(),
        name: config.name.clone(),
        api_address: config.api_address.clone(),
        raft_address: config.raft_address.clone(),
        csr_pem,
        wrap_key: wrap_key.public_hex(),
        feature_level: level.min(config.feature_level),
    };
    let client = ClientBuilder::new([server]).trust(Trust::Pin(token.ca)).build();
    let client = client.map_err(Box::new)?;
    let answer = client.join_server(&request).await.map_err(Box::new)?;
    check_roots(&answer, &token)?;
    let kek = wrap_key.unwrap(&answer.wrapped_kek)?;
    tokio::task::spawn_blocking(move || keep(&disk, &config, &key, &kek, answer)).await?
}

/// Makes the data directory and reads the token.
fn prepare(disk: &Disk, config: &Config, path: PathBuf) -> Result<JoinToken, JoinError> {
    let text = Secret::from_file(&path)?;
    let token: JoinToken =
        text.reveal().parse().map_err(|source| JoinError::Token { path, source })?;
    let found = match token.kind {
        TokenKind::JoinServer => {
            disk.create()?;
            return Ok(token);
        }
        TokenKind::JoinNode => "enrolling a node",
        TokenKind::Api => "the API",
    };
    Err(JoinError::TokenKind { found, expected: config.name.to_string() })
}

/// The chain was verified against the pin; the roots to trust from now on must hold it too, or the
/// chain show it as a former root: the token may be older than the last rotation.
fn check_roots(answer: &JoinServerAnswer, token: &JoinToken) -> Result<(), JoinError> {
    let roots = roots_from_pem(&answer.roots_pem).map_err(Box::new)?;
    let shown = roots_from_pem(&answer.chain_pem).map_err(Box::new)?;
    let mut known = roots.iter().chain(&shown);
    let pinned = known.any(|cert| hash::equal(&hash::sha256(&cert.0), &token.ca));
    if pinned { Ok(()) } else { Err(JoinError::OtherCa) }
}

fn keep(
    disk: &Disk, config: &Config, key: &[u8], kek: &Kek, answer: JoinServerAnswer,
) -> Result<JoinAnswer, JoinError> {
    keep_kek(config, kek).map_err(Box::new)?;
    disk.write_identity(key, &answer.chain_pem, &answer.roots_pem)?;
    let JoinServerAnswer { id, trust_domain, datacenter, servers, .. } = answer;
    let name = config.name.clone();
    let identity = ServerIdentity { id, name, trust_domain: trust_domain.clone(), datacenter };
    disk.write_membership(&identity)?;
    let servers = servers.into_iter().map(|server| server.name.to_string()).collect();
    Ok(JoinAnswer { trust_domain, id, servers })
}

/// Keeps the mesh's key where the settings want it. Another one that lies there is set aside: the
/// token is used up, so that to refuse would cost a new one each time.
fn keep_kek(config: &Config, kek: &Kek) -> Result<(), KekError> {
    match &config.kek {
        // A server that joins again has it already.
        KekSource::File(_) if has_same(config, kek) => Ok(()),
        KekSource::File(path) => {
            let passphrase = load_passphrase(config)?;
            if let Some(aside) = Kek::set_aside(path)? {
                // no log is kept while a server joins, and somebody has to know
                eprintln!(
                    "the former key-encryption key {} is {} now: keep it as long as backups of \
                     another mesh may need it",
                    path.display(),
                    aside.display()
                );
            }
            kek.store(path, &config.data_dir, passphrase.as_ref())
        }
        // Whoever uses a credential brings the mesh's key there; it must be readable.
        KekSource::Credential => load_kek(config).map(drop),
    }
}

fn has_same(config: &Config, kek: &Kek) -> bool {
    load_kek(config).is_ok_and(|found| hash::equal(found.bytes(), kek.bytes()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    /// As after a `mesh init` on a host that was to join.
    #[test]
    fn the_key_of_another_mesh_is_not_in_the_way() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("kek");
        let data = home.path().join("data");
        let mut config = Config::new("ctl-2".parse().unwrap(), data.clone(), "127.0.0.1");
        config.kek = KekSource::File(path.clone());
        let (former, kek) = (Kek::generate().unwrap(), Kek::generate().unwrap());
        former.store(&path, &data, None).unwrap();
        // the second time it is there already
        for _ in 0..2 {
            keep_kek(&config, &kek).unwrap();
            assert!(has_same(&config, &kek));
            let aside = Kek::load(&home.path().join("kek.old"), &data).unwrap();
            assert_eq!(aside.bytes(), former.bytes());
            assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 2);
        }
    }
}
