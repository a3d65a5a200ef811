//! Turns the readings of hosts into facts: a resource that has become short, kills, and new
//! programs.
//!
//! A fact is no symptom. A busy host that harms nobody is fine, so facts only support explanations.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::{HostReadings, Pressure, format_time};
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;

/// A host that has not reported for this long is silent. It has then missed two reports.
const SILENT_MS: u64 = 12_000;
/// Kills, restarts and silent hosts are remembered this long.
const REMEMBERED_MS: u64 = 600_000;
/// A new program is remembered for as long as an incident that it has caused may last.
const RELEASE_MS: u64 = 86_400_000;
/// A link without traffic is no longer judged after this long.
const LINK_IDLE_MS: u64 = 30_000;
/// Retransmissions are judged once this many segments have been sent.
const SEGMENTS_MIN: u64 = 30;
/// The usual level follows a reading within about this many reports, and a high one within a day.
const USUAL_REPORTS: f64 = 360.0;
const HIGH_REPORTS: f64 = 17_280.0;
/// Per host.
const LEVELS_MAX: usize = 4_000;
const OCCURRENCES_MAX: usize = 200;
const FACTS_MAX: usize = 4_000;

/// What an agent has measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Fact {
    pub(crate) node: NodeName,
    /// The service, if the fact is about its cgroup.
    pub(crate) service: Option<ServiceName>,
    pub(crate) kind: FactKind,
    /// A percentage, a count, or microseconds.
    pub(crate) value: u64,
    pub(crate) since: UnixMillis,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum FactKind {
    Killed,
    Restarted,
    Memory,
    Steal,
    Throttled,
    Cpu,
    Io,
    /// On the links to a host.
    Retransmissions(NodeName),
    RoundTrip(NodeName),
    NewProgram(String),
    /// The agent has stopped reporting.
    Silent,
}

type Key = (Option<ServiceName>, FactKind);

/// The readings of all hosts.
#[derive(Debug, Default)]
pub(super) struct Hosts(BTreeMap<NodeName, Host>);

#[derive(Debug, Default)]
struct Host {
    levels: BTreeMap<Key, Level>,
    /// The segments and retransmissions of each link that have not been judged yet.
    segments: BTreeMap<NodeName, (u64, u64)>,
    /// Oldest first, each with a count.
    occurrences: VecDeque<(UnixMillis, Key, u32)>,
    reported_at: UnixMillis,
}

#[derive(Debug, Default)]
struct Level {
    usual: f64,
    /// The mean of about the last three readings.
    recent: f64,
    high_since: Option<UnixMillis>,
    read_at: UnixMillis,
}

impl FactKind {
    /// Returns the least value that matters. A level must also be twice the usual one.
    fn floor(&self) -> f64 {
        match self {
            Self::Cpu | Self::Io => 40.0,
            Self::Throttled => 25.0,
            Self::Steal => 15.0,
            Self::Memory => 10.0,
            Self::Retransmissions(_) => 3.0,
            Self::RoundTrip(_) => 30_000.0,
            Self::Killed | Self::Restarted | Self::NewProgram(_) | Self::Silent => 1.0,
        }
    }

    /// Returns the other end, if the fact is about a link.
    pub(crate) fn peer(&self) -> Option<&NodeName> {
        match self {
            Self::Retransmissions(node) | Self::RoundTrip(node) => Some(node),
            _ => None,
        }
    }
}

impl Fact {
    /// Returns whether it is a shortage, a kill or a series of restarts.
    pub(crate) fn is_strain(&self) -> bool {
        match self.kind {
            FactKind::NewProgram(_) | FactKind::Silent => false,
            FactKind::Restarted => self.value > 1,
            _ => true,
        }
    }

    /// Returns whether it is a shortage of CPU.
    pub(crate) fn is_of_cpu(&self) -> bool {
        matches!(self.kind, FactKind::Cpu | FactKind::Steal | FactKind::Throttled)
    }

