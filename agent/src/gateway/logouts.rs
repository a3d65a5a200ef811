//! Reports the logouts that the identity provider has not confirmed, so that no host of the gateway
//! renews a copy of the session.

use std::time::Duration;

use mesh_auth::AuthRuntime;
use mesh_core::api_routes::route;
use mesh_net::client::ErrorKind;
use mesh_net::telemetry::Chain;
use tokio::time::sleep;

use super::secret_store::WriteBackoff;
use crate::api_clients::ApiClients;

/// The pause between two reports. Any user can cause one, and each is sent to all gateway hosts.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(auth: &AuthRuntime, clients: &ApiClients) {
    let mut last = None;
    while let Some(logout) = auth.next_logout().await {
        if last.as_ref() == Some(&logout) {
            continue;
        }
        let mut backoff = WriteBackoff::default();
        loop {
            let client = clients.current();
            match client.route::<route::ReportLogout>().idempotent().send(&logout).await {
                Ok(_) => break,
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    sleep(backoff.fail("report a logout", &error)).await;
                }
                Err(error) => {
                    tracing::error!(
                        site = %logout.site,
                        "a copy of a session can be renewed after its logout; set the issuer's revocation_url: {}",
                        Chain(&error)
                    );
                    break;
                }
            }
        }
        last = Some(logout);
        sleep(PAUSE).await;
    }
}
