//! API types for `mesh plan` and `mesh policy suggest`.

use serde::{Deserialize, Serialize};

use super::{ApplyResponse, Companion, ScopedApplyRequest};
use crate::access::RuleRef;
use crate::feature::Feature;
use crate::name::{NodeName, ServiceName, SubsetName};
use crate::policy::ObjectChange;
use crate::recording::RecordTarget;
use crate::time::UnixMillis;

/// `POST /v1/policy/plan`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanRequest {
    /// The change to plan.
    pub change: PlannedChange,
    /// How far back to replay, up to the default of 35 days.
    #[serde(default)]
    pub since_seconds: Option<u64>,
    /// The start of a watch of the same files. A kind of request that was seen since then stands
    /// in for its earlier, undecided requests.
    #[serde(default)]
    pub watched_since: Option<UnixMillis>,
}

/// A change to policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum PlannedChange {
    /// An apply. Nothing is applied, whatever its `dry_run` is.
    Apply(ScopedApplyRequest),
    /// A rollback to this version.
    Rollback(u64),
}

/// The effects that a change would have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanResponse {
    /// The conclusion.
    pub verdict: PlanVerdict,
    /// The result of a dry run, with the version that the plan is based on.
    pub dry_run: ApplyResponse,
    /// The changes, field by field.
    pub changes: Vec<ObjectChange>,
    /// The services whose configuration changes.
    pub services: Vec<ServiceName>,
    /// The hosts that run one of these services or declare it as an upstream.
    pub hosts: Vec<NodeName>,
    /// The effect on recorded requests.
    pub replay: Replay,
    /// The findings about settings that a replay does not cover.
    pub not_replayed: Vec<String>,
    /// The period that was replayed.
    pub coverage: RecordCoverage,
}

/// The fields of a plan that only clients at feature level 5 receive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PlanExtras {
    /// Every reason why the plan does not pass, worst first.
    pub findings: Vec<PlanFinding>,
    /// The versions whose share of a rollout's traffic changes.
    pub shares: Vec<ShareChange>,
    /// Who gains access. Absent if the server or the client is older than 0.1.3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gains: Option<Vec<AccessGain>>,
}

/// One way in which a change widens access.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AccessGain {
    /// Names the destination and the callers, such as `gain/orders/billing`.
    pub id: String,
    /// Who gains what.
    pub message: String,
}

impl Companion for PlanExtras {
    const FEATURE: Feature = Feature::ExtendedResponses;
}

/// One reason why a plan does not pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PlanFinding {
    /// Names the setting or the caller, such as `service.orders/timeout` or `access/orders/web`.
    pub id: String,
    /// How certain the failure is.
    pub verdict: PlanVerdict,
    /// The evidence.
    pub message: String,
    /// If the ID names a method and a path, the ID without them. Accepting that accepts them all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

impl PlanFinding {
    pub(crate) fn new(id: String, verdict: PlanVerdict, message: String) -> Self {
        Self { id, verdict, message, group: None }
    }

    /// Limits it to the requests with `method` and `path`. A comma would end an ID in a list.
    pub(crate) fn narrowed(self, method: &str, path: &str) -> Self {
        if method.is_empty() {
            return self;
        }
        let id = format!("{}/{method}{}", self.id, path.replace(',', "%2C"));
        Self { id, group: Some(self.id), ..self }
    }

    /// Returns whether one of the IDs in `accepted` covers it.
    pub fn is_accepted(&self, accepted: &[String]) -> bool {
        accepted.iter().any(|id| *id == self.id || Some(id) == self.group.as_ref())
    }
}

/// The share of one version right before and after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ShareChange {
    /// The service.
    pub service: ServiceName,
    /// The version's subset.
    pub subset: SubsetName,
    /// In percent. Absent if the service has no rollout.
    pub before: Option<f64>,
    /// In percent. Absent if the service would have no rollout.
    pub after: Option<f64>,
}

/// The conclusion of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum PlanVerdict {
    /// Recorded requests that pass now would fail.
    Breaks,
    /// Recorded requests that pass now may fail.
    MayBreak,
    /// The change can fail requests in a way that the record does not show.
    Unknown,
    /// No recorded request that passes now would fail.
    Passes,
}

/// The effect of a policy change on recorded requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Replay {
    /// The totals for each decision that changes.
    pub targets: Vec<TargetReplay>,
    /// Up to 10,000 kinds of requests whose outcome changes or may change, worst first.
    pub flips: Vec<RequestFlip>,
    /// The number of flips beyond that limit or outside the caller's services.
    pub unlisted_flips: u64,
}