    /// Returns the fact as a clause that begins with its service or its host.
    pub(crate) fn describe(&self, now: UnixMillis) -> String {
        let Self { node, value, .. } = self;
        let (subject, place) = match &self.service {
            Some(service) => (service.to_string(), format!(" on {node}")),
            None => (node.to_string(), String::new()),
        };
        let times = match (value, now.since(self.since).div_ceil(60_000)) {
            (1, _) => "once".to_owned(),
            (_, ..=1) => format!("{value} times in a minute"),
            (_, minutes) => format!("{value} times in {minutes} minutes"),
        };
        let short = |of: &str| {
            format!("{subject}{place} is short of {of} (tasks wait {value}% of the time)")
        };
        match &self.kind {
            FactKind::Killed if self.service.is_none() => {
                format!("{node} has killed a process for memory {times}")
            }
            FactKind::Killed => format!("{subject} was killed for memory {times}{place}"),
            FactKind::Restarted => format!("{subject} was restarted {times}{place}"),
            FactKind::Memory => short("memory"),
            FactKind::Cpu => short("CPU"),
            FactKind::Io => short("disk I/O"),
            FactKind::Steal => format!("{node} is short of CPU (its hypervisor takes {value}%)"),
            FactKind::Throttled => {
                format!("{subject}{place} is throttled by its CPU quota {value}% of the time")
            }
            FactKind::Retransmissions(peer) => {
                format!("{node} retransmits {value}% of its packets to {peer}")
            }
            FactKind::RoundTrip(peer) => {
                format!("a round trip from {node} to {peer} takes {}", format_time(*value))
            }
            FactKind::NewProgram(path) => {
                format!("{subject} started a new program{place} ({})", path.escape_debug())
            }
            FactKind::Silent => format!("{node} has stopped reporting"),
        }
    }
}

impl Hosts {
    pub(super) fn add(&mut self, node: &NodeName, readings: &HostReadings, now: UnixMillis) {
        self.0.entry(node.clone()).or_default().add(readings, now);
    }

    /// Keeps a time in which no report could arrive from counting as silence.
    pub(super) fn excuse(&mut self, from: UnixMillis, to: UnixMillis) {
        let reporting = self.0.values_mut().filter(|host| from.since(host.reported_at) < SILENT_MS);
        reporting.for_each(|host| host.reported_at = to);
    }

    pub(super) fn expire(&mut self, now: UnixMillis) {
        self.0.retain(|_, host| {
            host.occurrences.retain(|(at, (_, kind), _)| {
                let is_release = matches!(kind, FactKind::NewProgram(_));
                now.since(*at) <= if is_release { RELEASE_MS } else { REMEMBERED_MS }
            });
            now.since(host.reported_at) <= REMEMBERED_MS
        });
    }

    pub(super) fn facts(&self, now: UnixMillis) -> Vec<Fact> {
        let mut facts = Vec::new();
        for (node, host) in &self.0 {
            let mut found = BTreeMap::<&Key, (u64, UnixMillis)>::new();
            for (at, key, count) in &host.occurrences {
                found.entry(key).or_insert((0, *at)).0 += u64::from(*count);
            }
            for (key, level) in &host.levels {
                let since = level.high_since.filter(|_| now.since(level.read_at) <= LINK_IDLE_MS);
                found.extend(since.map(|since| (key, (level.recent as u64, since))));
            }
            let silence = (None, FactKind::Silent);
            if now.since(host.reported_at) >= SILENT_MS {
                found.insert(&silence, (1, host.reported_at));
            }
            facts.extend(found.into_iter().map(|(key, (value, since))| {
                let (service, kind) = key.clone();
                Fact { node: node.clone(), service, kind, value, since }
            }));
        }
        facts.sort_by_key(|fact| std::cmp::Reverse(fact.since));
        facts.truncate(FACTS_MAX);
        facts.sort_by(|a, b| a.kind.cmp(&b.kind).then(b.value.cmp(&a.value)));
        facts
    }
}

