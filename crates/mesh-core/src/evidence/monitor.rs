//! Follows every edge, route and instance of a mesh. State kind: *ephemeral*.
//!
//! An edge and each of its routes are compared with their own past. So is an instance, whose
//! symptom counts only if it is also worse than its siblings.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::baselines::{Baselines, EdgeBaseline, InstanceBaseline};
use super::cells::Cells;
use super::compare::evidence;
use super::facts::Hosts;
use super::pace::Pace;
use super::track::{Context, Kind, Onset, Past, SLOT_MS, Track};
use super::{Call, Change, ExchangeReport, InstanceSample, RouteSample, Sample, Symptom, Symptoms};
use crate::flow::OTHER;
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

/// The most edges, routes and instances that are followed, each. Further ones are not judged.
pub(super) const TRACKS_MAX: usize = 50_000;
const ROUTES_PER_EDGE_MAX: usize = 128;
/// A route or an instance is forgotten after this long without traffic.
const IDLE_MS: u64 = 3_600_000;
/// A service counts as a caller this long after its last exchange.
const CALLER_MS: u64 = 120_000;
const SYMPTOMS_MAX: usize = 4_000;
/// The evidence that an instance is worse than its siblings.
const SIBLING_EVIDENCE: f64 = 4.0;

/// An edge is listed this long after its last exchange, because a caller that fails may stop
/// calling.
const CALL_MS: u64 = 86_400_000;
const CALLS_MAX: usize = 10_000;
/// Sizes are compared once there are this many exchanges.
const SIZED_COUNT_MIN: u64 = 10;
/// After the servers have not run for this long, only the rates of edges are still usual.
const STALE_MS: u64 = 86_400_000;
/// What was learned before the clock was set back this far is in the future, and would never age.
const SET_BACK_MS: u64 = 60_000;

const HALF_HOUR_MS: u64 = 1_800_000;

/// Exchanges by service, node and instance.
pub type InstanceSamples = BTreeMap<(ServiceName, NodeName, InstanceId), Sample>;

/// Finds the symptoms in a stream of reports.
#[derive(Debug, Default)]
pub struct Monitor {
    edges: BTreeMap<(String, ServiceName), Edge>,
    instances: BTreeMap<ServiceName, BTreeMap<(NodeName, InstanceId), Track>>,
    /// All that each instance has done in this half hour and the one before, incidents included.
    served: [InstanceSamples; 2],
    cells: Cells,
    hosts: Hosts,
    route_count: usize,
    instance_count: usize,
    stepped_at: UnixMillis,
}

#[derive(Debug, Default)]
struct Edge {
    total: Track,
    routes: BTreeMap<String, Track>,
    pace: Pace,
    is_tcp: bool,
    /// The sizes of a request and of a reply before the caller had any symptom.
    usual_sizes: Option<Sizes>,
}

/// The mean bytes of an exchange.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    request: f64,
    reply: f64,
}

impl Sizes {
    fn of(sample: &Sample) -> Option<Self> {
        let mean = |bytes: u64| 1.0 + bytes as f64 / sample.count as f64;
        let is_known = sample.count >= SIZED_COUNT_MIN;
        is_known.then(|| Self { request: mean(sample.sent), reply: mean(sample.received) })
    }
}

impl Monitor {
    /// Creates a monitor that starts from what another has learned.
    pub fn resume(baselines: Baselines, now: UnixMillis) -> Self {
        let mut monitor = Self { stepped_at: now, ..Self::default() };
        if baselines.at > now.plus(SET_BACK_MS) {
            return monitor;
        }
        let is_stale = now.since(baselines.at) > STALE_MS;
        let track = |past| Track::resume(if is_stale { Past::default() } else { past }, now);
        for EdgeBaseline { src, dst, is_tcp, mut pace, total, routes } in baselines.edges {
            pace.resume(baselines.at, now);
            let routes = routes.into_iter().map(|(route, past)| (route, track(past))).collect();
            let edge = Edge { total: track(total), routes, pace, is_tcp, usual_sizes: None };
            monitor.edges.insert((src, dst), edge);
        }
        for InstanceBaseline { service, node, instance, past } in baselines.instances {
            monitor.instances.entry(service).or_default().insert((node, instance), track(past));
        }
        monitor
    }

