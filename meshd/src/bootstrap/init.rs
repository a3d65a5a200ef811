//! `mesh server init`: creates a new mesh with this host as its first server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::catalog::KeyHash;
use mesh_core::command::{CommandKind, InitMesh1, ServerRecord};
use mesh_core::identity::{InvalidTrustDomain, SpiffeId, TrustDomain};
use mesh_core::name::Datacenter;
use mesh_core::policy::AccessMode;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, Principal, Role, TokenGrant};
use mesh_net::files::{self, FileError};
use mesh_net::{clock, csr, hash};
use mesh_raft::{Node, OpenError, ProposeError, ServerIdentity, Start};

use crate::auth::tokens::{self, NewToken, NoRandomness};
use crate::bind::{ListenError, bind};
use crate::ca::{self, CaError, CsrKey, Issuer, Kek, KekError, LEAF_LIFETIME, pem};
use crate::config::{Config, KekSource, load_kek, load_passphrase};
use crate::disk::{DataDir, DiskError};
use crate::raft_parts::parts;

/// A single-node cluster elects itself within one election timeout.
const COMMIT_MAX: Duration = Duration::from_secs(20);
/// The default lifetime of the first admin token: 90 days.
pub const TOKEN_LIFE: Duration = Duration::from_secs(90 * 86_400);

/// The options for a new mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitOptions {
    /// The settings of its first server.
    pub config: Config,
    /// The trust domain of all identities, which cannot be changed later. `None` generates `<12
    /// hex>.mesh.internal`.
    pub trust_domain: Option<TrustDomain>,
    /// The name of this datacenter, which cannot be changed later.
    pub datacenter: Datacenter,
    /// How traffic that no rule allows is handled.
    pub access: AccessMode,
    /// Where to write the first admin token (0600). `ca.pem` is written next to it.
    pub token_out: PathBuf,
    /// The lifetime of that token, at most a year.
    pub token_life: Duration,
    /// The highest feature level that this server supports, which is also the mesh's initial level.
    pub level: u32,
}

/// The result of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitAnswer {
    /// The trust domain of all identities.
    pub trust_domain: TrustDomain,
    /// The SHA-256 of the root certificate, as it appears in tokens.
    pub ca_sha256: KeyHash,
    /// The file with the first admin token.
    pub token_file: PathBuf,
    /// When that token expires.
    pub token_ends: UnixMillis,
    /// The file with the root certificate in PEM.
    pub ca_file: PathBuf,
}

