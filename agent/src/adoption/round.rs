//! One round of adoption: observe, make the host match its plan, and report. It blocks the thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::adoption::{
    AdoptedInstance, AdoptionReport, CallEventKind, CallEvents, HostAdoption, HostPlan,
    Observations,
};
use mesh_core::api::Condition;
use mesh_core::intercept::{ClosedPorts, HelperRequest};
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_proxy::Withdrawal;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::helper::HelperClient;
use super::instances::{add_firewall_effects, arrivals, check_port, find_conflict, is_excepted};
use super::observer::Observer;
use super::strangers::Strangers;
use super::{AdoptionDeps, jobs, plaintext};
use crate::firewall::HostConsent;
use crate::flows::refusal;
use crate::registry::{HostCommand, Instance};

const FILE_NAME: &str = "adoption";
const FILE_BYTES_MAX: u64 = 64 << 20;
/// How often observations are saved. A new call or plan is saved at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How long status shows a refused client, and how many it shows.
const REFUSAL_SHOWN_MS: u64 = 120_000;
const REFUSALS_SHOWN_MAX: usize = 8;

/// The time that callers get to redirect a service which has come back after an opt-out.
const REDIRECT_TIME: Duration = Duration::from_secs(15);

/// What outlasts the process. Only the observations cannot be fetched again.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    adoption: HostAdoption,
    /// The instances that this task has declared.
    added: BTreeMap<ServiceName, AdoptedInstance>,
    /// The services whose ports are closed, and since when.
    closed: BTreeMap<ServiceName, UnixMillis>,
    observations: Observations,
    strangers: Strangers,
    events: CallEvents,
    jobs_run: BTreeSet<String>,
}

pub(super) struct Adopter {
    deps: AdoptionDeps,
    stored: Stored,
    /// `None` while something must be saved soon.
    saved_at: Option<Instant>,
    /// `None` unless root has opted in.
    observer: Option<Observer>,
    helper: HelperClient,
    /// The services that root's opt-out has dropped, and since when each is registered again.
    returning: BTreeMap<ServiceName, Option<Instant>>,
}

impl Adopter {
    pub(super) fn open(deps: AdoptionDeps) -> Self {
        let stored = match files::read_checked(&deps.data_dir.join(FILE_NAME), FILE_BYTES_MAX) {
            Ok(bytes) => msgpack::from_slice(&bytes).map_err(|error| Chain(&error).to_string()),
            Err(error) if error.is_not_found() => Ok(Stored::default()),
            Err(error) => Err(Chain(&error).to_string()),
        };
        let stored = stored.unwrap_or_else(|error| {
            tracing::error!("cannot load what adoption has observed, so it starts again: {error}");
            Stored::default()
        });
        let (helper, returning) = Default::default();
        Self { deps, stored, saved_at: None, observer: None, helper, returning }
    }

    /// Saves the calls since the last round too, which at shutdown are the last calls of all units.
    pub(super) fn close(mut self) {
        self.save();
        if self.observer.is_some() {
            self.observe(HostConsent::read(&self.deps.adoption.etc).as_ref());
            self.save();
        }
    }

    fn save(&mut self) {
        let path = self.deps.data_dir.join(FILE_NAME);
        self.saved_at = Some(Instant::now());
        if self.stored == Stored::default() {
            let _absent = std::fs::remove_file(path);
        } else if let Ok(bytes) = msgpack::to_vec(&self.stored)
            && let Err(error) = files::write_checked(&path, &bytes)
        {
            tracing::error!("cannot save what adoption has observed: {}", Chain(&error));
        }
    }

    /// Returns the adopted services that are leaving the mesh, whose ports must be open.
    pub(super) fn withdrawn(&self) -> BTreeSet<ServiceName> {
        let local = self.deps.config_store.destinations();
        self.stored.added.keys().filter(|service| local.is_withdrawn(service)).cloned().collect()
    }

