//! Halts a server that is the clone of another. Two processes with one Raft ID could each vote in
//! the same election.
//!
//! The other members reach only the process at the recorded address. Each server therefore asks
//! that address whether it leads to itself. A fresh number does that for a clone of memory too.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;

pub(crate) const ROUTE: &str = "/identify";
const CHECK_EVERY: Duration = Duration::from_secs(10);
const CALL_MAX: Duration = Duration::from_secs(10);
const SAME: &[u8] = b"same";
const OTHER: &[u8] = b"other";

#[derive(Debug, thiserror::Error)]
#[error(
    "another meshd with this server's identity runs at {0}, so this one is a clone: empty its \
     data directory, and join it under a new name with `mesh server add`"
)]
struct Cloned(String);

/// Responds to the question of a process with this server's identity.
pub(crate) fn respond(cluster: &Cluster, number: &[u8]) -> Bytes {
    let is_own = number == cluster.own_probe.load(Ordering::Relaxed).to_be_bytes();
    Bytes::from_static(if is_own { SAME } else { OTHER })
}

/// Runs until `stop`. An address that does not respond proves nothing, as behind some NATs.
pub(crate) async fn watch(cluster: Arc<Cluster>, stop: CancellationToken) {
    let check = async {
        let mut pause = CHECK_EVERY / 16;
        loop {
            let own = cluster.nodes().into_iter().find(|(id, _)| *id == cluster.peers.me().id);
            if let Some((id, node)) = own {
                let number = mesh_net::clock::now_ns();
                cluster.own_probe.store(number, Ordering::Relaxed);
                let (peer, body) = (cluster.peers.dedicated(id, &node), number.to_be_bytes());
                let response = peer.call(ROUTE, body.to_vec().into(), OTHER.len(), CALL_MAX).await;
                if response.is_ok_and(|response| response == OTHER) {
                    cluster.is_clone.store(true, Ordering::Relaxed);
                    return cluster.published.halt(&Cloned(node.raft_address));
                }
            }
            // A machine that has just booted may have no network yet.
            tokio::time::sleep(pause).await;
            pause = CHECK_EVERY.min(2 * pause);
        }
    };
    stop.run_until_cancelled(check).await;
}
