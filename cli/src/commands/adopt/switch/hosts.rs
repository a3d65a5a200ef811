//! Changes the plans of hosts, waits for the hosts, and watches their calls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::adoption::{AdoptionChange, CallEventKind, FleetAdoption, HostPlan};
use mesh_core::api_routes::route;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::revision::Revision;
use mesh_net::client::{Client, ClientError, ErrorKind};
use tokio::time::{Instant, sleep};

use super::checks;
use crate::commands::adopt::fleet::GATHER_TIMEOUT;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::withdrawal::list;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the servers may be unavailable, as during an election.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// The number of plans in one request.
const BATCH_MAX: usize = 16;

pub(super) type Plans = BTreeMap<NodeName, HostPlan>;

/// The hosts of the mesh, as last seen.
pub(super) struct Fleet {
    pub(super) client: Client,
    pub(super) state: FleetAdoption,
    /// Whether this command has changed anything.
    pub(super) has_changed: bool,
    /// Whether to go on although calls fail.
    pub(super) force: bool,
    check_for: Duration,
    max_wait: Duration,
    /// The revision of the last change. A server that is behind it would show an older plan.
    written: Revision,
}

/// The calls that must not happen after a step.
#[derive(Clone, Copy)]
pub(super) struct CallCheck<'a> {
    pub(super) kinds: &'a [CallEventKind],
    pub(super) services: &'a BTreeSet<ServiceName>,
    /// The calls that were failing before the step.
    pub(super) known: &'a [String],
    pub(super) hint: &'a str,
}

impl Fleet {
    pub(super) async fn connect(
        context: &Context, check_for: Duration, max_wait: Duration, force: bool,
    ) -> Result<Self, CliError> {
        let client = context.client()?.with_timeout(GATHER_TIMEOUT);
        let response = client.route::<route::Adoption>().send(&()).await?;
        let (state, written) = (response.value, response.revision);
        Ok(Self { client, state, has_changed: false, force, check_for, max_wait, written })
    }

