//! Metrics, flows, access logs, traces and taps for the traffic that a worker carries.

pub(crate) mod client;
pub(crate) mod deferred_record;
pub(crate) mod exemplars;
pub(crate) mod flags;
pub(crate) mod flow;
pub(crate) mod grpc_status;
pub(crate) mod metrics;
pub(crate) mod response_tracker;
pub(crate) mod site_metrics;
pub(crate) mod tap;

pub(crate) mod exposition;

use std::sync::{Arc, Mutex, MutexGuard};

use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::access_log::AccessLog;
use mesh_telemetry::kind_table::KindTable;
use mesh_telemetry::trace::{SlowRequests, Tracer};

use self::metrics::{MetricCache, ProxyMetrics};
use self::tap::Taps;
use crate::exchanges::ExchangeTable;
use crate::state::config_store::ConfigStore;

/// Records the requests and connections of one worker.
///
/// The cache and the slow-request samples belong to the worker. The sinks are shared by the host.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// Supplies the routes from which path templates are made.
    pub(crate) config: Arc<ConfigStore>,
    pub(crate) metrics: ProxyMetrics,
    pub(crate) access_log: Arc<AccessLog>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) taps: Arc<Taps>,
    pub(crate) cache: MetricCache,
    pub(crate) exchanges: ExchangeTable,
    /// Uncontended, except briefly when the table is collected.
    pub(crate) kinds: Mutex<KindTable>,
    pub(crate) slow_requests: SlowRequests,
}

impl Recorder {
    pub(crate) fn kinds(&self) -> MutexGuard<'_, KindTable> {
        self.kinds.lock().unpoisoned()
    }
}
