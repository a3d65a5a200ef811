//! A model of services on shared hosts. Each request is played through the graph of calls, and what
//! the agents would report of it goes to the real monitor and the real diagnosis.

use std::collections::BTreeMap;

use crate::api::{AgentStatus, Event, Incident};
use crate::catalog::Liveness;
use crate::command::CommandKind;
use crate::diagnosis::{IncidentMemory, Observed, RecentTraffic, diagnose, find_causes};
use crate::evidence::simulation::Random;
use crate::evidence::{
    AttemptOutcome, ExchangeReport, HostReadings, InstanceReadings, LinkReadings, Monitor, Sample,
};
use crate::state::ClusterState;
use crate::testing::{self, World, name};
use crate::time::UnixMillis;

pub(super) const SLOT_MS: u64 = ExchangeReport::EVERY_MS;
/// The slots after which the servers notice that an agent's stream has ended, and its lease
/// expires.
const STREAM_SLOTS: u64 = 3;
const LEASE_SLOTS: u64 = 6;

type Outcome = Option<(AttemptOutcome, u8)>;

/// What is wrong with an instance, or with the calls on one edge.
#[derive(Clone, Copy, Default)]
pub(super) struct Defect {
    pub(super) share: f64,
    pub(super) outcome: Outcome,
    pub(super) delay_us: f64,
}

pub(super) struct Instance {
    pub(super) host: usize,
    pub(super) defect: Defect,
    /// It is killed for memory once in this many slots, and is down for a part of each.
    pub(super) kill_slots: Option<u64>,
    pub(super) has_new_program: bool,
}

pub(super) struct Edge {
    pub(super) to: usize,
    /// The calls for each request that the caller gets.
    pub(super) calls: f64,
    timeout_us: f64,
    /// Whether the caller fails if the call does.
    pub(super) is_needed: bool,
    pub(super) defect: Defect,
}

#[derive(Default)]
pub(super) struct Service {
    pub(super) instances: Vec<Instance>,
    pub(super) edges: Vec<Edge>,
    /// The requests per second that come from outside the mesh.
    pub(super) visitors: f64,
    /// The requests per second in all, and the number above which they queue.
    pub(super) rate: f64,
    capacity: f64,
    median_us: f64,
    errors: f64,
    pub(super) is_tcp: bool,
    /// It responds promptly, with this many bytes that its callers cannot use.
    pub(super) garbage: Option<u64>,
    /// The requests of the previous slot and of this one.
    served: [u64; 2],
    version: u64,
}

#[derive(Default)]
pub(super) struct Host {
    pub(super) dead_since: Option<u64>,
    pub(super) is_drained: bool,
    pub(super) defect: Defect,
    pub(super) cpu_pressure: u8,
    pub(super) kills_job: bool,
    /// Whether its kernel measures pressure, and its agent finds the cgroups.
    pub(super) has_readings: bool,
}

/// The calling host and service, and the service, instance and route that is called.
type Series = (usize, usize, usize, usize, usize);

pub(super) struct Fleet {
    pub(super) random: Random,
    pub(super) services: Vec<Service>,
    pub(super) hosts: Vec<Host>,
    /// The pairs of hosts between which packets are lost.
    pub(super) lossy: Vec<[usize; 2]>,
    /// The share of the calls between those that wait for a retransmission.
    pub(super) delayed_by_loss: f64,
    /// What multiplies the visitors.
    pub(super) load: f64,
    pub(super) slot: u64,
    pub(super) monitor: Monitor,
    world: World,
    events: Vec<Event>,
    memory: IncidentMemory,
    samples: BTreeMap<Series, Sample>,
}

pub(super) fn service_name(service: usize) -> String {
    format!("s{service}")
}

pub(super) fn host_name(host: usize) -> String {
    format!("h{host}")
}