    /// Returns what is usual.
    pub fn baselines(&self) -> Baselines {
        let past = |track: &Track| track.past().cloned().unwrap_or_default();
        let edges = self.edges.iter().map(|((src, dst), edge)| EdgeBaseline {
            src: src.clone(),
            dst: dst.clone(),
            is_tcp: edge.is_tcp,
            pace: edge.pace.clone(),
            total: past(&edge.total),
            routes: edge.routes.iter().map(|(route, track)| (route.clone(), past(track))).collect(),
        });
        let instances = self.instances.iter().flat_map(|(service, siblings)| {
            siblings.iter().map(move |(key, track)| {
                let (node, instance) = key.clone();
                InstanceBaseline { service: service.clone(), node, instance, past: past(track) }
            })
        });
        Baselines { at: self.stepped_at, edges: edges.collect(), instances: instances.collect() }
    }

    /// Adds a `report` that has arrived at `now`.
    pub fn add(&mut self, report: &ExchangeReport, now: UnixMillis) {
        for RouteSample { src, dst, route, sample } in &report.routes {
            let key = (src.clone(), dst.clone());
            if self.edges.len() >= TRACKS_MAX && !self.edges.contains_key(&key) {
                continue;
            }
            let new = || Edge { pace: Pace::new(now), ..Edge::default() };
            let edge = self.edges.entry(key).or_insert_with(new);
            edge.total.add(sample, now);
            edge.pace.add(sample, now);
            edge.is_tcp = route.is_empty();
            let has_room = self.route_count < TRACKS_MAX && edge.routes.len() < ROUTES_PER_EDGE_MAX;
            if let Some(track) = edge.routes.get_mut(route) {
                track.add(sample, now);
            } else if has_room && !edge.is_tcp && route != OTHER && sample.served() > 0 {
                edge.routes.entry(route.clone()).or_default().add(sample, now);
                self.route_count += 1;
            }
        }
        if let Some(node) = &report.node {
            report.instances.iter().for_each(|row| self.cells.add(node, row, now));
            report.readings.iter().for_each(|readings| self.hosts.add(node, readings, now));
        }
        for InstanceSample { dst, node, instance, sample } in &report.instances {
            let siblings = self.instances.entry(dst.clone()).or_default();
            let key = (node.clone(), instance.clone());
            if self.instance_count < TRACKS_MAX || siblings.contains_key(&key) {
                self.instance_count += usize::from(!siblings.contains_key(&key));
                siblings.entry(key).or_default().add(sample, now);
                self.served[0]
                    .entry((dst.clone(), node.clone(), instance.clone()))
                    .or_default()
                    .add(sample);
            }
        }
    }

