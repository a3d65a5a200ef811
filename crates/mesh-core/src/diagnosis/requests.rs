//! Finds services for which most of a caller's recent requests or connections fail.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::headline::Request;
use super::{ProblemKind, list, revocations};
use crate::access::is_caller;
use crate::api::TrafficProblem;
use crate::compile;
use crate::evidence::{AttemptOutcome, Change, Symptom};
use crate::flow::{CALLER_GONE, Class, FlowKey, Flows, OTHER, Outcome, Sums, Verdict};
use crate::name::ServiceName;
use crate::policy::{Mode, RuleKind};
use crate::remedy::{self, Remedy};
use crate::state::MeshState;
use crate::time::UnixMillis;

/// The number of requests that a verdict needs. Only as many time slots count as it takes to reach
/// it, newest first, so that both an outage and its fix show quickly.
const CALLS_MIN: u64 = 5;
/// The same if any were denied. Testing a policy by hand causes a few denials, and is no outage.
const CALLS_MIN_IF_DENIED: u64 = 10;
/// The cause of a failure that the application reported itself.
const APPLICATION: &str = "application error";
/// The name that flows use for a caller or destination that was not identified.
pub(super) const UNKNOWN: &str = "unknown";

/// The length of a slot of flows, in milliseconds.
const SLOT_MS: u64 = 10_000;

/// What recent flows show.
#[derive(Default)]
pub(super) struct FailingFlows {
    /// For each service that fails most calls of a caller.
    pub(super) problems: BTreeMap<ServiceName, TrafficProblem>,
    /// For each such caller.
    pub(super) symptoms: Vec<Symptom>,
    /// The edges that have denials which look like a mistake.
    pub(super) denied: BTreeSet<(String, String)>,
    /// The edges that have any traffic in the newest slots.
    pub(super) active: BTreeSet<(String, String)>,
}

impl FailingFlows {
    /// Returns the problems, except for the services that lack an endpoint by one of `unavailable`.
    pub(super) fn unexplained_by(mut self, unavailable: &[TrafficProblem]) -> Vec<TrafficProblem> {
        for symptom in
            self.symptoms.iter().filter(|it| it.outcome() == Some(AttemptOutcome::NoEndpoint))
        {
            if unavailable.iter().any(|problem| problem.service.as_ref() == Some(&symptom.dst)) {
                self.problems.remove(&symptom.dst);
            }
        }
        self.problems.into_values().collect()
    }
}

/// The recent requests from one caller to one service.
#[derive(Default)]
struct Tally<'a> {
    calls: u64,
    has_denials: bool,
    /// The failed requests, by error code.
    failures: BTreeMap<&'a str, u64>,
    /// The flow that has the most of those, after their number.
    worst: Option<(u64, &'a FlowKey)>,
    /// The number of slots that the requests are from.
    slots: u64,
}

impl<'a> Tally<'a> {
    fn count(&mut self, key: &'a FlowKey, sums: &Sums) {
        let failed = failed(key, sums);
        self.worst = self.worst.max(Some((failed, key)));
        self.calls = self.calls.saturating_add(sums.calls);
        self.has_denials |= key.verdict == Verdict::Denied;
        self.fail(if key.flags.is_empty() { APPLICATION } else { key.flags.as_str() }, failed);
    }

    fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        for (code, failed) in &other.failures {
            self.fail(code, *failed);
        }
    }

    fn fail(&mut self, code: &'a str, failed: u64) {
        let sum = self.failures.entry(code).or_default();
        *sum = sum.saturating_add(failed);
    }

    fn failed(&self) -> u64 {
        self.failures.values().copied().fold(0, u64::saturating_add)
    }

    fn commonest_code(&self) -> &'a str {
        let commonest = self.failures.iter().min_by_key(|(_, failed)| Reverse(**failed));
        commonest.map_or(APPLICATION, |(code, _)| code)
    }

    fn route(&self) -> Option<String> {
        let (_, key) = self.worst.filter(|(_, key)| key.has_path())?;
        Some(format!("{} {}", key.method, key.template))
    }

    fn is_tcp(&self) -> bool {
        self.worst.is_some_and(|(_, key)| key.class == Class::Connection)
    }

    fn is_conclusive(&self) -> bool {
        self.calls >= if self.has_denials { CALLS_MIN_IF_DENIED } else { CALLS_MIN }
    }

    fn mostly_fails(&self) -> bool {
        self.is_conclusive() && self.failed() > self.calls / 2
    }
}

