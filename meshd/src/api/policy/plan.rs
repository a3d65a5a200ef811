//! Handlers that show the effect of an apply on recorded and live requests, without applying it.
//!
//! Any reader may plan, so that a pull request needs no token that can write. A watch tests the
//! headers of live requests, so it needs the right to write and is audited.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use mesh_core::api::{
    ApplyResponse, Extended, PlanExtras, PlanRequest, PlanResponse, PlanVerdict, PlannedChange,
    PolicyWatchRequest, PolicyWatchResponse, ShareChange,
};
use mesh_core::command::CommandKind;
use mesh_core::feature::Feature;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::plan::{self, Observations, PolicyComparison, ReplayOptions};
use mesh_core::policy::{self, ObjectChange};
use mesh_core::recording::{PolicyWatch, RecordTarget};
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, Role, may_write};
use mesh_net::{clock, msgpack};

use super::diff::Diff;
use super::history::rollback_change;
use super::lint::run_queued;
use super::{change_from_request, check_sizes, latest_state, preview_change, validate_change};
use crate::api::HandlerResponse;
use crate::api::error::{Failure, FailureKind};
use crate::api::recording::{fresh_record, in_time, may_decide, period_start, sync_agents};
use crate::api::request::ApiRequest;

/// The maximum size of the candidate rules and routes that are sent to an agent.
const WATCH_BYTES_MAX: usize = 2 << 20;

/// A valid change that has not been applied.
struct Candidate {
    state: Arc<MeshState>,
    dry_run: ApplyResponse,
    changes: Vec<ObjectChange>,
    comparison: PolicyComparison,
    shares: Vec<ShareChange>,
}

pub(in crate::api) async fn plan(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let PlanRequest { change, since_seconds, watched_since } = request.json()?;
    let since = period_start(since_seconds)?;
    let Candidate { state, dry_run, changes, comparison, shares } =
        prepare(request, change).await?;
    let (history, coverage) =
        fresh_record(request, &state, &comparison.needed_targets(), since).await?;
    let (principal, level) = (planning_principal(&request.principal), request.client_level);
    let (live, [minutes, ten_seconds]) =
        (request.server.node.cluster_state(), request.server.flows.slots(clock::now()));
    let exchanges = Arc::clone(&request.server.exchanges);
    let work = move || {
        let is_visible = &|target: &RecordTarget, caller: &SpiffeId| {
            may_write(&principal, &target.service)
                || live.own_service(caller).is_some_and(|caller| may_write(&principal, caller))
        };
        let mut replay = in_time(|is_overdue| {
            let options = ReplayOptions { since, watched_since, is_visible, is_overdue };
            plan::replay(&comparison, &history, &options)
        })?;
        let seen = Observations::new(&live, &history, &coverage).with_flows(&minutes, &ten_seconds);
        let seen = seen.with_instances(exchanges.served()).with_peaks(exchanges.peaks());
        plan::excuse_refused(&mut replay, &seen);
        let mut extras = PlanExtras::default();
        extras.gains =
            Feature::AccessGains.is_supported_at(level).then(|| plan::gains(&comparison));
        (extras.findings, extras.shares) = (plan::review(&comparison, &seen), shares);
        let grouped = plan::grouped_findings(extras.findings.clone());
        let not_replayed = grouped.iter().map(|it| format!("{} ({})", it.id, it.message)).collect();
        extras.findings.extend(plan::replay_findings(&replay, &coverage));
        extras.findings.sort_by_key(|finding| finding.verdict);
        if !Feature::NarrowFindings.is_supported_at(level) {
            extras.findings = plan::grouped_findings(extras.findings);
        }
        let response = PlanResponse {
            verdict: extras.findings.first().map_or(PlanVerdict::Passes, |worst| worst.verdict),
            dry_run,
            changes,
            hosts: comparison.hosts().into_iter().collect(),
            services: comparison.services.into_iter().collect(),
            replay,
            not_replayed,
            coverage,
        };
        Ok(Extended::for_level(level, response, || extras))
    };
    HandlerResponse::json(&run_queued(request, work).await?, state.revision)
}