/// The reason why `init` failed. Nothing that it wrote is usable. If it wrote to the data
/// directory, that must be emptied before another attempt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitError {
    /// The data directory is in use, or cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// An output file already exists.
    #[error(
        "{} exists already, so this host may have a mesh: check with `mesh status`; for a new one, \
         move the file away, or name another with --token-out",
        .0.display()
    )]
    Exists(PathBuf),
    /// The admin token could not be written. The data directory is still empty.
    #[error("cannot write the admin token: create its directory, or name another with --token-out")]
    TokenOut(#[source] FileError),
    /// The key-encryption key cannot be created or read.
    #[error("cannot make or read the key-encryption key")]
    Kek(#[from] Box<KekError>),
    /// The CA cannot be created.
    #[error("cannot make the CA")]
    Ca(#[from] Box<CaError>),
    /// This server's certificate cannot be issued.
    #[error("cannot make this server's certificate: {0}")]
    Leaf(String),
    /// The generated trust domain is invalid.
    #[error(transparent)]
    TrustDomain(#[from] InvalidTrustDomain),
    /// The system provides no randomness.
    #[error(transparent)]
    Random(#[from] NoRandomness),
    /// The Raft port is in use.
    #[error(transparent)]
    Listen(#[from] Box<ListenError>),
    /// Raft cannot start.
    #[error("cannot start the cluster")]
    Open(#[from] Box<OpenError>),
    /// The first command was not written.
    #[error("cannot write the first state")]
    Propose(#[from] Box<ProposeError>),
    /// The log was not closed cleanly.
    #[error("cannot close the log: {0}")]
    Close(String),
    /// The token or the CA certificate cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A thread for blocking work failed.
    #[error("a disk operation was aborted")]
    Thread(#[from] tokio::task::JoinError),
}

/// Creates a new mesh. Start the server afterwards with `run`.
///
/// # Errors
/// `InitError` if any step fails.
pub async fn init(options: InitOptions) -> Result<InitAnswer, InitError> {
    let prepared = {
        let options = options.clone();
        tokio::task::spawn_blocking(move || prepare_mesh(&options)).await??
    };
    let PreparedMesh { data_dir, identity, server_key, ca } = &prepared;
    let NewToken { record, bearer } = tokens::create(
        TokenGrant::Api { role: Role::Admin },
        (clock::now(), options.token_life),
        "the first admin token".to_owned(),
        &ca.root,
    )?;
    let (config, token_expires_at) = (&options.config, record.expires_at);
    let server = ServerRecord {
        name: identity.name.clone(),
        id: identity.id,
        api_address: config.api_address.clone(),
        raft_address: config.raft_address.clone(),
        key: *server_key,
        feature_level: options.level.min(config.feature_level),
    };
    let command = CommandKind::InitMesh1(Box::new(InitMesh1 {
        trust_domain: identity.trust_domain.clone(),
        datacenter: identity.datacenter.clone(),
        access: options.access,
        ca: ca.clone(),
        token: record,
        server,
    }));
    commit(&options, data_dir, identity, command).await?;
    let (ca_file, token_file) = (ca_file(&options.token_out), options.token_out.clone());
    let result = InitAnswer {
        trust_domain: identity.trust_domain.clone(),
        ca_sha256: hash::key_hash(&ca.root.0),
        token_file: token_file.clone(),
        token_ends: token_expires_at,
        ca_file: ca_file.clone(),
    };
    let (text, root) = (bearer.to_text(), pem::certificates([&ca.root]));
    let write = move || {
        files::write_atomic(&ca_file, root.as_bytes())?;
        // The file is public, because operators and tools use it to verify servers.
        DataDir::world_readable(&ca_file)?;
        files::write_atomic(&token_file, format!("{}\n", text.as_str()).as_bytes())?;
        // Write this last, because it allows the server to start.
        prepared.data_dir.write_membership(&prepared.identity)?;
        Ok::<_, InitError>(())
    };
    tokio::task::spawn_blocking(write).await??;
    Ok(result)
}

/// Everything that is prepared before the first command is proposed.
struct PreparedMesh {
    data_dir: DataDir,
    identity: ServerIdentity,
    server_key: KeyHash,
    ca: CertAuthority,
}

fn prepare_mesh(options: &InitOptions) -> Result<PreparedMesh, InitError> {
    let config = &options.config;
    for path in [&options.token_out, &ca_file(&options.token_out)] {
        if path.exists() {
            return Err(InitError::Exists(path.clone()));
        }
    }
    let data_dir = DataDir::new(&config.data_dir);
    data_dir.create()?;
    // The usual mistakes leave the directory empty, so that the corrected command works.
    drop(bind("raft", config.raft).map_err(Box::new)?);
    check_writable(&options.token_out).map_err(InitError::TokenOut)?;
    let kek = make_kek(config).map_err(Box::new)?;
    let trust_domain = match &options.trust_domain {
        Some(given) => given.clone(),
        None => random_trust_domain()?,
    };
    let now = clock::now();
    let ca = ca::create(&trust_domain, &options.datacenter, &kek, now).map_err(Box::new)?;
    let (datacenter, name) = (options.datacenter.clone(), config.name.clone());
    let identity = ServerIdentity { id: 1, name, trust_domain, datacenter };
    let (key, request) = csr::generate().map_err(|e| InitError::Leaf(e.to_string()))?;
    let request = CsrKey::from_pem(&request).map_err(|e| InitError::Leaf(e.to_string()))?;
    let ServerIdentity { trust_domain, datacenter, name, .. } = &identity;
    let id = SpiffeId::server(trust_domain, datacenter, name);
    let issuer = Issuer::open(trust_domain, &ca, &kek).map_err(Box::new)?;
    let leaf = issuer.issue(&id, &request, LEAF_LIFETIME, now);
    let leaf = leaf.map_err(|e| InitError::Leaf(mesh_net::tls::describe(&e)))?;
    let roots = pem::certificates([&ca.root]);
    data_dir.write_identity(&key, &issuer.pem_with_root(&leaf), &roots)?;
    Ok(PreparedMesh { data_dir, identity, server_key: request.hash(), ca })
}

/// Creates and removes the file `path`, which does not exist.
fn check_writable(path: &Path) -> Result<(), FileError> {
    let made = std::fs::File::create_new(path).and_then(|_| std::fs::remove_file(path));
    made.map_err(|source| FileError::Io { action: "create", path: path.to_owned(), source })
}

/// Loads the key-encryption key, or creates it if there is none.
fn make_kek(config: &Config) -> Result<Kek, KekError> {
    match &config.kek {
        KekSource::File(path) if !path.exists() => {
            let kek = Kek::generate()?;
            kek.store(path, &config.data_dir, load_passphrase(config)?.as_ref())?;
            Ok(kek)
        }
        KekSource::File(_) | KekSource::Credential => load_kek(config),
    }
}

fn random_trust_domain() -> Result<TrustDomain, InitError> {
    let mut bytes = [0; 6];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| NoRandomness)?;
    Ok(format!("{}.mesh.internal", hex::encode(bytes)).parse()?)
}

/// Runs a single-node cluster just long enough to commit the first command.
async fn commit(
    options: &InitOptions, data_dir: &DataDir, identity: &ServerIdentity, command: CommandKind,
) -> Result<(), InitError> {
    let config = &options.config;
    let (svid, trust) = {
        let (data_dir, identity) = (data_dir.clone(), identity.clone());
        let read = move || {
            Ok::<_, DiskError>((data_dir.svid(&data_dir.key()?)?, data_dir.trust(&identity)?))
        };
        tokio::task::spawn_blocking(read).await??
    };
    let listener = bind("raft", config.raft).map_err(Box::new)?;
    let mut parts = parts(config, data_dir, identity.clone(), listener, &svid, &trust);
    parts.options.level = options.level;
    let node = Node::open(Start::Init, parts).await.map_err(Box::new)?;
    let by = Principal::Server(identity.name.clone());
    let written = node.propose_within(by, command, COMMIT_MAX).await;
    let closed = node.shutdown().await;
    written.map_err(Box::new)?;
    closed.map_err(|error| InitError::Close(mesh_net::tls::describe(&error)))
}

fn ca_file(token_out: &Path) -> PathBuf {
    token_out.with_file_name("ca.pem")
}
