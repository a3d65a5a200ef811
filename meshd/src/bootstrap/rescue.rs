//! `mesh token rescue`: lets root create an admin token with the local server's key when no admin
//! token is left.
//!
//! Anyone who can read that key can also read the key-encryption key, so this grants no new
//! privilege. The operation is recorded in the audit log.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use mesh_core::api::{CreateTokenRequest, CreateTokenResponse, TokenPurpose};
use mesh_core::trust::Role;
use mesh_net::client::{ClientBuilder, ClientError, ErrorKind, Trust};

use crate::config::Config;
use crate::disk::{DataDir, DiskError};

/// A cluster that has just started elects a leader within this time, even with the `wan` profile.
const LEADER_WITHIN: Duration = Duration::from_secs(20);
const LEADER_RETRY_AFTER: Duration = Duration::from_millis(300);

/// An error creating a rescue token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RescueError {
    /// The data directory is unusable, or this user cannot read it.
    #[error("cannot read the local server's key; only root and the meshd user can")]
    Disk(#[from] DiskError),
    /// The server did not create a token.
    #[error(
        "the local server did not create a token: is meshd running, and does it have a leader?"
    )]
    Call(#[from] Box<ClientError>),
    /// A blocking task failed.
    #[error("a blocking disk task failed")]
    Thread(#[from] tokio::task::JoinError),
}

/// Asks the local server described by `config` for an admin token with lifetime `ttl`.
///
/// # Errors
/// `RescueError`.
pub async fn admin_token(
    config: &Config, ttl: Duration,
) -> Result<CreateTokenResponse, RescueError> {
    let data_dir = DataDir::new(&config.data_dir);
    let read = move || {
        let identity = data_dir.membership()?;
        Ok::<_, DiskError>((data_dir.svid(&data_dir.key()?)?, data_dir.trust(&identity)?))
    };
    let (svid, trust) = tokio::task::spawn_blocking(read).await??;
    let client = ClientBuilder::new([connect_address(config.api).to_string()]);
    let client = client.trust(Trust::Store(trust)).identity(svid).build().map_err(Box::new)?;
    let request = CreateTokenRequest {
        purpose: TokenPurpose::Api { role: Role::Admin },
        ttl_seconds: ttl.as_secs(),
        note: format!("by root on {}", config.name),
    };
    // Right after the server has started, there may be no leader yet.
    let deadline = Instant::now() + LEADER_WITHIN;
    loop {
        match client.create_token(&request).await {
            // Retry only if the server responded. Otherwise it is not running.
            Err(reason @ ClientError::Api { .. })
                if reason.kind() == ErrorKind::Unavailable && Instant::now() < deadline =>
            {
                tokio::time::sleep(LEADER_RETRY_AFTER).await;
            }
            result => return Ok(result.map_err(Box::new)?),
        }
    }
}

/// Returns the address at which this host can connect to `listener`. A wildcard listener always
/// accepts IPv4, whereas `::1` does not exist on a host with IPv6 disabled.
fn connect_address(listener: SocketAddr) -> SocketAddr {
    match listener.ip().is_unspecified() {
        true => (Ipv4Addr::LOCALHOST, listener.port()).into(),
        false => listener,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn wildcard_listener_is_reached_over_loopback() {
        let cases = [
            ("0.0.0.0:7300", "127.0.0.1:7300"),
            ("[::]:7300", "127.0.0.1:7300"),
            ("10.0.0.1:7300", "10.0.0.1:7300"),
        ];
        for (listener, want) in cases {
            assert_eq!(connect_address(listener.parse().unwrap()).to_string(), want);
        }
    }
}
