//! Why an agent does not run.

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

/// Why an agent did not start, or stopped by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The data directory cannot be used.
    #[error("cannot use the data directory {path}", path = path.display())]
    DataDir {
        /// Which.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// Another agent uses it.
    #[error("another agent uses the data directory {path}", path = path.display())]
    InUse {
        /// Which.
        path: PathBuf,
    },
    /// The process to take over from uses another one.
    #[error(
        "the agent that runs does not use the data directory {path}: set data_dir back, or restart the agent", path = path.display()
    )]
    OtherDataDir {
        /// The one in the settings.
        path: PathBuf,
    },
    /// It does not serve, as the process to take over from does.
    #[error("the new process would not serve: {0}")]
    NotReady(String),
    /// The process to take over from stays.
    #[error(transparent)]
    Handover(#[from] HandoverError),
    /// No address under which others could dial this host.
    #[error(
        "cannot tell this host's address towards the servers ({}): check their names, or set address in agent.toml",
        tried.join("; ")
    )]
    Address {
        /// Each server, and why not by it.
        tried: Vec<String>,
    },
    /// No identity.
    #[error(transparent)]
    Enrol(#[from] EnrolError),
    /// Identities cannot be kept.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The roots on disk cannot be used.
    #[error("cannot use the mesh's roots")]
    Trust(#[source] TlsError),
    /// The client cannot be set up.
    #[error("cannot set up the client of the servers' API")]
    Client(#[source] ClientError),
    /// Callers cannot be told apart.
    #[error(transparent)]
    Callers(#[from] CallersError),
    /// The command line's socket.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// A listener that is there cannot be used.
    #[error("cannot accept connections")]
    Accept(#[source] io::Error),
    /// The admin listener.
    #[error(
        "cannot listen on {address} for the admin pages: change admin in agent.toml or stop the process that does"
    )]
    Admin {
        /// The address.
        address: SocketAddr,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The proxy.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// A part of the agent stopped working.
    #[error(transparent)]
    Task(#[from] TaskError<std::convert::Infallible>),
}
