//! API types for the causes of problems, and for whole exchanges.

use serde::{Deserialize, Serialize};

use super::{Severity, TrafficProblem};
use crate::evidence::{AttemptOutcome, Sample};
use crate::name::{InstanceId, ServiceName};
use crate::time::UnixMillis;

/// The response to `GET /v1/incidents`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct IncidentList {
    /// Those that traffic shows come first, outages before warnings.
    pub incidents: Vec<Incident>,
    /// The number of further ones that exceeded the size limit of the response.
    pub omitted: u64,
}

/// A problem, with what is known about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Incident {
    /// The problem. Its service and node are the cause.
    pub problem: TrafficProblem,
    /// Whether it is an outage or a warning.
    pub severity: Severity,
    /// Whether callers have observed it. Otherwise it follows from the catalog or a host's report.
    pub is_observed: bool,
    /// The instance, if it alone is the cause.
    pub instance: Option<InstanceId>,
    /// What the cause's hosts report, its load, the change that may have caused it, and other
    /// suspects.
    pub context: Vec<String>,
    /// The services and sites that suffer from it, the nearest first.
    pub affected: Vec<Affected>,
    /// Whether only symptoms show it, so that their end does not prove its end.
    #[serde(skip)]
    pub(crate) may_return: bool,
    /// Whether calls are late. Otherwise they fail, or nothing is known about them.
    #[serde(skip)]
    pub(crate) is_delay: bool,
    /// If the cause is a path, the end that the problem does not name.
    #[serde(skip)]
    pub(crate) other_end: Option<crate::name::NodeName>,
}

/// A service or a site that suffers from an incident.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Affected {
    /// Its name.
    pub name: String,
    /// Whether it is a site.
    pub is_site: bool,
    /// What its own callers see, such as `35% errors`, or empty.
    pub effect: String,
}

impl Incident {
    /// Returns the context and the affected services as lines of text.
    pub fn details(&self) -> Vec<String> {
        const SHOWN_MAX: usize = 12;
        let describe = |Affected { name, is_site, effect }: &Affected| match effect.as_str() {
            _ if *is_site => format!("site {name}"),
            "" => name.clone(),
            effect => format!("{name} ({effect})"),
        };
        let mut names = Vec::from_iter(self.affected.iter().take(SHOWN_MAX).map(describe));
        let more = self.affected.len() - names.len();
        names.extend((more > 0).then(|| format!("and {more} more")));
        let affected = (!names.is_empty()).then(|| format!("affected: {}", names.join(", ")));
        self.context.iter().cloned().chain(affected).collect()
    }
}

/// The response to `GET /v1/exchanges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExchangesResponse {
    /// The time that the counts cover, in milliseconds. It is less than was asked for after a
    /// restart.
    pub duration_ms: u64,
    /// The server's time.
    pub now: UnixMillis,
    /// An edge is missing if its callers have no agent, or one before 0.1.3.
    pub edges: Vec<EdgeExchanges>,
}

/// What one caller has observed of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct EdgeExchanges {
    /// The caller.
    pub src: String,
    /// The service.
    pub dst: ServiceName,
    /// Whether the exchanges are turns of TCP connections.
    pub is_tcp: bool,
    /// The attempts of requests, or the turns, that have ended.
    pub count: u64,
    /// Those that simply succeeded.
    pub succeeded: u64,
    /// Those that failed.
    pub failed: u64,
    /// Those that their callers gave up. In a one-way protocol, that is how a connection ends.
    pub abandoned: u64,
    /// Their median time in microseconds: to the last byte of a response, or to a reply.
    pub p50_us: Option<u64>,
    /// The 99th percentile of that time.
    pub p99_us: Option<u64>,
    /// Those that have waited for five seconds or more, and still do.
    pub waiting: u64,
    /// The TCP connections that are open now.
    pub open: u64,
    /// The TCP connections that were opened.
    pub connections: u64,
    /// Those that the service closed within a second, or reset, or closed while the caller waited.
    pub closed_early: u64,
    /// The bytes that the caller sent on TCP connections.
    pub sent: u64,
    /// The bytes that the caller received.
    pub received: u64,
}

impl EdgeExchanges {
    /// Summarizes `sample`.
    pub fn new(src: String, dst: ServiceName, is_tcp: bool, sample: &Sample) -> Self {
        let Sample { count, waiting, open, connections, sent, received, .. } = *sample;
        Self {
            src,
            dst,
            is_tcp,
            count,
            succeeded: count - sample.count_where(|_, _| true),
            failed: sample.failed(),
            abandoned: sample.count_where(|outcome, _| outcome == AttemptOutcome::Abandoned),
            p50_us: sample.time.percentile(50),
            p99_us: sample.time.percentile(99),
            waiting,
            open,
            connections,
            closed_early: sample.count_where(|outcome, _| {
                matches!(outcome, AttemptOutcome::ClosedEarly | AttemptOutcome::Dropped)
            }),
            sent,
            received,
        }
    }
}