impl Fleet {
    pub(super) fn new(seed: u64, size: usize) -> Self {
        let mut random = Random::new(seed);
        let (host_count, entries) = ((size / 2).max(3), size.div_ceil(8));
        let mut services = Vec::<Service>::new();
        for at in 0..size {
            let (is_entry, is_tcp) = (at < entries, at > entries && random.unit() < 0.25);
            let (first, count) =
                (random.below(host_count), 1 + random.below(3 - usize::from(is_tcp)));
            let step = 1 + random.below((host_count / 3).max(1));
            let instance = |number| Instance {
                host: (first + number * step) % host_count,
                defect: Defect::default(),
                kill_slots: None,
                has_new_program: false,
            };
            let visitors = if is_entry { random.between(4.0, 12.0) } else { 0.0 };
            let mut rate = visitors;
            let parents = Vec::from_iter((0..at).filter(|other| !services[*other].is_tcp));
            for _ in 0..if is_entry { 0 } else { 1 + random.below(2 + usize::from(is_tcp)) } {
                let parent = &mut services[parents[random.below(parents.len())]];
                if parent.edges.iter().all(|edge| edge.to != at) {
                    let calls = (random.between(2.0, 8.0) / parent.rate).min(1.0);
                    let (timeout_us, is_needed) =
                        (random.between(2e6, 4.5e6), random.unit() < 0.85);
                    parent.edges.push(Edge {
                        to: at,
                        calls,
                        timeout_us,
                        is_needed,
                        defect: Defect::default(),
                    });
                    rate += calls * parent.rate;
                }
            }
            services.push(Service {
                instances: (0..count).map(instance).collect(),
                visitors,
                rate,
                capacity: rate * random.between(3.5, 5.0) + 10.0,
                median_us: if is_tcp {
                    random.between(300.0, 3e3)
                } else {
                    random.between(1e3, 2e4)
                },
                errors: random.between(1e-5, 1e-3),
                is_tcp,
                ..Service::default()
            });
        }
        let host = |_| Host { has_readings: random.unit() < 0.85, ..Host::default() };
        let mut fleet = Self {
            hosts: (0..host_count).map(host).collect(),
            random,
            services,
            lossy: Vec::new(),
            delayed_by_loss: 0.7,
            load: 1.0,
            slot: 0,
            monitor: Monitor::default(),
            world: World::new(),
            events: Vec::new(),
            memory: IncidentMemory::default(),
            samples: BTreeMap::new(),
        };
        fleet.world.level(3);
        (0..host_count).for_each(|host| fleet.world.node(&host_name(host), &["*"], host as u8 + 1));
        (0..size).for_each(|service| fleet.release(service, true));
        // The fleet has run like this for a long time.
        fleet.world.at = fleet.world.at.plus(7_200_000 + 2_000);
        fleet
    }

    pub(super) fn now(&self) -> UnixMillis {
        self.world.at
    }

    /// Returns the services that call `service`, each with the index of its edge.
    pub(super) fn callers(&self, service: usize) -> Vec<(usize, usize)> {
        let edge = |(at, caller): (usize, &Service)| {
            Some((at, caller.edges.iter().position(|edge| edge.to == service)?))
        };
        self.services.iter().enumerate().filter_map(edge).collect()
    }

    pub(super) fn apply(&mut self, by: &crate::trust::Principal, command: CommandKind) {
        let before = self.world.state.clone();
        (self.world.index, self.world.at) = (self.world.index + 1, self.world.at.plus(1));
        let command = crate::command::Command { at: self.world.at, by: by.clone(), kind: command };
        let outcome = self.world.state.apply(self.world.index, &command);
        assert!(!matches!(outcome, crate::command::Outcome::Rejected(_)), "{outcome:?}");
        self.events.extend(self.world.state.events_since(&before).iter().map(|it| it.event()));
        self.events.drain(..self.events.len().saturating_sub(1_000));
    }

