//! The five steps of an adoption: register, redirect, audit, enforce and close.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::adoption::CallEventKind::{Audited, Denied, Failed, Plaintext};
use mesh_core::adoption::HostPlan;
use mesh_core::api::{ApplyRequest, ApplyResponse, RollbackRequest, ScopedApplyRequest};
use mesh_core::name::{NodeName, ServiceName};
use mesh_net::client::ReadOptions;
use tokio::time::{Instant, sleep};

use super::hosts::{CallCheck, Fleet, retry, stop};
use super::{POLICY_FILE, POLICY_SOURCE, ReviewedProposal, checks, removal};
use crate::error::CliError;
use crate::output::{comma_list, note};
use crate::util::time::coarse;

/// A call that has failed this recently is not blamed on a change, which may well be its remedy.
const KNOWN_FAILURES: Duration = Duration::from_secs(120);

const AUDIT_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The most hosts or services that one step changes. The first step changes one, and each doubles.
const BATCH_MAX: usize = 64;

const FAILURE_HINT: &str = "see `mesh status`; callers must reach the callee's agent (port 7443), \
                            and both ends need loopback, in their firewall and in IPAddressAllow=";
const RULE_HINT: &str = "for wanted calls, add rules or except_from, or discover the fleet again; \
                         sockets that are bound to an interface and translated ports need \
                         except_from; then run this again, with --force to refuse the others";

pub(super) async fn adopt(
    fleet: &mut Fleet, proposal: &ReviewedProposal, audit_for: Duration,
) -> Result<(), CliError> {
    validate(fleet, proposal).await?;
    // An interrupted step is rolled back and repeated. New instances stay, because they may have
    // connections by now.
    let hosts = fleet.state.hosts.iter().map(|(node, host)| (node, &host.adoption));
    let grown =
        hosts.filter(|(_, host)| host.plan.instances.len() > host.confirmed_plan().instances.len());
    let grown = grown.map(|(node, host)| (node.clone(), host.plan.clone())).collect();
    fleet.store(&grown, false).await?;
    removal::remove(fleet, |node, service, old| proposal.keeps(node, service, old)).await?;
    let enforced = BTreeSet::from_iter(fleet.plans().into_values().flat_map(|plan| plan.enforced));
    let audited = &proposal.callees - &enforced;
    register(fleet, proposal, &audited).await?;
    redirect(fleet).await?;
    // A new replica of an enforced service may have callers of its own.
    let unproven = fleet.plans().into_values().flat_map(|plan| &callees_of(&plan) - &plan.enforced);
    let unproven = BTreeSet::from_iter(unproven);
    if !unproven.is_empty() {
        audit(fleet, &unproven, audit_for).await?;
        enforce(fleet, proposal, &unproven).await?;
    }
    close(fleet, proposal).await?;
    fleet.settle().await
}

/// Checks what can be checked without a change.
pub(super) async fn validate(
    fleet: &mut Fleet, proposal: &ReviewedProposal,
) -> Result<(), CliError> {
    apply_policy(fleet, proposal.policy(&BTreeSet::new())?, true).await?;
    let absent = proposal.hosts.keys().filter_map(|node| match fleet.state.hosts.get(node) {
        None => Some(format!("{node}: the mesh has no such node")),
        Some(host) => host.progress.is_none().then(|| checks::silence(node, host)),
    });
    let hint = "correct that, or take those hosts out of hosts.toml";
    stop("nothing was changed, because of these hosts", absent.collect(), hint)?;
    let hint = "keep its name and port, or undo the adoption first; with --force, its calls fail \
                until it is registered again";
    let cause = "nothing was changed, because these callers would lose their identity for a while";
    fleet.stop_unless_forced(cause, proposal.replaced_callers(&fleet.plans()), hint)?;
    // Hosts would stop redirecting such a service, and its policy would be replaced.
    let is_ours = |name: &_| {
        let mut all = fleet.state.hosts.values().map(|host| &host.adoption);
        all.any(|host| host.plan.instances.contains_key(name) || host.granted.contains(name))
    };
    let services = fleet.client.services(ReadOptions::consistent()).await?.value;
    let running =
        services.iter().filter(|service| service.instances > 0).map(|found| &found.service);
    let taken = running.filter(|name| proposal.callees.contains(*name) && !is_ours(*name));
    let hint = "give the adopted programs other names, in both files";
    stop("these services are in the mesh already", taken.map(ToString::to_string).collect(), hint)
}