    /// Judges what has been added. Call it about once a second.
    pub fn step(&mut self, now: UnixMillis) {
        if self.stepped_at > now.plus(SET_BACK_MS) {
            *self = Self::default();
        }
        let before = std::mem::replace(&mut self.stepped_at, now);
        if now.0 / HALF_HOUR_MS != before.0 / HALF_HOUR_MS {
            self.served[1] = std::mem::take(&mut self.served[0]);
        }
        let is_needed = |track: &Track| now.since(track.active_at) <= IDLE_MS;
        self.edges.retain(|_, edge| !edge.pace.is_forgotten(now));
        for Edge { total, routes, pace, is_tcp, .. } in self.edges.values_mut() {
            if now.since(before) > 2 * SLOT_MS {
                pace.excuse(before, now);
            }
            if now.0 / SLOT_MS != before.0 / SLOT_MS {
                pace.end_slot(now);
                routes.retain(|_, track| is_needed(track));
            }
            let context = Context { now, slices: 1, is_tcp: *is_tcp, siblings: None };
            let of_route = Context { slices: routes.len(), ..context };
            let tracks = routes.values_mut().map(|track| (track, of_route));
            let due = tracks.chain([(total, context)]).filter(|(track, _)| track.is_due(now));
            due.for_each(|(track, context)| track.judge(context));
        }
        self.instances.retain(|_, siblings| {
            siblings.retain(|_, track| is_needed(track));
            judge_instances(siblings, now);
            !siblings.is_empty()
        });
        self.route_count = self.edges.values().map(|edge| edge.routes.len()).sum();
        self.instance_count = self.instances.values().map(BTreeMap::len).sum();
        if now.since(before) > 2 * SLOT_MS {
            self.hosts.excuse(before, now);
        }
        if now.0 / SLOT_MS != before.0 / SLOT_MS {
            let troubled = BTreeSet::from_iter(self.onsets().keys().map(ToString::to_string));
            self.cells.expire(|service| troubled.contains(service.as_str()), now);
            self.hosts.expire(now);
            for (_, edge) in self.edges.iter_mut().filter(|((src, _), _)| !troubled.contains(src)) {
                edge.usual_sizes = edge.total.past().and_then(|past| Sizes::of(&past.sample));
            }
        }
    }

    /// Returns for each service the clearest differences, one of each kind.
    fn onsets(&self) -> BTreeMap<&ServiceName, Vec<&Onset>> {
        let of_edges = self.edges.iter().flat_map(|((_, dst), edge)| {
            edge.routes.values().chain([&edge.total]).map(move |track| (dst, track))
        });
        let of_instances = self.instances.iter();
        let of_instances =
            of_instances.flat_map(|(dst, all)| all.values().map(move |it| (dst, it)));
        let mut found = BTreeMap::<_, Vec<&Onset>>::new();
        for (dst, track) in of_edges.chain(of_instances).filter(|(_, it)| !it.onsets.is_empty()) {
            found.entry(dst).or_default().extend(&track.onsets);
        }
        let clarity = |onset: &Onset| (onset.is_firm, onset.kind != Kind::SlightlySlow);
        for onsets in found.values_mut() {
            let best = onsets.iter().map(|onset| clarity(onset)).max();
            onsets.sort_by(|a, b| b.rate.total_cmp(&a.rate));
            let mut kinds = Vec::new();
            onsets.retain(|onset| {
                let is_kept = Some(clarity(onset)) == best && !kinds.contains(&onset.kind);
                kinds.extend(is_kept.then_some(onset.kind));
                is_kept
            });
        }
        found
    }

    /// Returns the edges to the `troubled` services, and to those that they call.
    fn calls(&self, troubled: &BTreeSet<&str>) -> Vec<Call> {
        let edges = self.edges.iter();
        let active = edges.filter(|(_, it)| self.stepped_at.since(it.total.active_at) <= CALL_MS);
        let keys = active.clone().map(|(key, _)| key);
        let callees = keys.filter(|(src, _)| troubled.contains(src.as_str())).map(|(_, dst)| dst);
        let callees = BTreeSet::from_iter(callees);
        let near =
            active.filter(|((_, dst), _)| callees.contains(dst) || troubled.contains(dst.as_str()));
        let calls = near.take(CALLS_MAX).map(|((src, dst), edge)| Call {
            src: src.clone(),
            dst: dst.clone(),
            is_tcp: edge.is_tcp,
            usual_rate: edge.pace.usual_rate(),
            active_at: edge.total.active_at,
            has_new_replies: edge.has_new_replies(),
        });
        calls.collect()
    }

    /// Returns what it follows no more of, if it has reached a limit.
    pub fn reached_limit(&self) -> Option<String> {
        let counts = [
            (self.edges.len(), "pairs of services"),
            (self.route_count, "routes"),
            (self.instance_count, "instances"),
        ];
        let (_, what) = counts.into_iter().find(|(count, _)| *count >= TRACKS_MAX)?;
        Some(format!("{TRACKS_MAX} {what}"))
    }