    /// Deploys new code. Without a version label, only the agents can tell.
    pub(super) fn release(&mut self, service: usize, is_labelled: bool) {
        self.services[service].version += 1;
        for at in 0..self.services[service].instances.len() {
            let Service { instances, version, .. } = &mut self.services[service];
            instances[at].has_new_program = !is_labelled;
            let (host, version) = (host_name(instances[at].host), version.to_string());
            let id = format!("s{service}-{at}");
            let spec = testing::spec(&id, &service_name(service), &[("version", &version)]);
            if is_labelled {
                self.apply(&testing::agent(&host), testing::sync(&host, vec![spec], &[]));
            }
        }
    }

    /// Applies a policy file that changes each of `services`.
    pub(super) fn change_policy(&mut self, services: &[usize]) {
        let rule = |service: &usize| {
            format!("[[allow.s{service}]]\nname = \"r{}\"\nfrom = [\"*\"]\n", self.world.index)
        };
        let text = String::from_iter(services.iter().map(rule));
        let file = testing::file(&format!("s{}.toml", services[0]), &text);
        self.apply(&testing::admin(), testing::files(vec![file], &[]));
    }

    pub(super) fn drain(&mut self, host: usize, is_drained: bool) {
        self.hosts[host].is_drained = is_drained;
        let reason = is_drained.then(|| "patching".to_owned());
        let drain = crate::command::DrainNode1 { node: name(&host_name(host)), reason };
        self.apply(&testing::admin(), CommandKind::DrainNode1(drain));
    }

    pub(super) fn boot(&mut self, host: usize) {
        self.hosts[host].dead_since = None;
        self.apply(&testing::server(), testing::set_liveness(&host_name(host), Liveness::Alive));
    }

    fn has_been_dead(&self, host: usize, slots: u64) -> bool {
        self.hosts[host].dead_since.is_some_and(|since| self.slot >= since + slots)
    }

    /// Lets a slot pass.
    pub(super) fn step(&mut self) {
        self.world.at = self.world.at.plus(SLOT_MS);
        self.slot += 1;
        for host in 0..self.hosts.len() {
            if self.hosts[host].dead_since == self.slot.checked_sub(LEASE_SLOTS).or(Some(u64::MAX))
            {
                let gone = testing::set_liveness(&host_name(host), Liveness::Gone);
                self.apply(&testing::server(), gone);
            }
        }
        for entry in 0..self.services.len() {
            let mean = self.services[entry].visitors * self.load * SLOT_MS as f64 / 1000.0;
            let instances = 0..self.services[entry].instances.len();
            let host = |at: &usize| &self.hosts[self.services[entry].instances[*at].host];
            let up = instances.filter(|at| host(at).dead_since.is_none() && !host(at).is_drained);
            let up = Vec::from_iter(up);
            for _ in 0..if up.is_empty() || mean == 0.0 { 0 } else { self.random.poisson(mean) } {
                let instance = up[self.random.below(up.len())];
                self.serve(entry, instance);
            }
        }
        self.services.iter_mut().for_each(|service| service.served = [service.served[1], 0]);
        self.report();
    }

    /// Plays one request on an instance. Returns how it ends, and its time.
    fn serve(&mut self, service: usize, instance: usize) -> (Outcome, f64) {
        let (own, random) = (&mut self.services[service], &mut self.random);
        own.served[1] += 1;
        let Instance { host, defect, .. } = own.instances[instance];
        let mut us = own.median_us * (0.5 * random.normal()).exp();
        if own.served[0] as f64 > own.capacity * SLOT_MS as f64 / 1000.0 {
            us += random.between(4e5, 1e6);
        }
        let is_unlucky = !own.is_tcp && random.unit() < own.errors;
        let mut outcome = is_unlucky.then_some((AttemptOutcome::ServerError, 0));
        for defect in [defect, self.hosts[host].defect] {
            if random.unit() < defect.share {
                outcome = outcome.or(defect.outcome.filter(|_| !own.is_tcp));
                us += defect.delay_us * (0.2 * random.normal()).exp();
            }
        }
        for edge in 0..self.services[service].edges.len() {
            let Edge { calls, is_needed, to, .. } = self.services[service].edges[edge];
            for _ in 0..(calls + self.random.unit()) as usize {
                let (result, time) = self.call(service, host, edge);
                us += time;
                let passed = match result {
                    refusal @ Some((AttemptOutcome::ClientError, _)) => refusal,
                    None if self.services[to].garbage.is_none() => None,
                    _ => Some((AttemptOutcome::ServerError, 0)),
                };
                outcome = outcome.or(passed.filter(|_| is_needed));
            }
        }
        (outcome, us)
    }