/// Declares the instances and rules. No call to a new service is redirected yet.
async fn register(
    fleet: &mut Fleet, proposal: &ReviewedProposal, audited: &BTreeSet<ServiceName>,
) -> Result<(), CliError> {
    note("1/5 registering the services, and testing the paths between the hosts");
    let (before, started_at) = (fleet.plans(), Instant::now());
    let earlier = fleet.state.clone();
    let new = &proposal.callees - &before.values().flat_map(callees_of).collect();
    let observing = BTreeSet::from_iter(checks::reports(&fleet.state).map(|host| host.0.clone()));
    let pause = |node: &_, plan: &mut HostPlan| {
        plan.paused.extend(new.iter().filter(|_| observing.contains(node)).cloned());
    };
    fleet.store(&fleet.edited(pause), false).await?;
    let behind = fleet.wait_for(checks::behind).await?;
    stop("stopped, because these hosts have not followed", behind, "run this again")?;
    let applied = apply_policy(fleet, proposal.policy(audited)?, false).await?;
    let declare = |node: &_, plan: &mut HostPlan| {
        for (service, wanted) in proposal.hosts.get(node).into_iter().flatten() {
            let mut instance = wanted.clone();
            // A closed port loses exceptions only in the last step.
            if let Some(old) = plan.instances.get(service).filter(|_| plan.closed.contains(service))
            {
                instance.except_from.extend(&old.except_from);
            }
            plan.closed.retain(|closed| closed != service || !instance.public);
            plan.instances.insert(service.clone(), instance);
        }
    };
    // Calls that are on the mesh already may meet new rules, or get a new identity.
    let reports = checks::reports(&fleet.state).flat_map(|(_, host)| host.callees.keys().cloned());
    let carried = &(&reports.collect() | &proposal.callees) - &new;
    let known = &checks::calls(&earlier, &[Denied, Failed], &carried, KNOWN_FAILURES);
    let check = CallCheck { kinds: &[Denied, Failed], services: &carried, known, hint: RULE_HINT };
    let is_declared = fleet.edited(declare).is_empty();
    let result = match (is_declared, &applied) {
        (false, _) => fleet.try_change(declare, check).await,
        (true, Some(_)) => restart_audit(fleet).await.and(fleet.watch(started_at, check).await),
        (true, None) => fleet.settle().await,
    };
    roll_back_on_error(fleet, result, applied.filter(|_| new != proposal.callees)).await?;
    let broken = fleet.wait_for(checks::broken_paths).await?;
    let hint = "open that TCP port to the calling hosts in every firewall, and run this again";
    stop("stopped before any of these calls was moved", broken, hint)?;
    // Until now, the callers of a new replica may have connected directly.
    if is_declared { Ok(()) } else { restart_audit(fleet).await }
}

/// The audit counts from the last change of a plan. Calls before a remedy must not fail it.
async fn restart_audit(fleet: &mut Fleet) -> Result<(), CliError> {
    let adopted = fleet.plans().into_iter().filter(|(_, plan)| !plan.instances.is_empty());
    fleet.store(&adopted.take(1).collect(), false).await
}

async fn redirect(fleet: &mut Fleet) -> Result<(), CliError> {
    let plans = fleet.plans();
    let callers = checks::reports(&fleet.state).filter(|(node, progress)| {
        progress.callees.keys().any(|callee| plans[*node].paused.contains(callee))
    });
    let callers = Vec::from_iter(callers.map(|(node, _)| node.clone()));
    let services = &plans.into_values().flat_map(|plan| plan.paused).collect();
    let check = CallCheck { kinds: &[Failed, Denied], services, known: &[], hint: FAILURE_HINT };
    for batch in batches(&callers) {
        note(&format!("2/5 redirecting the calls of {}", comma_list(batch)));
        let resume = |node: &_, plan: &mut HostPlan| plan.paused.retain(|_| !batch.contains(node));
        fleet.try_change(resume, check).await?;
    }
    fleet.change(|_, plan| plan.paused.clear()).await
}

