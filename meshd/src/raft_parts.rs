//! Translates the server's configuration into the inputs of a Raft node.

use std::sync::Arc;

use mesh_net::clock;
use mesh_net::tls::{SvidSource, TrustStore};
use mesh_raft::wal::RealVfs;
use mesh_raft::{Options, Parts, ServerIdentity};
use tokio::net::TcpListener;

use crate::config::Config;
use crate::disk::DataDir;

/// Builds the inputs of the Raft node.
pub(crate) fn parts(
    config: &Config, data_dir: &DataDir, identity: ServerIdentity, listener: TcpListener,
    svid: &Arc<SvidSource>, trust: &Arc<TrustStore>,
) -> Parts {
    let options = Options {
        timing: config.profile,
        checkpoint_every: config.checkpoint_every,
        checkpoint_bytes: config.checkpoint_bytes,
        ..Options::default()
    };
    Parts {
        dir: data_dir.raft(),
        identity,
        raft_address: config.raft_address.clone(),
        api_address: config.api_address.clone(),
        listener,
        svid: Arc::clone(svid),
        trust: Arc::clone(trust),
        clock: Arc::new(clock::now),
        options,
        disk: Arc::new(RealVfs),
    }
}