    pub(super) fn run_round(mut self) -> Self {
        let is_opted_in = HostConsent::is_given(&self.deps.adoption.etc);
        let fetched = self.deps.adoption.plan.borrow().clone();
        let dropped = fetched.as_ref().filter(|_| !is_opted_in).map(HostAdoption::confirmed_plan);
        if let Some(plan) = dropped {
            self.returning = plan.closed.iter().map(|service| (service.clone(), None)).collect();
        }
        self.returning.retain(|_, since| since.is_none_or(|at| at.elapsed() < REDIRECT_TIME));
        let warnings = dropped.map(plaintext::after_opt_out).unwrap_or_default();
        self.deps.status_registry.report_all("opt-out", warnings);
        if !is_opted_in && self.stored == Stored::default() {
            return self;
        }
        let adoption = if is_opted_in { fetched } else { Some(HostAdoption::default()) };
        if let Some(adoption) = adoption.filter(|adoption| *adoption != self.stored.adoption) {
            (self.stored.adoption, self.saved_at) = (adoption, None);
        }
        let plan = self.stored.adoption.active_plan(now()).clone();
        let consent = HostConsent::read(&self.deps.adoption.etc);
        let is_awaited = self.deps.adoption.report.receiver_count() > 0;
        let mut report = self.observe(consent.as_ref());
        self.apply(&plan, consent.as_ref(), &mut report);
        self.add_progress(&plan, consent.as_ref(), &mut report);
        let mut conditions = self.conditions(&report);
        if !is_opted_in && self.stored.added.is_empty() && self.stored.closed.is_empty() {
            (self.stored, self.observer, self.helper) = Default::default();
            (self.saved_at, conditions) = (None, Vec::new());
        }
        if self.saved_at.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL) {
            self.save();
        }
        self.deps.status_registry.report_all("adoption", conditions);
        if is_awaited {
            let adopted = self.stored.added.values().filter_map(|added| added.port).collect();
            self.stored.strangers.hide(&mut report.observations, &adopted);
            add_firewall_effects(&mut report, &adopted, &mut self.helper);
            self.deps.adoption.report.send_replace(Arc::new(report));
        }
        self
    }

    fn observe(&mut self, consent: Option<&HostConsent>) -> AdoptionReport {
        let (mut report, declared) = (AdoptionReport::default(), self.declared());
        let root = self.deps.cgroup_root.as_deref();
        let observer = self.observer.get_or_insert_with(|| Observer::new(root));
        report.observations = self.stored.observations.clone();
        observer.adopted_ports =
            self.stored.added.values().filter_map(|added| added.port).collect();
        let observed = observer.observe(
            &mut self.helper,
            consent,
            &declared,
            &self.deps.config_store,
            &mut report,
        );
        report.error = observed.err().map(|error| format!("nothing is recorded: {error}"));
        let has_run = |unit: &str| observer.cgroups.iter().any(|names| names.has_started(unit));
        let run = jobs::units().into_iter().filter(|(_, unit)| has_run(unit));
        self.stored.jobs_run.extend(run.map(|(job, _)| job));
        report.unseen_jobs = jobs::unseen(&self.stored.jobs_run, report.observations.observed_ms);
        if report.error.is_none() {
            self.count_plaintext(consent, &report.observations);
        }
        let Stored { added, closed, observations, strangers, .. } = &mut self.stored;
        strangers.update(observations, &report.observations, |server, client| {
            let mut closed = closed.keys().filter_map(|service| added.get(service));
            closed.any(|port| port.listens_at(server) && !is_excepted(port, consent, client))
        });
        // The next process could not name a job that has ended by then.
        let count = |all: &Observations| all.calls.values().map(BTreeMap::len).sum::<usize>();
        if count(&report.observations) > count(&self.stored.observations) {
            self.saved_at = None;
        }
        self.stored.observations = report.observations.clone();
        report
    }

    /// Adds the direct connections since the last round to the traffic statistics.
    fn count_plaintext(&self, consent: Option<&HostConsent>, latest: &Observations) {
        let listening = self.stored.added.iter().filter(|(_, instance)| instance.port.is_some());
        for (service, instance) in listening {
            let mut counts = BTreeMap::<_, u64>::new();
            for (server, client, seen) in arrivals(instance, latest) {
                let clients = self.stored.observations.admitted.get(&server);
                let known = clients.and_then(|all| all.get(&client)).map_or(0, |old| old.count);
                *counts.entry(client).or_default() += seen.count.saturating_sub(known);
            }
            let is_closed = self.stored.closed.contains_key(service);
            let is_refused = |client| is_closed && !is_excepted(instance, consent, client);
            self.deps.plaintext_flows.add_adopted(service.as_str(), counts, is_refused);
        }
    }

    /// Returns the instances of this host that adoption has not added.
    fn declared(&self) -> Vec<Arc<Instance>> {
        let is_added = |instance: &Instance| {
            self.stored.added.contains_key(instance.id.as_str())
                && instance.source.starts_with(&self.deps.data_dir)
        };
        let host = self.deps.host.borrow();
        host.instances.values().filter(|instance| !is_added(instance)).cloned().collect()
    }

    /// A port opens before its instance goes, and the proxy knows an instance as adopted for as
    /// long as it is declared.
    fn apply(
        &mut self, plan: &HostPlan, consent: Option<&HostConsent>, report: &mut AdoptionReport,
    ) {
        let wanted = self.accept(plan, consent, report);
        for service in plan.leaving.iter().filter(|service| wanted.contains_key(*service)) {
            Withdrawal::new(&self.deps.config_store, Some(service)).renew();
        }
        if let Err(error) = self.close_ports(plan, &wanted) {
            tracing::error!("cannot open or close the adopted ports: {error}");
            return report.progress.pending.push(format!("cannot open or close ports: {error}"));
        }
        let before = self.stored.added.clone();
        self.stored.added.extend(wanted.clone());
        if self.stored.added != before {
            self.save();
        }
        self.tell_proxy(plan);
        for service in before.keys().filter(|service| !wanted.contains_key(*service)) {
            let Ok(instance) = service.as_str().parse() else { continue };
            // It fails if the instance is gone already.
            if self.command(|reply| HostCommand::Remove { instance, reply }).is_some() {
                self.stored.added.remove(service);
                self.saved_at = None;
            }
        }
        for (service, instance) in &wanted {
            // Status would otherwise advise to bind the port to loopback.
            let mut declared = instance.clone();
            declared.public = instance.port.is_some() && !self.stored.closed.contains_key(service);
            let known = self.deps.host.borrow().instances.get(service.as_str()).cloned();
            let is_declared = known.is_some_and(|known| known.public == declared.public);
            let text = declared.service_file(service);
            if (!is_declared || before.get(service) != Some(instance))
                && let Some(Err(error)) = self.command(|reply| HostCommand::Add { text, reply })
            {
                report.progress.refusals.push(format!("{service} is not adopted: {error}"));
                self.stored
                    .added
                    .extend(before.get(service).map(|old| (service.clone(), old.clone())));
            }
        }
        self.tell_proxy(plan);
    }

    /// Returns the instances of `plan` that this host accepts, and reports the others.
    fn accept(
        &mut self, plan: &HostPlan, consent: Option<&HostConsent>, report: &mut AdoptionReport,
    ) -> BTreeMap<ServiceName, AdoptedInstance> {
        let (mut wanted, declared) = (plan.instances.clone(), self.declared());
        wanted.retain(|service, instance| {
            let listener = |instance: &AdoptedInstance| (instance.port, instance.address);
            let is_new = self.stored.added.get(service).map(listener) != Some(listener(instance));
            let cause = match (consent, instance.port) {
                (Some(root), Some(port)) if root.protects(port) => {
                    Some(format!("port {port} is that of SSH or the mesh, or is excepted"))
                }
                (None, _) if is_new => Some("intercept.toml cannot be read".to_owned()),
                _ => find_conflict(service, instance, &declared, report),
            };
            let check = || check_port(instance, &report.observations, &mut self.helper);
            let cause = if is_new { cause.or_else(check) } else { cause };
            let Some(cause) = cause else { return true };
            report.progress.refusals.push(format!("{service} is not adopted: {cause}"));
            false
        });
        wanted
    }

    fn close_ports(
        &mut self, plan: &HostPlan, wanted: &BTreeMap<ServiceName, AdoptedInstance>,
    ) -> std::io::Result<()> {
        let (mut ports, mut closed) = (ClosedPorts::default(), BTreeMap::new());
        let open = &self.withdrawn() | &self.returning.keys().cloned().collect();
        for service in plan.closed.difference(&open) {
            if let Some(instance @ AdoptedInstance { port: Some(port), public: false, .. }) =
                wanted.get(service)
            {
                ports.insert(*port, instance.address, &instance.except_from);
                // The earlier calls of a client that has lost its exception were not refused.
                let old = self.stored.added.get(service);
                let is_same = old.is_some_and(|old| old.except_from == instance.except_from);
                let since = self.stored.closed.get(service).filter(|_| is_same);
                let since = since.copied().unwrap_or_else(now);
                closed.insert(service.clone(), since);
            }
        }
        if !closed.is_empty() || !self.stored.closed.is_empty() || self.saved_at.is_none() {
            self.helper.ask(&HelperRequest::ClosePorts(ports))?;
        }
        if self.stored.closed != closed {
            (self.stored.closed, self.saved_at) = (closed, None);
        }
        Ok(())
    }

    fn tell_proxy(&self, plan: &HostPlan) {
        let Stored { added, observations, closed, .. } = &self.stored;
        let clients = |instance| arrivals(instance, observations).map(|found| found.1).collect();
        let adopted = added.iter().map(|(service, instance)| (service.clone(), clients(instance)));
        let closed = closed.keys().cloned().collect();
        self.deps.config_store.set_adoption(plan, &adopted.collect(), &closed);
    }

    /// Returns the reply to a command, or `None` if the agent is stopping.
    fn command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> HostCommand) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        self.deps.commands.blocking_send(command(reply)).ok()?;
        replied.blocking_recv().ok()
    }

    fn add_progress(
        &mut self, plan: &HostPlan, consent: Option<&HostConsent>, report: &mut AdoptionReport,
    ) {
        let (store, progress) = (&self.deps.config_store, &mut report.progress);
        let (status, snapshot) = (self.deps.status_registry.status(), store.load());
        let mut dialed = BTreeMap::new();
        for (server, seen) in report.observations.calls.values().flatten() {
            *dialed.entry(*server).or_default() += seen.count;
        }
        let lost = self.observer.as_mut().map(Observer::lost_calls).unwrap_or_default();
        self.stored.events.merge(store.report_adoption(&dialed, &lost, progress));
        let mut events = self.stored.events.clone();
        progress.revision = self.stored.adoption.revision;
        progress.pending.extend(report.error.clone());
        for (service, instance) in &self.stored.added {
            let is_ready = status.instances.contains_key(service.as_str())
                && !status.uncertified().contains(&service.as_str())
                && snapshot.access.contains_key(service);
            let is_claimed =
                || !Withdrawal::new(store, Some(service)).claimed_services().is_empty();
            if let Some(cause) = status.refused.get(service.as_str()) {
                progress.pending.push(format!("{service} is not registered: {cause}"));
            } else if !is_ready {
                progress.pending.push(format!("{service} lacks its certificate or its rules"));
            } else if let Some(since) = self.returning.get_mut(service) {
                since.get_or_insert_with(Instant::now);
                progress.pending.push(format!("the callers of {service} are being redirected"));
            } else if plan.leaving.contains(service) && is_claimed() {
                progress.pending.push(format!("the callers of {service} have not been told"));
            }
            if instance.port.is_some_and(|port| report.listeners.keys().all(|at| at.port() != port))
            {
                progress.stopped.insert(service.clone());
            }
            for (_, client, seen) in arrivals(instance, &report.observations) {
                if !is_excepted(instance, consent, client) {
                    let (service, client) = (service.clone(), client.to_string());
                    events.add(CallEventKind::Plaintext, service, client, seen.last);
                }
            }
        }
        progress.events = events.list(now());
    }

    /// The servers turn a refusal into a warning if the client is a host of the mesh.
    fn conditions(&self, report: &AdoptionReport) -> Vec<Condition> {
        let refused = report.progress.events.iter().filter(|event| {
            let closed_for =
                self.stored.closed.get(&event.service).map_or(0, |at| now().since(*at));
            event.kind == CallEventKind::Plaintext
                && event.age_ms < closed_for.min(REFUSAL_SHOWN_MS)
        });
        let refused = refused.take(REFUSALS_SHOWN_MAX).filter_map(|event| {
            let (service, client) = (&event.service, event.peer.parse().ok()?);
            let message = format!(
                "the adopted port of {service} refused {client}; to admit that client, adopt its \
                 host or list it in except_from in hosts.toml"
            );
            Some(refusal(service, client, message))
        });
        let stalled = report.error.iter().map(|cause| (cause, remedy::start_helper()));
        let ignored =
            report.progress.refusals.iter().map(|cause| (cause, remedy::correct_proposal()));
        let faults = stalled.chain(ignored).map(|(cause, fix)| {
            Condition::warning("adoption_failed", None, cause.clone(), fix.into())
        });
        let open = self.stored.added.iter().filter(|(service, instance)| {
            instance.port.is_some()
                && !instance.public
                && !self.stored.closed.contains_key(*service)
        });
        let open = Vec::from_iter(open.map(|(service, _)| service.as_str())).join(", ");
        let unfinished = (!open.is_empty()).then(|| {
            let message = format!("these adopted services still take plaintext: {open}");
            Condition::warning(
                "adoption_unfinished",
                None,
                message,
                remedy::finish_adoption().into(),
            )
        });
        let changing = plaintext::at_changing_ports(&self.deps.config_store, &report.observations);
        faults.chain(unfinished).chain(refused).chain(changing).collect()
    }
}
