//! Passes an authorized request through the gate of its pool.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use mesh_core::snapshot::HostedInstance;

use super::while_allowed;
use crate::connection::tracker::Registration;
use crate::error::RequestError;
use crate::state::pools::PoolGate;

/// Returns the address for a request to `instance`, and counts it until `registration` ends.
pub(super) async fn pass(
    gate: Arc<PoolGate>, instance: &HostedInstance, registration: &Registration,
) -> Result<SocketAddr, RequestError> {
    let service = &instance.service;
    let refused = |cause| RequestError::NoEndpoint(format!("{service} on this host: {cause}"));
    let admission = pin!(async { gate.admit(instance.address).await.map_err(refused) });
    let (address, permit) = while_allowed(registration, service, admission).await?;
    registration.close.keep_pool_permit(permit);
    Ok(address)
}