impl Host {
    fn add(&mut self, readings: &HostReadings, now: UnixMillis) {
        self.reported_at = now;
        // An instance that is missing has readings of 0, but an idle link has none.
        let known = self.levels.keys().filter(|(_, kind)| kind.peer().is_none());
        let mut values = BTreeMap::from_iter(known.map(|key| (key.clone(), 0.0_f64)));
        let mut read = |service: Option<&ServiceName>, kind, value: f64| {
            let highest = values.entry((service.cloned(), kind)).or_default();
            *highest = highest.max(value);
        };
        let of_pressure = |Pressure { cpu, memory, io }| {
            [(FactKind::Cpu, cpu), (FactKind::Memory, memory), (FactKind::Io, io)]
        };
        let of_host = of_pressure(readings.pressure).into_iter();
        for (kind, percent) in of_host.chain([(FactKind::Steal, readings.steal)]) {
            read(None, kind, f64::from(percent.min(100)));
        }
        self.note(None, FactKind::Killed, readings.oom_kills, now);
        for instance in &readings.instances {
            let (service, own) = (Some(&instance.service), of_pressure(instance.pressure));
            for (kind, percent) in
                own.into_iter().chain([(FactKind::Throttled, instance.throttled)])
            {
                read(service, kind, f64::from(percent.min(100)));
            }
            self.note(service, FactKind::Killed, instance.oom_kills, now);
            self.note(service, FactKind::Restarted, instance.restarts, now);
            if let Some(path) = &instance.new_program {
                let key = (service.cloned(), FactKind::NewProgram(path.clone()));
                self.occurrences.retain(|(_, known, _)| *known != key);
                self.note(service, key.1, 1, now);
            }
        }
        for link in &readings.links {
            read(None, FactKind::RoundTrip(link.node.clone()), f64::from(link.rtt_us));
            let (sent, again) = self.segments.remove(&link.node).unwrap_or_default();
            let (sent, again) =
                (sent + u64::from(link.segments), again + u64::from(link.retransmitted));
            if sent >= SEGMENTS_MIN {
                let percent = 100.0 * again.min(sent) as f64 / sent as f64;
                read(None, FactKind::Retransmissions(link.node.clone()), percent);
            } else if self.segments.len() < LEVELS_MAX {
                self.segments.insert(link.node.clone(), (sent, again));
            }
        }
        for (key, value) in values {
            let floor = key.1.floor();
            if self.levels.len() < LEVELS_MAX || self.levels.contains_key(&key) {
                // A distant host has always been distant.
                let usual = if matches!(key.1, FactKind::RoundTrip(_)) { value } else { 0.0 };
                let new = || Level { usual, recent: usual, ..Level::default() };
                self.levels.entry(key).or_insert_with(new).add(value, floor, now);
            }
        }
        self.levels.retain(|(_, kind), level| {
            let is_needed = kind.peer().is_some() || level.usual.max(level.recent) >= 1.0;
            is_needed && now.since(level.read_at) <= REMEMBERED_MS
        });
    }

    fn note(&mut self, service: Option<&ServiceName>, kind: FactKind, count: u32, now: UnixMillis) {
        if count > 0 {
            self.occurrences.push_back((now, (service.cloned(), kind), count));
            self.occurrences.drain(..self.occurrences.len().saturating_sub(OCCURRENCES_MAX));
        }
    }
}

impl Level {
    fn add(&mut self, value: f64, floor: f64, now: UnixMillis) {
        self.recent = self.recent.midpoint(value);
        let is_high = self.recent >= floor.max(2.0 * self.usual);
        self.high_since = is_high.then(|| self.high_since.unwrap_or(now));
        self.usual += (value - self.usual) / if is_high { HIGH_REPORTS } else { USUAL_REPORTS };
        self.read_at = now;
    }
}