    pub(super) async fn refresh(&mut self) -> Result<(), CliError> {
        let deadline = Instant::now() + OUTAGE_MAX;
        while Instant::now() < deadline {
            let response = retry(async || self.client.route::<route::Adoption>().send(&()).await);
            let response = response.await?;
            if response.revision >= self.written {
                self.state = response.value;
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(CliError::Unavailable("the server has fallen behind; see `mesh status`".to_owned()))
    }

    /// Returns the confirmed plan of every host.
    pub(super) fn plans(&self) -> Plans {
        let all = self.state.hosts.iter();
        all.map(|(node, host)| (node.clone(), host.adoption.confirmed_plan().clone())).collect()
    }

    /// Returns the plans that `edit` changes, and those of hosts that are in a trial.
    pub(super) fn edited(&self, edit: impl Fn(&NodeName, &mut HostPlan)) -> Plans {
        let mut plans = self.plans();
        plans.retain(|node, plan| {
            edit(node, plan);
            let stored = &self.state.hosts[node].adoption;
            *plan != stored.plan || stored.fallback.is_some()
        });
        plans
    }

    /// Stores `plans`. Hosts end a plan that `is_trial` by themselves unless it is stored again.
    pub(super) async fn store(&mut self, plans: &Plans, is_trial: bool) -> Result<(), CliError> {
        for batch in Vec::from_iter(plans).chunks(BATCH_MAX) {
            let mut change = AdoptionChange::default();
            for (node, plan) in batch {
                // It may have been removed meanwhile.
                let Some(host) = self.state.hosts.get(*node) else { continue };
                let mut adoption = host.adoption.clone();
                adoption.fallback = is_trial.then(|| adoption.confirmed_plan().clone());
                adoption.plan.clone_from(plan);
                change.hosts.insert((*node).clone(), adoption);
            }
            let send = async || self.client.route::<route::ChangeAdoption>().send(&change).await;
            self.written = retry(send).await?.value.revision;
            self.has_changed = true;
        }
        if plans.is_empty() { Ok(()) } else { self.refresh().await }
    }

    /// Changes plans for good, and waits until all hosts have carried theirs out.
    pub(super) async fn change(
        &mut self, edit: impl Fn(&NodeName, &mut HostPlan),
    ) -> Result<(), CliError> {
        self.store(&self.edited(edit), false).await?;
        self.settle().await
    }

    /// Changes plans, and goes back if hosts do not follow or if calls fail the `check`.
    pub(super) async fn try_change(
        &mut self, edit: impl Fn(&NodeName, &mut HostPlan), check: CallCheck<'_>,
    ) -> Result<(), CliError> {
        let (plans, started_at) = (self.edited(edit), Instant::now());
        self.store(&plans, true).await?;
        if let Err(error) = self.watch(started_at, check).await {
            self.store(&self.edited(|_, _| ()), false).await?;
            self.wait_for(|fleet| checks::unsettled(fleet, false)).await?;
            note("this step was rolled back, and the earlier ones stay");
            return Err(error);
        }
        self.store(&plans, false).await
    }

    /// Checks the calls since `started_at`, until all hosts have followed for `check_for`.
    pub(super) async fn watch(
        &mut self, started_at: Instant, check: CallCheck<'_>,
    ) -> Result<(), CliError> {
        let count = |fleet: &_| checks::reports(fleet).map(|(_, host)| host.connections).sum();
        self.settle().await?;
        let (settled_at, before): (_, u64) = (Instant::now(), count(&self.state));
        loop {
            let is_last = settled_at.elapsed() >= self.check_for;
            self.refresh().await?;
            if is_last {
                self.settle().await?;
            }
            if is_last || !self.force {
                self.check_calls(started_at.elapsed(), check)?;
            }
            if is_last {
                let seen = count(&self.state).saturating_sub(before);
                note(&format!("    checked; new connections in the fleet meanwhile: {seen}"));
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if calls of the last `period` fail the `check`.
    pub(super) fn check_calls(
        &self, period: Duration, check: CallCheck<'_>,
    ) -> Result<(), CliError> {
        let mut found = checks::calls(&self.state, check.kinds, check.services, period);
        found.retain(|call| !check.known.contains(call));
        self.stop_unless_forced("stopped because of these calls", found, check.hint)
    }

    pub(super) async fn settle(&mut self) -> Result<(), CliError> {
        let all_needed = !self.force;
        let waiting = |fleet: &_| match checks::refusals(fleet).is_empty() {
            true => checks::unsettled(fleet, all_needed),
            false => Vec::new(),
        };
        let waiting = self.wait_for(waiting).await?;
        let hint = "correct hosts.toml or those hosts, and run this again";
        stop("hosts refuse their plan", checks::refusals(&self.state), hint)?;
        let hint = "run this again when they are back, or remove them with `mesh node remove`";
        stop("stopped, because these hosts have not followed", waiting, hint)
    }

    /// Waits up to `max_wait` until `find` finds nothing, and returns what it has found last.
    pub(super) async fn wait_for(
        &mut self, find: impl Fn(&FleetAdoption) -> Vec<String>,
    ) -> Result<Vec<String>, CliError> {
        let deadline = Instant::now() + self.max_wait;
        loop {
            let found = find(&self.state);
            if found.is_empty() || Instant::now() >= deadline {
                return Ok(found);
            }
            sleep(POLL_INTERVAL).await;
            self.refresh().await?;
        }
    }

    pub(super) fn stop_unless_forced(
        &self, cause: &str, found: Vec<String>, hint: &str,
    ) -> Result<(), CliError> {
        if self.force && !found.is_empty() {
            note(&format!("warning: going on despite this:{}", list(found.into_iter())));
            return Ok(());
        }
        stop(cause, found, hint)
    }
}

/// Fails if anything was `found`.
pub(super) fn stop(cause: &str, found: Vec<String>, hint: &str) -> Result<(), CliError> {
    if found.is_empty() {
        return Ok(());
    }
    Err(CliError::Refused(format!("{cause}:{}\n  hint: {hint}", list(found.into_iter()))))
}

/// Repeats a request, which must be safe to repeat, while the servers are unavailable.
pub(super) async fn retry<T>(
    request: impl AsyncFn() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let deadline = Instant::now() + OUTAGE_MAX;
    loop {
        match request().await {
            Err(error)
                if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unknown)
                    && Instant::now() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}