async fn audit(
    fleet: &mut Fleet, services: &BTreeSet<ServiceName>, audit_for: Duration,
) -> Result<(), CliError> {
    let elapsed = |fleet: &Fleet| Duration::from_millis(fleet.state.unchanged_ms).min(audit_for);
    let check = CallCheck { kinds: &[Audited, Plaintext], services, known: &[], hint: RULE_HINT };
    let (total, done) = (coarse(audit_for.as_millis() as u64), coarse(fleet.state.unchanged_ms));
    note(&format!(
        "3/5 auditing for {total}, since {done} ago; after Ctrl-C, run this again later"
    ));
    let so_far =
        |fleet: &Fleet| fleet.check_calls(Duration::from_millis(fleet.state.unchanged_ms), check);
    while elapsed(fleet) < audit_for && (fleet.force || so_far(fleet).is_ok()) {
        sleep((audit_for - elapsed(fleet)).min(AUDIT_POLL_INTERVAL)).await;
        fleet.refresh().await?;
    }
    fleet.settle().await?;
    let result = so_far(fleet);
    if result.is_err() {
        restart_audit(fleet).await?;
    }
    result
}

async fn enforce(
    fleet: &mut Fleet, proposal: &ReviewedProposal, services: &BTreeSet<ServiceName>,
) -> Result<(), CliError> {
    note("4/5 enforcing the rules");
    let applied = apply_policy(fleet, proposal.policy(&BTreeSet::new())?, false).await?;
    let check = CallCheck { kinds: &[Denied], services, known: &[], hint: RULE_HINT };
    let result = fleet.try_change(|_, plan| plan.enforced = callees_of(plan), check).await;
    roll_back_on_error(fleet, result, applied).await
}

/// Returns the services of `plan` that have a port.
fn callees_of(plan: &HostPlan) -> BTreeSet<ServiceName> {
    let listening = plan.instances.iter().filter(|(_, instance)| instance.port.is_some());
    listening.map(|(service, _)| service.clone()).collect()
}

async fn close(fleet: &mut Fleet, proposal: &ReviewedProposal) -> Result<(), CliError> {
    let close = |node: &NodeName, plan: &mut HostPlan, services: &[ServiceName]| {
        for service in services {
            let Some(instance) = proposal.instance(node, service) else { continue };
            plan.instances.insert(service.clone(), instance.clone());
            plan.closed
                .extend((instance.port.is_some() && !instance.public).then(|| service.clone()));
        }
    };
    let mut open = Vec::from_iter(proposal.callees.clone());
    let is_open = |service: &[_]| !fleet.edited(|node, plan| close(node, plan, service)).is_empty();
    open.retain(|service| is_open(std::slice::from_ref(service)));
    for batch in batches(&open) {
        note(&format!("5/5 closing {} to plaintext", comma_list(batch)));
        let services = &batch.iter().cloned().collect();
        let check = CallCheck { kinds: &[Plaintext], services, known: &[], hint: RULE_HINT };
        fleet.try_change(|node, plan| close(node, plan, batch), check).await?;
    }
    Ok(())
}

/// Returns the response if the policy has changed.
async fn apply_policy(
    fleet: &mut Fleet, text: String, dry_run: bool,
) -> Result<Option<ApplyResponse>, CliError> {
    let request = ApplyRequest {
        expected: None,
        files: vec![(POLICY_FILE.to_owned(), text)],
        prune: false,
        dry_run,
        message: "adopt the fleet".to_owned(),
        confirm_seconds: None,
    };
    let request = ScopedApplyRequest::new(request, Some(POLICY_SOURCE.to_owned()), false);
    let response = retry(async || fleet.client.apply_scoped_policy(&request).await).await?;
    let changes = response.added.len() + response.changed.len() + response.removed.len();
    fleet.has_changed |= changes > 0 && !dry_run;
    Ok((changes > 0).then_some(response))
}

async fn roll_back_on_error(
    fleet: &Fleet, result: Result<(), CliError>, applied: Option<ApplyResponse>,
) -> Result<(), CliError> {
    if let (Err(_), Some(ApplyResponse { version, .. })) = (&result, applied) {
        let request = RollbackRequest {
            version: version.saturating_sub(1),
            expected: Some(version),
            dry_run: false,
            message: "a step of the adoption failed".to_owned(),
            confirm_seconds: None,
        };
        match retry(async || fleet.client.rollback_policy(&request).await).await {
            Ok(_) => note("the policy of this step was rolled back"),
            Err(error) => note(&format!("warning: policy v{version} is not rolled back: {error}")),
        }
    }
    result
}

fn batches<T>(mut rest: &[T]) -> Vec<&[T]> {
    let (mut all, mut size) = (Vec::new(), 1);
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(size.min(rest.len()));
        all.push(batch);
        (rest, size) = (later, (2 * size).min(BATCH_MAX));
    }
    all
}
