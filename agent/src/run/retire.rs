//! Decides how long a process that has been replaced keeps its connections.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_proxy::{CutCount, Viewer};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Limits;
use crate::hot_restart::{DrainCutoff, Draining, Retired};
use crate::status::StatusRegistry;

/// How long idle HTTP connections may wait for the response that tells their clients to reconnect.
const IDLE_KEPT: Duration = Duration::from_secs(600);

/// This process, as the main one sees it.
pub(super) struct ThisProcess {
    pub(super) viewer: Viewer,
    pub(super) status_registry: Arc<StatusRegistry>,
}

impl Draining for ThisProcess {
    fn is_connected(&self) -> bool {
        self.status_registry.changed().borrow().server.is_some()
    }

    fn open_connections(&self) -> u64 {
        self.viewer.open_connections()
    }

    fn redirected_connections(&self, service: Option<&ServiceName>) -> u64 {
        self.viewer.redirected_connections(service).values().sum()
    }

    fn take_cuts(&self, max: usize) -> Vec<CutCount> {
        self.viewer.take_cuts(max)
    }

    fn close_idle_connections(&self) {
        self.viewer.close_idle_connections();
    }
}

/// Resolves when the remaining connections must be cut.
pub(super) async fn deadline(
    retired: &Retired, viewer: &Viewer, limits: Limits, shutdown: &CancellationToken,
) {
    let cutoff = async {
        match shutdown.run_until_cancelled(retired.wait_for_cutoff()).await {
            // No process serves new connections until this one has exited too.
            Some(DrainCutoff::MainExited) => return,
            Some(DrainCutoff::Disconnected) => tracing::warn!(
                "this old process cannot reach the control servers although the main process can, so it closes its connections"
            ),
            Some(DrainCutoff::NextRestart) | None => {}
        }
        // Keep reporting the requests in flight to the main process.
        let report_in_flight =
            async { while retired.wait_for_cutoff().await != DrainCutoff::MainExited {} };
        let _timed_out = timeout(limits.drain, report_in_flight).await;
    };
    let close_idle = async {
        sleep(IDLE_KEPT).await;
        viewer.close_idle_connections();
        std::future::pending().await
    };
    tokio::select! {
        () = cutoff => {}
        () = close_idle => {}
        () = sleep(limits.handover), if limits.handover != Duration::MAX => {}
    }
}
