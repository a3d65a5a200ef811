//! Opening the API and Raft ports.

use std::io;
use std::net::SocketAddr;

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
        /// Which port: `api` or `raft`.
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
}

/// Binds a port; `what` names it in the error.
///
/// # Errors
/// [`ListenError::Bind`].
pub(crate) async fn bind(
    port_name: &'static str, address: SocketAddr,
) -> Result<TcpListener, ListenError> {
    let failed = |source| ListenError::Bind { what: port_name, address, source };
    TcpListener::bind(address).await.map_err(failed)
}
