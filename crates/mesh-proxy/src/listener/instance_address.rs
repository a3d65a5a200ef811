//! The listener behind the loopback address of each instance. The dialed address alone selects the
//! destination.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use socket2::SockRef;
use tokio::net::TcpStream;

use super::accept::accept_callers;
use crate::attest::release_fin;
pub use crate::outbound::instance::InstanceTarget;
use crate::outbound::{instance, set_up_and_serve};
use crate::worker::Worker;

/// Restricts the wildcard `listener` to the loopback interface, and serves it until the proxy shuts
/// down. `lookup` returns the instance that has an address.
///
/// # Errors
/// Fails if the listener cannot be restricted, or shared between the workers.
pub fn serve(
    workers: &[Arc<Worker>], listener: &TcpListener,
    lookup: impl Fn(Ipv4Addr) -> Option<Arc<InstanceTarget>> + Clone + Send + Sync + 'static,
) -> io::Result<()> {
    let socket = SockRef::from(listener);
    // A socket from the previous process is already bound, and binding again needs CAP_NET_RAW.
    if socket.device()?.is_none() {
        socket.bind_device(Some(b"lo"))?;
    }
    let serve = move |worker: Arc<Worker>, stream: TcpStream, caller| {
        let target = match (stream.local_addr(), stream.peer_addr()) {
            (Ok(SocketAddr::V4(dialed)), Ok(peer)) if peer.ip().is_loopback() => {
                lookup(*dialed.ip())
            }
            _ => None,
        };
        async move {
            let Some(target) = target else {
                release_fin(&stream);
                return tracing::debug!("closing a connection to an address of no instance");
            };
            set_up_and_serve(Box::pin(instance::serve(worker, stream, target, caller))).await;
        }
    };
    accept_callers(workers, 0..workers.len(), (listener, true), &workers[0].shared.closing, serve)
}