    /// Plays one call of `service` from the host `from`, as its agent makes it.
    fn call(&mut self, service: usize, from: usize, edge: usize) -> (Outcome, f64) {
        let Edge { to, timeout_us, defect, .. } = self.services[service].edges[edge];
        let all = self.services[to].instances.iter().enumerate();
        let usable = all.filter(|(_, it)| {
            !self.hosts[it.host].is_drained && !self.has_been_dead(it.host, LEASE_SLOTS)
        });
        let mut usable = Vec::from_iter(usable.map(|(at, it)| (at, it.host, it.kill_slots)));
        let (route, mut failure) = (self.random.below(2), AttemptOutcome::NoEndpoint);
        let series = |instance| (from, service, to, instance, route);
        if self.random.unit() < defect.share
            && defect.outcome == Some((AttemptOutcome::InjectedFault, 0))
        {
            (failure, usable) = (AttemptOutcome::InjectedFault, Vec::new());
        }
        while !usable.is_empty() {
            let (instance, host, kill_slots) = usable.swap_remove(self.random.below(usable.len()));
            let is_down = kill_slots.is_some_and(|slots| self.slot % slots < slots.div_ceil(2));
            if is_down || self.has_been_dead(host, STREAM_SLOTS) {
                self.record(series(instance), Some((AttemptOutcome::Unreachable, 0)), 0.0);
                failure = AttemptOutcome::ConnectFailed;
                continue;
            }
            let (mut outcome, mut us) = match self.hosts[host].dead_since {
                Some(_) => (None, f64::MAX),
                None => self.serve(to, instance),
            };
            if self.random.unit() < defect.share {
                outcome = outcome.or(defect.outcome);
            }
            if self.is_lossy(from, host) && self.random.unit() < self.delayed_by_loss {
                us += self.random.between(3e5, 1.5e6);
            }
            if us > timeout_us {
                (outcome, us) = (Some((AttemptOutcome::Abandoned, 0)), timeout_us);
            }
            self.record(series(instance), outcome, us);
            return (outcome, us);
        }
        self.record(series(usize::MAX), Some((failure, 0)), 0.0);
        (Some((failure, 0)), 0.0)
    }

    fn is_lossy(&self, a: usize, b: usize) -> bool {
        self.lossy.iter().any(|path| *path == [a, b] || *path == [b, a])
    }

    fn record(&mut self, series: Series, outcome: Outcome, us: f64) {
        let (callee, sample) = (&self.services[series.2], self.samples.entry(series).or_default());
        match outcome {
            Some(outcome) => sample.record(outcome, 1),
            None => sample.count += 1,
        }
        if outcome.is_none_or(|(outcome, _)| outcome == AttemptOutcome::Abandoned) {
            sample.time.record(us as u64);
            sample.time_us += us as u64;
        }
        let usual = self.random.between(100.0, 300.0) as u64;
        sample.received += callee.garbage.filter(|bytes| *bytes > 0).unwrap_or(usual);
        sample.sent += if callee.is_tcp { 50 } else { 0 };
    }