/// Tallies by destination and caller.
type Tallies<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Tally<'a>>>;

fn failed(key: &FlowKey, sums: &Sums) -> u64 {
    match key.outcome() {
        Outcome::Done if key.flags.is_empty() => sums.failed.min(sums.calls),
        Outcome::Done | Outcome::Failed | Outcome::Denied | Outcome::Limited => sums.calls,
    }
}

/// Judges the flows that `is_visible` selects. The newest of `slots` is taken to be that of `now`.
pub(super) fn judge(
    state: &MeshState, slots: &[Arc<Flows>], now: UnixMillis,
    is_visible: impl Fn([&String; 2]) -> bool,
) -> FailingFlows {
    let gateways: BTreeSet<&str> = state.sites().map(|site| site.gateway.as_str()).collect();
    let counts = |key: &FlowKey| {
        is_visible([&key.src, &key.dst])
            && key.wire != crate::flow::Wire::Plain
            && !is_blocked(key)
            && !rejects_end_user(state, &gateways, key)
    };
    let (mut found, mut first_failures) = (FailingFlows::default(), BTreeMap::new());
    // The failures before a slot in which all calls succeeded belong to an earlier incident.
    let mut were_healthy = BTreeSet::new();
    for (age, flows) in (0..).zip(slots.iter().rev()) {
        let used = flows.iter().filter(|(_, sums)| **sums != Sums::default());
        for (key, sums) in used.clone() {
            let edge = || (key.src.clone(), key.dst.clone());
            found.active.extend((age < 2).then(edge));
            if failed(key, sums) > 0 && counts(key) {
                let ends = (key.src.as_str(), key.dst.as_str());
                first_failures.extend((!were_healthy.contains(&ends)).then_some((ends, age)));
                let is_rejected = matches!(key.outcome(), Outcome::Denied | Outcome::Limited);
                found.denied.extend(is_rejected.then(edge));
            }
        }
        let called = used.filter(|(_, sums)| sums.calls > 0);
        let edges = called.map(|(key, _)| (key.src.as_str(), key.dst.as_str()));
        were_healthy.extend(edges.filter(|it| first_failures.get(it).is_some_and(|at| *at < age)));
    }
    let mut primaries = BTreeMap::<&str, Vec<&str>>::new();
    for service in state.policy.services.keys() {
        for standby in state.standbys(service) {
            primaries.entry(standby.as_str()).or_default().push(service.as_str());
        }
    }
    if let Some(group) = state.sameness_group() {
        for key in slots.iter().flat_map(|flows| flows.iter()).map(|(key, _)| key) {
            let import = key.dst.parse().ok().and_then(|dst| group.import(&dst));
            let own = import.and_then(|import| key.dst.get(..import.service.as_str().len()));
            primaries.extend(own.map(|own| (key.dst.as_str(), vec![own])));
        }
    }
    for (dst, mut callers) in newest_tallies(slots, &primaries, counts) {
        let Ok(service) = dst.parse::<ServiceName>() else { continue };
        callers.retain(|_, tally| tally.mostly_fails());
        let mut total = Tally::default();
        callers.values().for_each(|tally| total.add(tally));
        let is_placeholder = matches!(dst, UNKNOWN | OTHER) && !state.has_service(&service);
        let worst = callers.iter().max_by_key(|(_, tally)| tally.failed());
        let Some((caller, tally)) = worst.filter(|_| !is_placeholder) else { continue };
        let code = total.commonest_code();
        let message = format!(
            "requests to service {service} from {} are failing: {} of the last {} ({code})",
            list(callers.keys(), ", "),
            total.failed(),
            total.calls,
        );
        let remedy = fix(state, code, caller, &service, tally);
        let problem = ProblemKind::FailingRequests.problem(message, remedy);
        for (caller, tally) in &callers {
            // The failures began at the end of their first slot at the latest.
            let age: u64 = first_failures.get(&(*caller, dst)).copied().unwrap_or_default();
            let lasted = (age * SLOT_MS + now.0 % SLOT_MS).saturating_sub(SLOT_MS);
            let (outcome, failed) = (outcome_of(tally.commonest_code()), tally.failed() as f64);
            let change = Change::Outcomes {
                outcome,
                code: named_cause(tally.commonest_code()),
                share: failed / tally.calls as f64,
                usual: None,
            };
            found.symptoms.push(Symptom {
                route: tally.route(),
                is_tcp: tally.is_tcp(),
                is_of_flows: true,
                is_firm: true,
                rate: failed * 1000.0 / (tally.slots.max(1) * SLOT_MS) as f64,
                ..Symptom::new(caller, &service, change, UnixMillis(now.0.saturating_sub(lasted)))
            });
        }
        let problem = TrafficProblem { service: Some(service.clone()), ..problem };
        found.problems.insert(service, revoked_caller(state, &callers).unwrap_or(problem));
    }
    found
}

