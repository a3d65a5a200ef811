//! Decides whether traffic works and what the cause is, from the catalog, the agents' reports,
//! recent flows and the symptoms in whole exchanges.
//!
//! This module is the only place that does so. `mesh status`, `mesh doctor` and the
//! `meshd_traffic_problems` metric all report its result, so they cannot disagree.

mod candidates;
mod causes;
mod chains;
mod changes;
mod conditions;
mod context;
mod egress;
mod endpoints;
mod explanations;
mod headline;
mod hosts;
mod kv;
mod locations;
mod memory;
mod old_agents;
mod peers;
mod pools;
mod replay;
mod requests;
mod revocations;
mod rollouts;
mod secrets;
mod sites;
mod sources;
mod standbys;
mod uncarried;
mod unfelt;
mod usage;
mod verdicts;
mod warning;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

pub use causes::{Observed, find_causes};
pub use conditions::{
    DISK_FULL, EGRESS_BYPASS, FREQUENT_ELECTIONS, IMPORT_UNREACHABLE, ISSUER_KEYS,
    PEER_UNREACHABLE, PLAINTEXT_BYPASS, PLAINTEXT_UNVERIFIED, REGISTRATION_FAILED,
    SERVER_OVERLOADED, SITE_LOGIN, SITE_NOT_LISTENING, STILL_SERVING, diagnose_hosts,
    diagnose_login, with_serving_hosts,
};
pub use memory::{IncidentKey, IncidentMemory};
pub use peers::{describe_observed_peers, describe_peers};
pub use pools::diagnose_pools;
pub use secrets::secret_users;
pub use sites::describe_sites;
pub use sources::source_state;
pub use standbys::PeerEvidence;
pub use uncarried::{NOT_REDIRECTED, PLAINTEXT_REFUSED, check_carried};
pub use warning::AgentWarning;

use crate::api::{AgentStatus, Severity, TrafficProblem};
use crate::catalog::Liveness;
use crate::flow::Flows;
use crate::name::ServiceName;
use crate::remedy::Remedy;
use crate::state::{ClusterState, MeshState};
use crate::time::UnixMillis;

/// How far back failed requests count, in milliseconds.
pub const FAILURE_WINDOW_MS: u64 = 30_000;
/// How long a service that nobody lists in `upstreams` counts as called after its last request, in
/// milliseconds.
pub const CALLED_WINDOW_MS: u64 = 900_000;
/// The number of items that a message lists before it only counts the rest.
const LISTED_MAX: usize = 3;

/// The kinds of problem, with causes before their symptoms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProblemKind {
    /// Two agents run with one node's identity.
    DuplicateAgent,
    /// A host's clock differs from the servers'.
    ClockSkew,
    /// Other agents cannot connect to a host's agent.
    UnreachableHost,
    /// The servers reject the registration of an instance.
    RejectedRegistration,
    /// A service that is called has no usable endpoint.
    NoEndpoint,
    /// A route sends requests to a subset that has no usable endpoint.
    EmptySubset,
    /// Most recent requests from a caller to a service failed.
    FailingRequests,
    /// No live host runs a site's gateway.
    SiteNoGateway,
    /// Policy uses a secret that is not set.
    MissingSecret,
    /// A site's last ACME order failed.
    SiteOrderFailing,
    /// A site's certificate is missing, expired or not yet valid.
    SiteNoCertificate,
    /// A site's certificate does not cover one of its host names.
    SiteCertificateMismatch,
    /// A site's certificate expires soon.
    SiteCertificateExpiring,
    /// An external service's registry source is failing, stale or has never reported.
    SourceFailing,
    /// An agent cannot write its usage journal, or is too old to meter.
    MeteringFailing,
    /// A host cannot do what `clustered` or a related key promises.
    ClusterUnsupported,
    /// An agent or a server reports something that breaks traffic on its host.
    HostOutage,
    /// An agent or a server reports something that will break traffic unless it is fixed.
    HostWarning,
    /// A service accepts the users of a site or an issuer that was removed.
    MissingUserSource,
    /// A stored rule has a matcher as the name of a claim.
    MisreadClaim,
    /// At least half of the members of a clustered service are down.
    MemberDown,
    /// A release was rolled back, and is still deployed.
    RolloutRolledBack,
    /// A rollout's step is an hour overdue.
    RolloutStalled,
    /// A rejected, retired or unproven release gets the traffic, because the serving one is down.
    ServingReleaseDown,
    /// The load needs more instances than `max` or the slots allow.
    PoolAtMax,
    /// A quota that a service's callers share is nearly or fully used.
    QuotaNearlyUsed,
    /// A service has used most of its share of the usage ledger.
    LedgerFilling,
    /// A prefix of the KV store, or the whole store, has used most of its quota.
    KvFilling,
    /// A restore has ended all sessions, and no key can be locked yet.
    KvFenced,
    /// The servers cannot fetch from a peer, or that from them, or its clock is off.
    PeerStale,
    /// Calls to an import that only stands by, or that nobody calls yet, would fail.
    StandbyBroken,
    /// A service has no usable endpoint, and a standby takes its traffic.
    FailedOver,
    /// Policy about a peer does not do what it seems to.
    PeerPolicy,
    /// A clustered service has lost a member, and most of its members remain.
    MemberLost,
    /// A service, one of its routes or one of its instances fails some of its calls.
    ElevatedErrors,
    /// It takes much longer than usual.
    SlowResponses,
    /// A service makes far more calls than ever before.
    TrafficSurge,
    /// A service has stopped making the calls that it made steadily.
    TrafficStopped,
}