    fn report(&mut self) {
        let mut reports = Vec::from_iter((0..self.hosts.len()).map(|host| self.readings(host)));
        for ((from, caller, to, instance, route), mut sample) in std::mem::take(&mut self.samples) {
            let (report, callee) = (&mut reports[from], &self.services[to]);
            if let Some(Instance { host, .. }) = callee.instances.get(instance) {
                let (node, id) = (name(&host_name(*host)), name(&format!("s{to}-{instance}")));
                let mut link = LinkReadings::new(Clone::clone(&node));
                (link.segments, link.rtt_us) = (4 * sample.count as u32, 300);
                link.retransmitted = if self.is_lossy(from, *host) { link.segments / 4 } else { 0 };
                report
                    .readings
                    .iter_mut()
                    .for_each(|it| it.links.extend((*host != from).then(|| link.clone())));
                report.push_instance(name(&service_name(to)), node, id, sample.clone());
            }
            sample.remove_unreachable();
            let route = if callee.is_tcp { "" } else { ["GET /a", "POST /b"][route] };
            report.push_route(
                service_name(caller),
                name(&service_name(to)),
                route.to_owned(),
                sample,
            );
        }
        let now = self.now();
        for (report, _) in reports.iter().zip(&self.hosts).filter(|(_, it)| it.dead_since.is_none())
        {
            self.monitor.add(report, now);
        }
        self.monitor.step(now);
    }

    fn readings(&mut self, host: usize) -> ExchangeReport {
        let mut readings = HostReadings::default();
        for (at, service) in self.services.iter_mut().enumerate() {
            let own = service.instances.iter_mut().enumerate().filter(|(_, it)| it.host == host);
            for (number, instance) in own {
                let is_killed =
                    instance.kill_slots.is_some_and(|slots| self.slot.is_multiple_of(slots));
                let is_new = std::mem::take(&mut instance.has_new_program);
                if is_killed || is_new {
                    let mut unit = InstanceReadings::new(
                        name(&service_name(at)),
                        name(&format!("s{at}-{number}")),
                    );
                    (unit.oom_kills, unit.restarts) = (u32::from(is_killed), 1);
                    unit.new_program = is_new.then(|| "/opt/app".to_owned());
                    readings.oom_kills += unit.oom_kills;
                    readings.instances.push(unit);
                }
            }
        }
        readings.oom_kills += u32::from(self.hosts[host].kills_job);
        readings.pressure.cpu = self.hosts[host].cpu_pressure + self.random.below(15) as u8;
        let readings =
            if self.hosts[host].has_readings { readings } else { HostReadings::default() };
        ExchangeReport {
            readings: Some(readings),
            node: Some(name(&host_name(host))),
            ..ExchangeReport::default()
        }
    }

    /// Returns what `mesh status` would show.
    pub(super) fn incidents(&mut self) -> Vec<Incident> {
        let (now, state) = (self.now(), ClusterState::from(self.world.state.clone()));
        let agent = |(at, host): (usize, &Host)| AgentStatus {
            node: name(&host_name(at)),
            connected: !self.has_been_dead(at, STREAM_SLOTS),
            server: None,
            generation: 1,
            version: String::new(),
            seen: UnixMillis(
                now.0 - host.dead_since.map_or(0, |since| (self.slot - since) * SLOT_MS),
            ),
            report: crate::stream::Heartbeat1::default(),
            error: None,
            wanted: state.revision,
        };
        let agents = Vec::from_iter(self.hosts.iter().enumerate().map(agent));
        let called = (0..self.services.len()).filter(|at| self.services[*at].visitors == 0.0);
        let traffic = RecentTraffic {
            slots: Vec::new(),
            called: called.map(|at| name(&service_name(at))).collect(),
        };
        let (problems, symptoms) =
            (diagnose(&state, &agents, &traffic, |_| true), self.monitor.symptoms());
        let observed =
            Observed::new(&state, (&agents, &[]), (&traffic, &symptoms), &self.events, now);
        let current = find_causes(observed, &problems, |_| true);
        self.memory.update(observed, &current);
        self.memory.recall(current, now, |_| true)
    }
}