/// Returns the revocation of the only one of `callers`. The service that it calls is not at fault.
fn revoked_caller(
    state: &MeshState, callers: &BTreeMap<&str, Tally<'_>>,
) -> Option<TrafficProblem> {
    let caller = callers.keys().next().filter(|_| callers.len() == 1)?;
    revocations::service_problem(state, &caller.parse().ok()?, || true)
}

fn outcome_of(code: &str) -> AttemptOutcome {
    match code {
        APPLICATION => AttemptOutcome::ServerError,
        "timeout" | "broken" => AttemptOutcome::NoResponse,
        CALLER_GONE => AttemptOutcome::Abandoned,
        "no_endpoint" => AttemptOutcome::NoEndpoint,
        "connect" => AttemptOutcome::ConnectFailed,
        "circuit_open" | "circuit_full" => AttemptOutcome::CircuitOpen,
        "fault" => AttemptOutcome::InjectedFault,
        "denied" | "withdrawn" | "limited" => AttemptOutcome::Denied,
        _ => AttemptOutcome::Unknown,
    }
}

/// Numbers the error codes that name their own cause, from 1. The others get 0.
fn named_cause(code: &str) -> u8 {
    match code {
        "caller_unknown" | "caller_no_service" | "port_of_other" => 1,
        "protocol" => 2,
        "keys_unavailable" => 3,
        "authz_unavailable" => 4,
        "secret_unavailable" => 5,
        _ => 0,
    }
}

/// Sums up the flows that `counts` selects, newest first, until each edge has enough requests.
/// Calls to a standby also count for its `primaries`, as calls that did not fail there.
fn newest_tallies<'a>(
    slots: &'a [Arc<Flows>], primaries: &BTreeMap<&str, Vec<&'a str>>,
    counts: impl Fn(&FlowKey) -> bool,
) -> Tallies<'a> {
    let mut tallies = Tallies::new();
    let mut complete: BTreeSet<(&str, &str)> = BTreeSet::new();
    for flows in slots.iter().rev() {
        let mut updated = BTreeSet::new();
        for (key, sums) in flows.iter() {
            let (dst, src) = (key.dst.as_str(), key.src.as_str());
            for &primary in primaries.get(dst).into_iter().flatten() {
                if key.outcome() == Outcome::Done && !complete.contains(&(primary, src)) {
                    let tally = tallies.entry(primary).or_default().entry(src).or_default();
                    tally.calls = tally.calls.saturating_add(sums.calls);
                    updated.insert((primary, src));
                }
            }
            if complete.contains(&(dst, src)) || !counts(key) {
                continue;
            }
            tallies.entry(dst).or_default().entry(src).or_default().count(key, sums);
            updated.insert((dst, src));
        }
        for (dst, src) in updated {
            let tally = tallies.entry(dst).or_default().entry(src).or_default();
            tally.slots += 1;
            if tally.is_conclusive() {
                complete.insert((dst, src));
            }
        }
    }
    tallies
}

/// Returns whether a deny rule blocked the flow. That is policy working as intended, whereas a
/// missing allow rule is usually a mistake.
fn is_blocked(key: &FlowKey) -> bool {
    key.verdict == Verdict::Denied && key.rule.starts_with("deny.")
}

