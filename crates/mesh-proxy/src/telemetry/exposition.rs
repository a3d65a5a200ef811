//! Renders the agent's metrics for scrapes that arrive over mTLS.

use std::fmt;
use std::sync::Arc;

use mesh_net::metrics::{MetricsEncodeError, MetricsResponse};
use tokio::sync::Semaphore;

/// Maximum concurrent metrics scrapes from other hosts.
pub(crate) const PAGES_AT_ONCE: usize = 2;

/// Renders the agent's metrics in a format that the client accepts.
#[derive(Clone)]
pub struct MetricsRenderer {
    pub(crate) render: Arc<RenderFn>,
    /// Limits concurrent renders. Each is small, but many at once could exhaust the host's memory.
    pub(crate) permits: Arc<Semaphore>,
}

pub(crate) type RenderFn =
    dyn Fn(&str) -> Result<MetricsResponse, MetricsEncodeError> + Send + Sync;

impl MetricsRenderer {
    /// Creates a renderer. `render` receives the value of the `Accept` header.
    pub fn new(
        render: impl Fn(&str) -> Result<MetricsResponse, MetricsEncodeError> + Send + Sync + 'static,
    ) -> Self {
        Self { render: Arc::new(render), permits: Arc::new(Semaphore::new(PAGES_AT_ONCE)) }
    }
}

impl fmt::Debug for MetricsRenderer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MetricsRenderer")
    }
}