    /// Returns the exchanges of each instance in the last 30 to 60 minutes.
    pub fn served(&self) -> InstanceSamples {
        let mut all = self.served[1].clone();
        self.served[0]
            .iter()
            .for_each(|(key, sample)| all.entry(key.clone()).or_default().add(sample));
        all
    }

    /// Returns the symptoms as of the last step.
    pub fn symptoms(&self) -> Symptoms {
        let (now, mut found) = (self.stepped_at, Symptoms::default());
        for ((src, dst), edge) in &self.edges {
            found.all.extend(edge.symptoms(src, dst, now));
            if now.since(edge.total.active_at) <= CALLER_MS && !found.callers.contains(src) {
                found.callers.insert(src.clone());
            }
        }
        for (service, siblings) in self.instances.iter().filter(|(_, all)| all.len() > 1) {
            found.all.extend(instance_symptoms(service, siblings));
        }
        // The consumers of an empty queue wait too, but its producers do not.
        let unhindered = self.edges.iter().filter(|(_, edge)| edge.is_unhindered(now));
        let queues = BTreeSet::from_iter(unhindered.map(|((_, dst), _)| dst));
        for symptom in &mut found.all {
            if symptom.is_tcp && matches!(symptom.change, Change::Stuck { .. }) {
                symptom.is_firm &= symptom.instance.is_none() && !queues.contains(&symptom.dst);
            }
        }
        found.all.sort_by_key(|one| (!one.is_firm, !one.is_harm(), Reverse(one.since)));
        found.all.truncate(SYMPTOMS_MAX);
        let onsets = self.onsets();
        if onsets.values().flatten().any(|onset| onset.kind != Kind::SlightlySlow) {
            found.calls = self.calls(&onsets.keys().map(|service| service.as_str()).collect());
            found.places = self.cells.places(&onsets);
        }
        found.facts = self.hosts.facts(now);
        found
    }
}

impl Edge {
    fn has_new_replies(&self) -> bool {
        let recent = Sizes::of(&self.total.sum_since(UnixMillis(0)));
        let ratio = |a: f64, b: f64| a.max(b) / a.min(b);
        recent.zip(self.usual_sizes).is_some_and(|(recent, usual)| {
            ratio(recent.reply, usual.reply) >= 2.0 && ratio(recent.request, usual.request) <= 1.25
        })
    }

    /// Returns whether it is a regular TCP caller that does not wait.
    fn is_unhindered(&self, now: UnixMillis) -> bool {
        self.is_tcp
            && self.total.past().is_some()
            && now.since(self.total.active_at) <= IDLE_MS
            && self.total.onsets.iter().all(|onset| onset.kind != Kind::Stuck)
    }

    fn symptoms(&self, src: &str, dst: &ServiceName, now: UnixMillis) -> Vec<Symptom> {
        let new = |track: &Track, onset: &Onset| Symptom {
            is_tcp: self.is_tcp,
            ..symptom(src, dst, track, onset)
        };
        let of_routes = self
            .routes
            .iter()
            .flat_map(|(route, track)| track.onsets.iter().map(move |onset| (route, track, onset)));
        let mut of_routes = Vec::from_iter(of_routes);
        of_routes.sort_by(|a, b| b.2.is_firm.cmp(&a.2.is_firm).then(b.2.rate.total_cmp(&a.2.rate)));
        let (mut found, mut covered) = (Vec::new(), Vec::new());
        for onset in &self.total.onsets {
            let worst = of_routes.iter().find(|(.., own)| own.kind == onset.kind);
            // The figures of a route that has nearly all the trouble say more than the total.
            let is_culprit = |(_, track, own): &(&String, &Track, &Onset)| {
                own.is_firm
                    && own.rate >= 0.8 * onset.rate
                    && track.usual_rate() < 0.6 * self.total.usual_rate()
            };
            if worst.is_some_and(is_culprit) {
                continue;
            }
            // More requests on a route that has always been slow make no service slower.
            let is_mix = onset.kind == Kind::Slow
                && worst.is_none()
                && self.routes.values().any(|track| track.past().is_some());
            let (route, is_firm) = (worst.map(|it| it.0.clone()), onset.is_firm && !is_mix);
            covered.extend((is_firm || worst.is_none_or(|it| !it.2.is_firm)).then_some(onset.kind));
            found.push(Symptom { route, is_firm, ..new(&self.total, onset) });
        }
        for (route, track, onset) in of_routes {
            if !covered.contains(&onset.kind) {
                covered.push(onset.kind);
                let is_of_route = self.routes.len() > 1;
                found.push(Symptom {
                    route: Some(route.clone()),
                    is_of_route,
                    ..new(track, onset)
                });
            }
        }
        found.extend(self.pace.change(now).map(|(change, since, is_firm)| Symptom {
            is_tcp: self.is_tcp,
            is_firm,
            rate: self.pace.rate(),
            usual_rate: self.pace.usual_rate(),
            is_first_day: self.pace.is_first_day(),
            ..Symptom::new(src, dst, change, since)
        }));
        found
    }
}