pub(in crate::api) async fn watch(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let PolicyWatchRequest { apply, seconds } = request.json()?;
    if !(1..=PolicyWatch::SECONDS_MAX).contains(&seconds) {
        let text = format!("seconds is {seconds}, expected 1 to {}", PolicyWatch::SECONDS_MAX);
        return Err(Failure::field("seconds", text));
    }
    let Candidate { state, comparison, .. } = prepare(request, PlannedChange::Apply(apply)).await?;
    let mut watches: Vec<_> = comparison.watches(seconds).collect();
    watches.retain(|watch| may_write(&request.principal, &watch.target.service));
    let bytes = msgpack::len(&watches).map_err(|error| Failure::internal(&error))?;
    if bytes > WATCH_BYTES_MAX {
        let text = format!(
            "the rules to watch have {bytes} bytes, expected at most {WATCH_BYTES_MAX}: watch a smaller change"
        );
        return Err(Failure::new(FailureKind::TooLarge, "too_large", text));
    }
    let services: BTreeSet<_> = watches.iter().map(|watch| watch.target.service.clone()).collect();
    let (services, since): (Vec<ServiceName>, _) = (services.into_iter().collect(), clock::now());
    if !services.is_empty() {
        let audited = CommandKind::WatchPolicy1 { services: services.clone(), seconds };
        request.propose(audited).await?.revision()?;
    }
    let mut hosts: Vec<_> = state.nodes.keys().cloned().collect();
    hosts.retain(|node| watches.iter().any(|watch| may_decide(&state, node, &watch.target)));
    let missing = sync_agents(request, &state, hosts, &watches).await?.into_iter().collect();
    HandlerResponse::json(&PolicyWatchResponse { since, services, missing }, state.revision)
}

/// Validates the change as an apply does, and compares the result with the active policy.
async fn prepare(request: &ApiRequest, planned: PlannedChange) -> Result<Candidate, Failure> {
    let (state, principal) = (latest_state(request).await?, planning_principal(&request.principal));
    let live = request.server.node.cluster_state();
    let work = move || {
        let mut change = match planned {
            PlannedChange::Apply(apply) => {
                check_sizes(&apply.files)?;
                change_from_request(&apply, &state, &principal, &OnceLock::new())?
            }
            PlannedChange::Rollback(version) => {
                rollback_change(&state, version, (None, String::new()), &principal)?
            }
        };
        let Diff { added, changed, removed } = validate_change(&state, &mut change, &principal)?;
        super::warn_of_redirects(&live, &state, &mut change, &principal)?;
        let shares =
            super::rollouts::check_history(&live, &state, (&mut change, false), &principal)?;
        let next = preview_change(&state, &change, &principal)?;
        let replaced = change.files.iter().map(|file| &file.name).chain(&change.remove);
        let replaced = replaced.filter_map(|name| Some(&state.policy.files.get(name)?.file));
        let changes = policy::diff(replaced, &change.files);
        let (version, revision, warnings) = (state.policy.version, state.revision, change.warnings);
        let dry_run = ApplyResponse {
            version,
            revision,
            added,
            changed,
            removed,
            warnings,
            confirm_until: None,
        };
        let mut comparison =
            PolicyComparison::with_extensions(MeshState::clone(&state), next, &live.extensions);
        comparison.add_tables(&changes);
        Ok(Candidate { state, dry_run, changes, comparison, shares })
    };
    run_queued(request, work).await
}

/// Returns who the planned apply is checked for. A viewer can read all policy and traffic, so it
/// sees the plan of an admin. The result must never be used for a real command.
fn planning_principal(principal: &Principal) -> Principal {
    let mut principal = principal.clone();
    if let Principal::Token { role, .. } | Principal::Operator { role, .. } = &mut principal
        && *role == Role::Viewer
    {
        *role = Role::Admin;
    }
    principal
}
