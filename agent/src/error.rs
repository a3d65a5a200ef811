//! Fatal errors of the agent.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use mesh_net::client::ClientError;
use mesh_net::tasks::TaskError;
use mesh_net::tls::TlsError;
use mesh_proxy::attest::CallersError;
use mesh_proxy::error::ProxyError;

use crate::admin::socket::SocketError;
use crate::hot_restart::HandoverError;
use crate::identity::{EnrolError, StoreError};

/// Why the agent failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The data directory cannot be used.
    #[error("cannot use the data directory {path}", path = path.display())]
    DataDir {
        /// The directory's path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Another agent holds the data directory.
    #[error("another agent uses the data directory {path}", path = path.display())]
    InUse {
        /// The directory's path.
        path: PathBuf,
    },
    /// During a hot restart, the running agent uses a different data directory.
    #[error(
        "the running agent does not use the data directory {path}: revert data_dir, or restart the agent", path = path.display()
    )]
    OtherDataDir {
        /// The directory in the settings.
        path: PathBuf,
    },
    /// During a hot restart, the new process is not ready although the old one is.
    #[error("the new process is not ready: {0}")]
    NotReady(String),
    /// The hot restart failed, and the old process keeps running.
    #[error(transparent)]
    Handover(#[from] HandoverError),
    /// No advertise address could be determined.
    #[error(
        "cannot determine this host's address towards the servers ({}): check their names, or set address in agent.toml",
        tried.join("; ")
    )]
    Address {
        /// Each server, with the reason why it yielded no address.
        tried: Vec<String>,
    },
    /// Enrollment failed.
    #[error(transparent)]
    Enrol(#[from] EnrolError),
    /// Keys and certificates cannot be stored.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The root CAs on disk cannot be used.
    #[error("cannot use the mesh's root CAs")]
    Trust(#[source] TlsError),
    /// The API client cannot be set up.
    #[error("cannot set up the client of the servers' API")]
    Client(#[source] ClientError),
    /// Workload attestation cannot be set up.
    #[error(transparent)]
    Callers(#[from] CallersError),
    /// The CLI socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// An open listener cannot be used.
    #[error("cannot accept connections")]
    Accept(#[source] io::Error),
    /// The admin listener cannot be bound.
    #[error(
        "cannot bind the admin listener to {address}: change admin in agent.toml or stop the process that uses the address"
    )]
    Admin {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// During a hot restart, the new process cannot learn which containers run.
    #[error("cannot list this host's containers")]
    Containers(#[source] io::Error),
    /// The certificate in `[consul_remote]` cannot be used.
    #[error("cannot load consul_remote.certificate and consul_remote.key: {0}")]
    RemoteCertificate(String),
    /// The proxy failed to start.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// One of the agent's tasks failed.
    #[error(transparent)]
    Task(#[from] TaskError<std::convert::Infallible>),
}
