//! API types for diagnostic queries to servers and, through them, to agents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::{NodeName, ServiceName};
use crate::query::{SlowCall, TapFilter, TappedCall};
use crate::time::UnixMillis;

/// The response to `GET /v1/problems`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProblemsResponse {
    /// The problems, with causes before their symptoms. Empty if traffic works.
    pub problems: Vec<TrafficProblem>,
    /// The number of further problems that exceeded the size limit of the response.
    pub omitted: u64,
}

/// A fault that breaks traffic or is about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrafficProblem {
    /// `duplicate_agent`, `clock_skew`, `unreachable_host`, `rejected_registration`, `no_endpoint`,
    /// `empty_subset`, `failing_requests`, `missing_secret`, `source_failing`, `site_no_gateway`,
    /// `site_no_certificate`, `site_certificate_mismatch`, `site_certificate_expiring`,
    /// `site_order_failing`, `metering_failing`, `cluster_unsupported`, `host_outage`,
    /// `host_warning`, `missing_user_source`, `member_down`, `member_lost`, `rollout_rolled_back`,
    /// `rollout_stalled`, `serving_release_down`, `pool_at_max`, `quota_nearly_used`,
    /// `ledger_filling`, `elevated_errors`, `slow_responses`, `traffic_surge` or `traffic_stopped`.
    /// Later releases may add kinds.
    pub kind: String,
    /// The affected service, if there is one.
    pub service: Option<ServiceName>,
    /// The affected node, if there is one.
    pub node: Option<NodeName>,
    /// What is wrong and why, for people to read.
    pub message: String,
    /// What to do next, as a command where possible.
    pub fix: String,
    /// When the responding server first saw the problem. A restart of that server resets it.
    #[serde(default)]
    pub since: Option<UnixMillis>,
}

/// The response to `GET /v1/time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServerTime {
    /// The current time on the servers' clocks.
    pub now: UnixMillis,
}

/// A daemon's diagnostic report, as a set of text files. It contains no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Report"))]
pub struct Report {
    /// File contents by file name, such as `status.json` and `log.txt`.
    pub files: BTreeMap<String, String>,
}

/// The slowest requests in the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SlowAnswer"))]
pub struct SlowResponse {
    /// The requests, slowest first, up to `SLOW_CALLS_MAX`.
    pub calls: Vec<SlowCall>,
    /// The number of hosts queried.
    pub asked: u64,
    /// The hosts that did not respond.
    pub missing: Vec<NodeName>,
}

/// A request to tap a service's traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapRequest"))]
pub struct TapRequest {
    /// Selects the requests to report.
    pub filter: TapFilter,
    /// The hosts to tap. If empty, all hosts that run the service are tapped.
    #[serde(default)]
    pub nodes: Vec<NodeName>,
    /// The duration of the tap, up to `TAP_SECONDS_MAX`.
    pub seconds: u64,
}

/// One line of a tap response: an event from one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapLine"))]
pub struct TapLine {
    /// The host.
    pub node: NodeName,
    /// The event.
    pub told: TapEvent,
}

/// An event in a tap stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapTold"))]
pub enum TapEvent {
    /// A request that matched the filter.
    Call(Box<TappedCall>),
    /// This many requests were dropped from the stream because too many arrived at once.
    LeftOut(u64),
    /// The tap has started on this host.
    Begun,
    /// The host is not being tapped, for the given reason. The server retries.
    Missing(String),
}