fn symptom(src: &str, dst: &ServiceName, track: &Track, onset: &Onset) -> Symptom {
    let Onset { change, since, is_firm, rate, .. } = *onset;
    Symptom {
        is_firm,
        rate,
        usual_rate: track.usual_rate(),
        ..Symptom::new(src, dst, change, since)
    }
}

fn judge_instances(siblings: &mut BTreeMap<(NodeName, InstanceId), Track>, now: UnixMillis) {
    let mut past = Past::default();
    if siblings.values().any(|track| track.is_due(now) && track.past().is_none()) {
        siblings.values().filter_map(Track::past).for_each(|own| past.add(own));
    }
    let slices = siblings.len();
    for track in siblings.values_mut().filter(|track| track.is_due(now)) {
        let known = track.past().map_or(&past.sample, |own| &own.sample);
        let is_tcp = known.sent > 0 || track.sum_since(UnixMillis(0)).sent > 0;
        let siblings = Some(&past).filter(|past| past.sample.count > 0);
        track.judge(Context { now, slices, is_tcp, siblings });
    }
}

/// Returns the symptoms of the instances that have clearly more bad exchanges than their siblings.
fn instance_symptoms(
    service: &ServiceName, siblings: &BTreeMap<(NodeName, InstanceId), Track>,
) -> Vec<Symptom> {
    let mut sums = BTreeMap::<UnixMillis, Sample>::new();
    let mut found = Vec::new();
    for (key, track) in siblings {
        for onset in track.onsets.iter().filter(|onset| onset.kind != Kind::SlightlySlow) {
            let all = sums.entry(onset.since).or_insert_with(|| {
                let mut all = Sample::default();
                siblings.values().for_each(|track| all.add(&track.sum_since(onset.since)));
                all
            });
            let own = track.sum_since(onset.since);
            if stands_out(onset, &own, all) {
                let (instance, is_tcp) = (Some(key.clone()), own.sent > 0 || own.connections > 0);
                found.push(Symptom { instance, is_tcp, ..symptom("", service, track, onset) });
            }
        }
    }
    found
}

/// Returns whether `own` is worse than the rest of `all`, which includes it.
fn stands_out(onset: &Onset, own: &Sample, all: &Sample) -> bool {
    if onset.kind == Kind::Stuck {
        return all.count > own.count && own.waiting > all.waiting / 2;
    }
    let measure = onset.measure;
    let ((bad, of), (all_bad, all_of)) = (measure.count(own), measure.count(all));
    let (others_bad, others) = (all_bad.saturating_sub(bad), all_of.saturating_sub(of));
    let share = bad as f64 / of.max(1) as f64;
    others > 0 && evidence(others_bad, others, (share / 2.0).max(1e-6)) <= -SIBLING_EVIDENCE
}