impl ProblemKind {
    /// Every kind, in order.
    pub const ALL: &'static [Self] = &[
        Self::DuplicateAgent,
        Self::ClockSkew,
        Self::UnreachableHost,
        Self::RejectedRegistration,
        Self::NoEndpoint,
        Self::EmptySubset,
        Self::FailingRequests,
        Self::SiteNoGateway,
        Self::MissingSecret,
        Self::SiteOrderFailing,
        Self::SiteNoCertificate,
        Self::SiteCertificateMismatch,
        Self::SiteCertificateExpiring,
        Self::SourceFailing,
        Self::MeteringFailing,
        Self::ClusterUnsupported,
        Self::HostOutage,
        Self::HostWarning,
        Self::MissingUserSource,
        Self::MisreadClaim,
        Self::MemberDown,
        Self::RolloutRolledBack,
        Self::RolloutStalled,
        Self::ServingReleaseDown,
        Self::PoolAtMax,
        Self::QuotaNearlyUsed,
        Self::LedgerFilling,
        Self::KvFilling,
        Self::KvFenced,
        Self::PeerStale,
        Self::StandbyBroken,
        Self::FailedOver,
        Self::PeerPolicy,
        Self::MemberLost,
        Self::ElevatedErrors,
        Self::SlowResponses,
        Self::TrafficSurge,
        Self::TrafficStopped,
    ];

    /// Returns the stable name used in the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DuplicateAgent => "duplicate_agent",
            Self::ClockSkew => "clock_skew",
            Self::UnreachableHost => "unreachable_host",
            Self::RejectedRegistration => "rejected_registration",
            Self::NoEndpoint => "no_endpoint",
            Self::EmptySubset => "empty_subset",
            Self::FailingRequests => "failing_requests",
            Self::SiteNoGateway => "site_no_gateway",
            Self::MissingSecret => "missing_secret",
            Self::MissingUserSource => "missing_user_source",
            Self::MisreadClaim => "misread_claim",
            Self::MemberDown => "member_down",
            Self::MemberLost => "member_lost",
            Self::ElevatedErrors => "elevated_errors",
            Self::SlowResponses => "slow_responses",
            Self::TrafficSurge => "traffic_surge",
            Self::TrafficStopped => "traffic_stopped",
            Self::RolloutRolledBack => "rollout_rolled_back",
            Self::RolloutStalled => "rollout_stalled",
            Self::ServingReleaseDown => "serving_release_down",
            Self::PoolAtMax => "pool_at_max",
            Self::QuotaNearlyUsed => "quota_nearly_used",
            Self::LedgerFilling => "ledger_filling",
            Self::KvFilling => "kv_filling",
            Self::KvFenced => "kv_fenced",
            Self::PeerStale => "peer_stale",
            Self::StandbyBroken => "standby_broken",
            Self::FailedOver => "failed_over",
            Self::PeerPolicy => "peer_policy",
            Self::SiteOrderFailing => "site_order_failing",
            Self::SiteNoCertificate => "site_no_certificate",
            Self::SiteCertificateMismatch => "site_certificate_mismatch",
            Self::SiteCertificateExpiring => "site_certificate_expiring",
            Self::SourceFailing => "source_failing",
            Self::MeteringFailing => "metering_failing",
            Self::ClusterUnsupported => "cluster_unsupported",
            Self::HostOutage => "host_outage",
            Self::HostWarning => "host_warning",
        }
    }

    /// Returns whether a problem of the kind `name` breaks traffic already, or only will. A kind of
    /// a later release counts as an outage.
    pub fn severity_of(name: &str) -> Severity {
        let kind = Self::ALL.iter().find(|kind| kind.as_str() == name);
        kind.map_or(Severity::Outage, |kind| kind.severity())
    }

    fn severity(self) -> Severity {
        match self {
            Self::DuplicateAgent
            | Self::UnreachableHost
            | Self::RejectedRegistration
            | Self::NoEndpoint
            | Self::EmptySubset
            | Self::FailingRequests
            | Self::SiteNoGateway
            | Self::MissingSecret
            | Self::MissingUserSource
            | Self::MemberDown
            | Self::SiteNoCertificate
            | Self::SiteCertificateMismatch
            | Self::ClusterUnsupported
            | Self::HostOutage => Severity::Outage,
            Self::ClockSkew
            | Self::SiteOrderFailing
            | Self::SiteCertificateExpiring
            | Self::SourceFailing
            | Self::MeteringFailing
            | Self::RolloutRolledBack
            | Self::RolloutStalled
            | Self::ServingReleaseDown
            | Self::PoolAtMax
            | Self::QuotaNearlyUsed
            | Self::LedgerFilling
            | Self::KvFilling
            | Self::KvFenced
            | Self::PeerStale
            | Self::StandbyBroken
            | Self::FailedOver
            | Self::PeerPolicy
            | Self::MemberLost
            | Self::ElevatedErrors
            | Self::SlowResponses
            | Self::TrafficSurge
            | Self::TrafficStopped
            | Self::MisreadClaim
            | Self::HostWarning => Severity::Warning,
        }
    }

    fn problem(self, message: String, fix: Remedy) -> TrafficProblem {
        let (kind, fix) = (self.as_str().to_owned(), fix.into());
        TrafficProblem { kind, service: None, node: None, message, fix, since: None }
    }
}

