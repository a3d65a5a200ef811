//! Reports the agent's readiness and status to systemd.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::status::{NODE_REMOVED, StatusRegistry};

const READY_WITHIN: Duration = Duration::from_secs(60);
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// How long the new process waits for certificates and ports that it may never get.
pub(crate) const SETTLED_WITHIN: Duration = Duration::from_secs(5);

/// Notifies systemd once the agent is ready, and then keeps its status line up to date. It also
/// reports readiness after a timeout, because the agent is then running without servers, which a
/// restart would not fix.
pub(super) async fn notify_systemd(status_registry: Arc<StatusRegistry>, stop: CancellationToken) {
    let deadline = Instant::now() + READY_WITHIN;
    let mut changed = status_registry.changed();
    let ready = changed.wait_for(|status| status.ready().is_ok());
    match stop.run_until_cancelled(timeout_at(deadline, ready)).await {
        None => return,
        Some(Ok(_)) => {}
        Some(Err(_)) => {
            tracing::warn!("{}", status_registry.status().ready().err().unwrap_or_default())
        }
    }
    // Services that start after the agent must be able to send and receive requests.
    if stop.run_until_cancelled(wait_for_certificates(&status_registry, deadline)).await.is_none() {
        return;
    }
    mesh_net::notify::ready();
    loop {
        let status = changed.borrow_and_update().clone();
        let line = match (&status.server, status.ready()) {
            (_, Err(reason)) => reason,
            (Some(server), Ok(())) => format!("revision {} from {server}", status.revision),
            (None, Ok(())) if status.is_removed() => NODE_REMOVED.to_owned(),
            (None, Ok(())) => format!("revision {}, stale: no server responds", status.revision),
        };
        let uncertified = status.uncertified().join(", ");
        let uncertified = if uncertified.is_empty() {
            uncertified
        } else {
            format!("; no certificate for {uncertified}")
        };
        mesh_net::notify::status(&(line + &uncertified));
        // Update no more often than an operator could read it.
        let next = async {
            tokio::time::sleep(ANNOUNCE_EVERY).await;
            changed.changed().await.is_ok()
        };
        if stop.run_until_cancelled(next).await != Some(true) {
            return;
        }
    }
}

/// Waits for the certificates of this host's services. If a server is connected to issue them,
/// waits up to `deadline`, and otherwise only briefly.
async fn wait_for_certificates(status_registry: &StatusRegistry, deadline: Instant) {
    status_registry.wait_until_settled(SETTLED_WITHIN).await;
    if status_registry.status().server.is_some() {
        status_registry
            .wait_until_settled(deadline.saturating_duration_since(Instant::now()))
            .await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use mesh_core::revision::Revision;
    use mesh_core::time::UnixMillis;
    use mesh_proxy::state::identities::Validity;

    use super::*;
    use crate::status::InstanceLine;

    /// Simulates a host that boots after its certificates have expired and gets no new ones for a
    /// while.
    #[tokio::test(start_paused = true)]
    async fn readiness_waits_for_certificates_if_a_server_is_connected() {
        let web = InstanceLine {
            service: "web".parse().unwrap(),
            address: ([127, 0, 0, 1], 80).into(),
            health: mesh_core::catalog::Health::Passing,
            failing: Default::default(),
            out: None,
        };
        for (server, comes_after, waits) in [(true, 20, 20), (true, 300, 60), (false, 300, 5)] {
            let status_registry = StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(5));
            status_registry.update(|status| {
                (status.revision, status.listening) = (Revision::new(1, 1), true);
                status.server = server.then(|| "ctl-1:7300".to_owned());
                status.instances.insert("web-1".parse().unwrap(), web.clone());
            });
            assert_eq!(status_registry.status().uncertified(), ["web"]);
            let issued = async {
                tokio::time::sleep(Duration::from_secs(comes_after)).await;
                let id = "spiffe://a.mesh/ns/default/dc/dc1/svc/web".to_owned();
                let life = Validity { begins: UnixMillis(1), ends: UnixMillis(9) };
                status_registry.update(|status| {
                    status.leaves.insert(id, life);
                });
            };
            let began = Instant::now();
            let ready = async {
                wait_for_certificates(&status_registry, began + READY_WITHIN).await;
                began.elapsed().as_secs()
            };
            assert_eq!(tokio::join!(ready, issued).0, waits, "server there: {server}");
            assert!(status_registry.status().uncertified().is_empty());
        }
    }
}
