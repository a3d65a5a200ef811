//! Runs a server together with its `[ui]` listener.

use std::sync::Arc;

use super::{Deps, start};
use crate::config::{Config, DashboardConfig};
use crate::dashboard::SharedDashboard;
use crate::error::RunError;

/// Like [`run`](super::run), and also serves the dashboard.
///
/// # Errors
/// `RunError`, also if the dashboard's certificate or port cannot be used.
pub async fn run_with_dashboard(
    config: Config, dashboard: DashboardConfig, deps: Deps,
) -> Result<(), RunError> {
    let dashboard = SharedDashboard::bind(dashboard).await.map_err(Box::new)?;
    let mut running = start(config, deps).await?;
    tracing::info!(address = %dashboard.address(), "serving the dashboard");
    let task = dashboard.serve(Arc::clone(&running.server), running.tasks.stop_signal());
    running.tasks.spawn("dashboard", task);
    running.wait().await
}
