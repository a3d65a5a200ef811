//! Reports what this host's callers observe of whole exchanges, and the readings of the host.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api_routes::route;
use mesh_core::evidence::ExchangeReport;
use mesh_net::telemetry::Chain;
use mesh_proxy::Viewer;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::ApiClients;
use crate::readings::HostReader;

const REPORT_INTERVAL: Duration = Duration::from_millis(ExchangeReport::EVERY_MS);
/// The pause after a server of an earlier release has responded.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);
/// The longest pause after a server has shed a report.
const OVERLOADED_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Takes the counts regularly, which also feeds the metrics. A report is sent once, and never late,
/// because the servers take it to describe the present.
pub(crate) async fn report(clients: Arc<ApiClients>, viewer: Viewer, reader: Arc<HostReader>) {
    let mut ticks = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut paused_until = Instant::now();
    loop {
        let now = ticks.tick().await;
        let mut reports = viewer.take_exchanges();
        if let Some(mut readings) = reader.take().await {
            readings.links = viewer.take_link_readings();
            reader.metrics.add_links(&readings.links);
            reports.resize_with(reports.len().max(1), ExchangeReport::default);
            reports[0].readings = Some(readings);
        }
        let sending = async {
            for report in &reports {
                clients.current().route::<route::ReportExchanges>().send(report).await?;
            }
            Ok::<_, mesh_net::client::ClientError>(())
        };
        if now >= paused_until
            && let Ok(Err(error)) = timeout(REPORT_INTERVAL, sending).await
        {
            tracing::debug!("cannot report exchanges: {}", Chain(&error));
            if error.has_code("no_route") {
                paused_until = now + UNSUPPORTED_PAUSE;
            } else if error.has_code("overloaded") {
                paused_until =
                    now + OVERLOADED_PAUSE_MAX * crate::backoff::random_permille() / 1000;
            }
        }
    }
}