/// Returns whether the flow is the rejection of an end user, which anyone outside can cause.
fn rejects_end_user(state: &MeshState, gateways: &BTreeSet<&str>, key: &FlowKey) -> bool {
    let access = || compile::access(state, &key.dst.parse().ok()?);
    match key.flags.as_str() {
        "unauthenticated" | "authz_denied" | "login_required" | "login_failed" => true,
        "denied" if key.verdict == Verdict::Denied && is_locked_out(state, key) => false,
        "denied" | "withdrawn" | "limited" | "bad_request"
            if gateways.contains(key.src.as_str()) =>
        {
            true
        }
        "denied" | "withdrawn" | "limited" => {
            access().is_some_and(|access| access.has_conditions())
        }
        _ => false,
    }
}

/// Returns whether no allow rule names the caller, so that it is denied whoever its user is.
fn is_locked_out(state: &MeshState, key: &FlowKey) -> bool {
    let check = || {
        let access = compile::access(state, &key.dst.parse().ok()?)?;
        let caller = state.service_id(&key.src.parse().ok()?)?;
        let mut allows = access
            .rules
            .iter()
            .filter(|rule| rule.id.kind == RuleKind::Allow && rule.mode == Mode::Enforce);
        Some(!allows.any(|rule| {
            let from = rule.conditions().map_or(&rule.from, |conditions| &conditions.from);
            is_caller(from, &access.id.trust_domain, &caller)
        }))
    };
    key.src != UNKNOWN && check().unwrap_or(false)
}

/// Suggests the next step for the requests in `tally`, from `caller` to `service`, which fail with `code`.
fn fix(
    state: &MeshState, code: &str, caller: &str, dst: &ServiceName, tally: &Tally<'_>,
) -> Remedy {
    let (service, route) = (dst.as_str(), tally.route());
    let request = Request::new(caller, route.as_deref());
    let example = if tally.is_tcp() { Some(String::new()) } else { request.example() };
    match (code, request.caller, example) {
        ("fault", ..) => remedy::remove_fault(service),
        ("denied" | "withdrawn", Some(caller), Some(example)) => {
            remedy::explain_denial(caller, service, example)
        }
        ("denied" | "withdrawn" | "limited", ..) => remedy::see_rejections(service),
        ("caller_unknown" | "caller_no_service" | "port_of_other", ..) => {
            remedy::identify_client(service)
        }
        ("connect", ..) => fix_connect(state, dst, request.tap(service, "")),
        ("protocol", ..) => remedy::match_protocol(service),
        ("no_endpoint" | "not_hosted", ..) => remedy::see_service(service),
        ("timeout" | CALLER_GONE, ..) => remedy::see_slow(service),
        ("keys_unavailable", ..) => remedy::fetch_keys(service),
        ("authz_unavailable", ..) => remedy::check_authorizer(service),
        ("secret_unavailable", Some(caller), _) => remedy::list_secrets(caller),
        (APPLICATION, ..) => remedy::read_log(service, "", request.tap(service, "")),
        _ => remedy::see_error(request.tap(service, "")),
    }
}

/// Suggests the next step for failed connections to `service`. An external service has no declared
/// port, and a failed DNS lookup or TLS handshake with it has the same error code.
pub(super) fn fix_connect(state: &MeshState, service: &ServiceName, tap: String) -> Remedy {
    if state.policy.services.get(service).is_some_and(|policy| policy.external.is_some()) {
        remedy::check_external(service, tap)
    } else {
        remedy::check_port(service, tap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, name};

    #[test]
    fn failed_connections_to_an_external_service_suggest_its_certificate() {
        let mut world = World::new();
        world.policy("psp.toml", "[external.psp]\nhosts = [\"psp.example:443\"]\n");
        let next_step = |service| {
            fix(&world.state, "connect", "web", &name(service), &Tally::default()).to_string()
        };
        let (external, internal) = (next_step("psp"), next_step("orders"));
        assert!(external.contains("TLS certificate"), "{external}");
        assert!(!external.contains("declared port"), "{external}");
        assert!(internal.contains("declared port"), "{internal}");
    }
}