/// The numbers of replayed requests for one decision. A TCP connection counts as a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetReplay {
    /// The decision.
    pub target: RecordTarget,
    /// Whether the service is running and the change can take access away.
    pub restricts: bool,
    /// All requests.
    pub requests: u64,
    /// Requests that pass now and would fail.
    pub breaks: u64,
    /// Requests that pass now and may fail.
    pub may_break: u64,
    /// Requests that would or may be newly allowed or rerouted.
    pub other_flips: u64,
    /// Undecided requests for which watched requests of the same kind stand in.
    pub settled: u64,
}

impl TargetReplay {
    pub(crate) fn new(target: RecordTarget, restricts: bool) -> Self {
        Self { target, restricts, requests: 0, breaks: 0, may_break: 0, other_flips: 0, settled: 0 }
    }
}

/// A kind of request whose outcome changes or may change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RequestFlip {
    /// The decision.
    pub target: RecordTarget,
    /// The caller, as a rule names it.
    pub caller: String,
    /// The method, or `{any}`. Empty for a TCP connection.
    pub method: String,
    /// The path, in which `{id}` is one segment and `{...}` is the rest.
    pub path: String,
    /// The worst possible change.
    pub impact: FlipImpact,
    /// What the record does not show. If it is empty, every one of the requests flips.
    pub depends_on: Vec<String>,
    /// The outcome under the active policy.
    pub before: String,
    /// The outcome under the candidate policy.
    pub after: String,
    /// The number of requests.
    pub requests: u64,
    /// The time of the latest one.
    pub last_seen: UnixMillis,
}

impl RequestFlip {
    pub(crate) const CHANGED_SETTING: &str = "the change to ";
    pub(crate) const DESTINATION: &str = "the destination and its rules";

    /// Returns whether the flip depends on a part of the request, which a watch can evaluate.
    pub fn is_watchable(&self) -> bool {
        (self.depends_on.iter())
            .any(|one| !one.starts_with(Self::CHANGED_SETTING) && one != Self::DESTINATION)
    }
}

/// How the outcome of a request changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum FlipImpact {
    /// It passes now and would fail.
    Breaks,
    /// It fails now and would pass.
    Allows,
    /// It gets other destinations or route actions.
    Reroutes,
}

/// The period for which requests are on record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordCoverage {
    /// The start of the requested period, or of the record if that is later.
    pub from: UnixMillis,
    /// The end of the period.
    pub to: UnixMillis,
    /// The relevant hosts whose record is incomplete, longest gap first.
    pub gaps: Vec<RecordGap>,
}

/// The part of a period that one host has not reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordGap {
    /// The host.
    pub node: NodeName,
    /// The total time without a record, in milliseconds.
    pub missing_ms: u64,
    /// Whether the host does not report now, because its agent is unreachable or too old.
    pub silent: bool,
}

/// `POST /v1/policy/watch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyWatchRequest {
    /// The apply whose rules and routes agents evaluate, without enforcing them.
    pub apply: ScopedApplyRequest,
    /// The duration, from 1 to 86,400.
    pub seconds: u64,
}

/// A watch that has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyWatchResponse {
    /// The value for `watched_since` in the plan that follows.
    pub since: UnixMillis,
    /// The watched services. Empty if no decision changes.
    pub services: Vec<ServiceName>,
    /// The hosts that did not start to watch.
    pub missing: Vec<NodeName>,
}

/// `POST /v1/policy/suggest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SuggestRequest {
    /// The service whose callers get rules.
    pub service: ServiceName,
    /// How far back to look, up to the default of 35 days.
    #[serde(default)]
    pub since_seconds: Option<u64>,
}

/// The response to `POST /v1/policy/suggest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SuggestResponse {
    /// The rules.
    pub suggestion: Suggestion,
    /// The period that they are derived from.
    pub coverage: RecordCoverage,
}

/// Least-privilege allow rules for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Suggestion {
    /// The number of recorded requests.
    pub requests: u64,
    /// Those that are left out, because they were denied or would be denied now.
    pub denied: u64,
    /// One rule for each caller.
    pub rules: Vec<SuggestedRule>,
    /// Active allow rules that are needed as well, because they test more than the record shows.
    pub keep: Vec<RuleRef>,
    /// Active rules that match no recorded request.
    pub unused: Vec<RuleRef>,
}

/// An allow rule for the recorded requests of one caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SuggestedRule {
    /// The caller.
    pub caller: String,
    /// The number of its requests.
    pub requests: u64,
    /// The time of the latest one.
    pub last_seen: UnixMillis,
    /// The rule.
    pub toml: String,
}
