//! Reports how this host's requests to stable and canary subsets have ended.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api_routes::route;
use mesh_net::telemetry::Chain;
use mesh_proxy::Viewer;
use tokio::time::sleep;

use super::ApiClients;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a server of an earlier release has responded.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);

/// Sends the outcomes every second, if there are any. A lost report is not repeated.
pub(crate) async fn report(clients: Arc<ApiClients>, viewer: Viewer) {
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some(report) = viewer.take_outcomes() else { continue };
        if let Err(error) = clients.current().route::<route::ReportOutcomes>().send(&report).await {
            tracing::debug!("cannot report the outcomes of rollouts: {}", Chain(&error));
            if error.has_code("no_route") {
                sleep(UNSUPPORTED_PAUSE).await;
            }
        }
    }
}