/// The traffic that a diagnosis is based on.
#[derive(Clone, Debug, Default)]
pub struct RecentTraffic {
    /// The flows of the last `FAILURE_WINDOW_MS` by time slot, oldest first.
    pub slots: Vec<Arc<Flows>>,
    /// The destinations of the last `CALLED_WINDOW_MS`.
    pub called: BTreeSet<ServiceName>,
}

/// Returns the problems that break traffic or are about to, sorted by kind.
///
/// `is_visible` selects the flows that may be reported, by caller and destination.
pub fn diagnose(
    state: &MeshState, agents: &[AgentStatus], traffic: &RecentTraffic,
    is_visible: impl Fn([&String; 2]) -> bool,
) -> Vec<TrafficProblem> {
    let mut called = declared_upstreams(state);
    called.extend(sites::called_services(state));
    // A service that was removed together with its callers is not missed.
    called.extend(traffic.called.iter().filter(|name| has_endpoints(state, name)));
    let mut problems = hosts::problems(state, agents);
    let unavailable = endpoints::problems(state, &called);
    let flows = requests::judge(state, &traffic.slots, UnixMillis(0), is_visible);
    let failing = flows.unexplained_by(&unavailable);
    problems.extend(unavailable.into_iter().chain(failing));
    revocations::add_problems(state, &called, &mut problems);
    problems.sort_by_key(|one| ProblemKind::ALL.iter().position(|kind| kind.as_str() == one.kind));
    problems
}

/// Returns the problems of sites, secrets, egress, peers, cluster members, rollouts, registry
/// sources, metering and the KV store.
pub fn diagnose_edge(state: &ClusterState, now: UnixMillis) -> Vec<TrafficProblem> {
    diagnose_observed_edge(state, &PeerEvidence::default(), now)
}

/// Like [`diagnose_edge`], and judges imports and standbys by `evidence` too.
pub fn diagnose_observed_edge(
    state: &ClusterState, evidence: &PeerEvidence<'_>, now: UnixMillis,
) -> Vec<TrafficProblem> {
    let of_sites = state.sites().flat_map(|site| sites::problems(state, site, now));
    of_sites
        .chain(secrets::problems(state))
        .chain(egress::problems(state))
        .chain(peers::problems(state, evidence))
        .chain(sites::missing_user_sources(state))
        .chain(sites::misread_claims(state))
        .chain(endpoints::down_members(state))
        .chain(rollouts::problems(state))
        .chain(sources::problems(state, now))
        .chain(usage::problems(state.ledger()))
        .chain(usage::quotas(state, now))
        .chain(usage::shares(state.ledger()))
        .chain(kv::problems(state, now))
        .collect()
}

/// Returns whether `service` has a pool or an endpoint in any state. A client-only instance is
/// neither.
fn has_endpoints(state: &MeshState, service: &ServiceName) -> bool {
    state
        .instances(service)
        .any(|instance| !instance.spec.is_client_only() || instance.spec.is_pool())
}

/// Returns the services that instances list in `upstreams`, except on nodes that are gone.
fn declared_upstreams(state: &MeshState) -> BTreeSet<&ServiceName> {
    let mut upstreams = BTreeSet::new();
    for instance in state.services.keys().flat_map(|service| state.instances(service)) {
        if state.nodes.get(&instance.node).is_some_and(|node| node.liveness != Liveness::Gone) {
            upstreams.extend(instance.spec.upstreams.iter());
        }
    }
    upstreams
}

/// Joins the first few `items` with `separator`, and counts the others.
fn list<T: Display>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    let mut items = items.into_iter();
    let first: Vec<String> = items.by_ref().take(LISTED_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(separator),
        more => format!("{} and {more} more", first.join(separator)),
    }
}

#[cfg(test)]
mod causes_tests;
#[cfg(test)]
mod tests;
