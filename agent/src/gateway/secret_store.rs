//! Compare-and-set writes of a gateway's secrets.

use std::time::Duration;

use mesh_core::api::{ManagedSecretRequest, ManagedSecretResponse};
use mesh_net::client::ClientError;
use mesh_net::telemetry::Chain;

use crate::api_clients::ApiClients;
use crate::backoff;

/// Failed writes are expected until the servers have registered a new gateway, so only the failure
/// with this number, and its multiples, are logged.
const LOG_EVERY: u32 = 5;

/// The servers' store of secrets.
pub(super) trait SecretStore: Sync {
    fn put(
        &self, request: &ManagedSecretRequest,
    ) -> impl Future<Output = Result<ManagedSecretResponse, ClientError>> + Send;
}

impl SecretStore for ApiClients {
    async fn put(
        &self, request: &ManagedSecretRequest,
    ) -> Result<ManagedSecretResponse, ClientError> {
        self.current().put_managed_secret(request).await
    }
}

/// Counts consecutive failed writes.
#[derive(Default)]
pub(super) struct WriteBackoff(u32);

impl WriteBackoff {
    /// Records a failure to `action`, and returns the delay before the next try.
    pub(super) fn fail(
        &mut self, action: &str, error: &(dyn std::error::Error + 'static),
    ) -> Duration {
        self.0 = self.0.saturating_add(1);
        if self.0.is_multiple_of(LOG_EVERY) {
            tracing::warn!("cannot {action}, retrying: {}", Chain(error));
        }
        backoff::wait_before(self.0, backoff::random_permille())
    }
}
