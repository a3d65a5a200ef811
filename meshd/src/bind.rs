//! Opening the server's ports.

use std::io;
use std::net::SocketAddr;

use mesh_net::listeners::Listeners;
use mesh_net::tls::TlsError;
use tokio::net::TcpListener;

/// The reason why a listener cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// The operating system refused to bind the address.
    #[error(
        "cannot listen on {address} ({what}): is another program using the port? `ss -ltnp` names it"
    )]
    Bind {
        /// Which port: `api`, `raft` or `ui`.
        what: &'static str,
        /// The address to bind.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// TLS cannot be set up.
    #[error("cannot set up TLS on the API")]
    Tls(#[from] TlsError),
    /// The dashboard's certificate or key cannot be used.
    #[error("cannot load the dashboard's certificate (ui.certificate and ui.key): {0}")]
    DashboardCertificate(String),
}

/// Binds a port that closes with this process. `port_name` names it in the error.
///
/// # Errors
/// [`ListenError::Bind`].
pub(crate) fn bind(
    port_name: &'static str, address: SocketAddr,
) -> Result<TcpListener, ListenError> {
    let failed = |source| ListenError::Bind { what: port_name, address, source };
    let listening = Listeners::default().tcp(address).map_err(failed)?;
    listening.try_clone().and_then(TcpListener::from_std).map_err(failed)
}
