//! Simulates servers and an agent that lose messages and crash. No call is ever counted twice, and
//! none is lost as long as only one server fails at a time.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;

use mesh_core::flow::{Class, FlowKey, FlowReport1, Latency, Sums, Verdict, Wire};
use mesh_core::name::{NodeName, ServerName};
use mesh_core::time::UnixMillis;
use mesh_net::msgpack;

use super::REPLICATE_BYTES_MAX;
use super::aggregate::{self, FlowTable};
use super::records::StoreWrite;

/// Returns the flow key of a successful request to `orders`.
pub(crate) fn flow(src: &str, path: &str) -> FlowKey {
    FlowKey {
        src: src.to_owned(),
        dst: "orders".to_owned(),
        method: "GET".to_owned(),
        template: path.to_owned(),
        verdict: Verdict::Allowed,
        rule: "allow.orders/web".to_owned(),
        class: Class::Success,
        flags: String::new(),
        wire: Wire::Mtls,
    }
}

pub(crate) fn sums(calls: u64) -> Sums {
    let mut took = [0; Latency::BUCKETS];
    took[5] = u32::try_from(calls).unwrap();
    Sums { calls, failed: 0, sent: 0, received: calls * 100, latency: Latency::of(&took) }
}

const NOW: UnixMillis = UnixMillis(1_795_366_861_000);

/// A simulated server with its memory and its disk.
struct Server {
    name: ServerName,
    kept: FlowTable,
    disk: BTreeMap<Vec<u8>, Vec<u8>>,
    saved: u64,
    is_up: bool,
    /// Incremented on every start, because tickets from an earlier process mean nothing to this
    /// one.
    life: u64,
}

impl Server {
    fn save(&mut self) {
        for write in self.kept.changes(NOW).unwrap() {
            match write {
                StoreWrite::Put(name, value) => drop(self.disk.insert(name, value)),
                StoreWrite::Drop(begin) => self.disk.retain(|name, _| !name.starts_with(&begin)),
            }
        }
        self.saved = self.kept.ticket;
    }

    fn calls(&self) -> u64 {
        let (_, slots) = self.kept.ring.since(UnixMillis(NOW.0 - 60_000), NOW, NOW, true);
        slots.iter().flat_map(|(_, flows)| flows.values()).map(|sums| sums.calls).sum()
    }
}

/// A report that no server has acknowledged.
struct Unsettled {
    report: FlowReport1,
    /// The server that has the report, that server's `life`, and the ticket to wait for.
    sent: Option<(usize, u64, u64)>,
}

struct Simulation {
    seed: u64,
    servers: Vec<Server>,
    agent: Vec<Unsettled>,
    at: usize,
    counted: u64,
    number: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let names: Vec<ServerName> = ["a", "b", "c"].map(|name| name.parse().unwrap()).to_vec();
        let server = |name: &ServerName| {
            let (name, kept, disk) = (name.clone(), FlowTable::default(), BTreeMap::new());
            Server { name, kept, disk, saved: 0, is_up: true, life: 0 }
        };
        let servers = names.iter().map(server).collect();
        let mut world = Self { seed, servers, agent: vec![], at: 0, counted: 0, number: 0 };
        (0..3).for_each(|at| world.set_peers(at));
        world
    }

    fn set_peers(&mut self, at: usize) {
        let others = self.servers.iter().enumerate().filter(|(other, _)| *other != at);
        let others = others.map(|(_, server)| server.name.clone()).collect();
        self.servers[at].kept.set_peers(&others);
    }

    fn draw(&mut self, below: u64) -> usize {
        // SplitMix64, so that the seed determines the whole run.
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.seed;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) % below).unwrap()
    }

    /// The agent creates a report.
    fn count(&mut self) {
        (self.number, self.counted) = (self.number + 1, self.counted + 3);
        let flows = vec![(flow("web", "/a"), sums(1)), (flow("web", "/b"), sums(2))];
        let report =
            FlowReport1 { process: 1, number: self.number, at: NOW, flows, gaps: Vec::new() };
        self.agent.push(Unsettled { report, sent: None });
    }

    /// The agent sends an unacknowledged report. Reports go out in any order, and some twice.
    fn send(&mut self) {
        let (at, node): (usize, NodeName) = (self.at, "web-7".parse().unwrap());
        if !self.servers[at].is_up || self.agent.is_empty() {
            return;
        }
        let which = self.draw(self.agent.len() as u64);
        let (server, unsettled) = (&mut self.servers[at], &mut self.agent[which]);
        server.kept.count_report(&node, &unsettled.report, NOW);
        server.kept.enqueue_for_peers(msgpack::to_vec(&(&node, &unsettled.report)).unwrap());
        unsettled.sent = Some((at, server.life, server.kept.ticket));
    }

    /// One server replicates to another. The request or its response may be lost.
    fn replicate(&mut self, from: usize, to: usize, loses: bool) {
        let name = self.servers[to].name.clone();
        let Some((ticket, body)) = self.servers[from].kept.next_batch_for(&name) else { return };
        let arrives = self.servers[to].is_up && !(loses && self.draw(4) == 0);
        if arrives {
            for report in aggregate::split_parts(&body).unwrap() {
                let (node, report): (NodeName, FlowReport1) = msgpack::from_slice(report).unwrap();
                self.servers[to].kept.count_report(&node, &report, NOW);
            }
            self.servers[to].save();
        }
        let answered = arrives && !(loses && self.draw(4) == 0);
        self.servers[from].kept.record_replication(&name, answered.then_some(ticket));
    }

    /// The agent discards the reports that have settled on their server.
    fn acknowledge(&mut self) {
        let servers = &self.servers;
        self.agent.retain(|unsettled| {
            let Some((at, life, ticket)) = unsettled.sent else { return true };
            let server = &servers[at];
            let settled = server.saved.min(server.kept.replicated_ticket());
            !(server.is_up && server.life == life && settled >= ticket)
        });
    }

    /// A server crashes, and the agent moves to the next one.
    fn kill(&mut self, at: usize) {
        self.servers[at].is_up = false;
        if self.at == at {
            self.at = (at + 1) % 3;
        }
    }

    fn start(&mut self, at: usize) {
        let server = &mut self.servers[at];
        let pairs: Vec<_> = server.disk.iter().map(|(n, v)| (n.clone(), v.clone())).collect();
        server.kept = FlowTable::load(&pairs).unwrap();
        (server.saved, server.is_up, server.life) = (0, true, server.life + 1);
        self.set_peers(at);
    }

    fn step(&mut self, loses: bool) {
        match self.draw(8) {
            0 => self.count(),
            1 | 2 => self.send(),
            3 => self.acknowledge(),
            4 => {
                let at = self.draw(3);
                if self.servers[at].is_up {
                    self.servers[at].save();
                }
            }
            _ => {
                let (from, to) = (self.draw(3), self.draw(3));
                if from != to && self.servers[from].is_up {
                    self.replicate(from, to, loses);
                }
            }
        }
        for server in &self.servers {
            assert!(server.calls() <= self.counted, "{} counts twice", server.name);
        }
    }

    /// Runs with all servers up until everything has been replicated.
    fn heal(&mut self) {
        for _ in 0..3 {
            for _ in 0..4 * self.agent.len() {
                self.send();
            }
            (0..3).for_each(|at| self.servers[at].save());
            for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
                self.replicate(from, to, false);
            }
            self.acknowledge();
        }
    }
}

#[test]
fn every_server_counts_every_call_once_if_one_fails_at_a_time() {
    for seed in 0..60 {
        let mut world = Simulation::new(seed);
        for _ in 0..6 {
            (0..40).for_each(|_| world.step(false));
            let victim = world.draw(3);
            world.kill(victim);
            (0..60).for_each(|_| world.step(false));
            world.start(victim);
            world.heal();
            while !world.agent.is_empty() {
                world.heal();
            }
            for server in &world.servers {
                assert_eq!(server.calls(), world.counted, "seed {seed}, server {}", server.name);
            }
        }
    }
}

#[test]
fn nothing_is_counted_twice_under_any_failures() {
    for seed in 0..60 {
        let mut world = Simulation::new(seed);
        for _ in 0..500 {
            match world.draw(40) {
                0 => {
                    let victim = world.draw(3);
                    world.kill(victim);
                }
                1 | 2 => {
                    let down = (0..3).find(|at| !world.servers[*at].is_up);
                    down.into_iter().for_each(|at| world.start(at));
                }
                3 => world.at = world.draw(3),
                _ => world.step(true),
            }
        }
    }
}

#[test]
fn replication_queue_is_bounded() {
    let mut kept = FlowTable::default();
    let other: ServerName = "b".parse().unwrap();
    kept.enqueue_for_peers(vec![0; 100]);
    assert_eq!(kept.next_batch_for(&other), None, "there are no others");
    kept.set_peers(&[other.clone()].into());
    for number in 1..100 {
        kept.ticket = number;
        kept.enqueue_for_peers(vec![0; 1 << 20]);
    }
    let (last, body) = kept.next_batch_for(&other).unwrap();
    assert!(last > 60 && body.len() <= REPLICATE_BYTES_MAX + 16, "{last}, {} bytes", body.len());
    let told = aggregate::split_parts(&body).unwrap().len() as u64;
    assert_eq!(kept.replicated_ticket(), last - told);
    kept.record_replication(&other, None);
    assert_eq!(kept.replicated_ticket(), u64::MAX, "an unreachable peer is not waited for");
    kept.record_replication(&other, Some(99));
    assert_eq!(kept.next_batch_for(&other), None);
}

/// Covers the time between the new server's copy and the moment when all other servers know of it.
#[test]
fn newly_joined_server_misses_no_reports() {
    let names = ["a", "b", "c"].map(|name| name.parse::<ServerName>().unwrap());
    let [a, b, c] = &names;
    let (mut first, mut second) = (FlowTable::default(), FlowTable::default());
    first.set_peers(&[b.clone()].into());
    second.set_peers(&[a.clone()].into());
    [&mut first, &mut second].into_iter().for_each(|kept| kept.expect_bootstrap(c));
    let copy: Vec<_> = first.all().unwrap();
    let pairs = copy.into_iter().filter_map(|write| match write {
        StoreWrite::Put(name, value) => Some((name, value)),
        StoreWrite::Drop(_) => None,
    });
    let mut third = FlowTable::load(&pairs.collect::<Vec<_>>()).unwrap();

    let node: NodeName = "web-7".parse().unwrap();
    let flows = vec![(flow("web", "/a"), sums(3))];
    let report = FlowReport1 { process: 1, number: 1, at: NOW, flows, gaps: Vec::new() };
    second.count_report(&node, &report, NOW);
    second.enqueue_for_peers(msgpack::to_vec(&(&node, &report)).unwrap());
    let (ticket, _) = second.next_batch_for(a).unwrap();
    second.record_replication(a, Some(ticket));
    assert_eq!(
        second.replicated_ticket(),
        u64::MAX,
        "the agent must not wait for a server that is still joining"
    );

    second.set_peers(&[a.clone(), c.clone()].into());
    let (_, body) =
        second.next_batch_for(c).expect("reports that arrived in the meantime are queued for it");
    for report in aggregate::split_parts(&body).unwrap() {
        let (node, report): (NodeName, FlowReport1) = msgpack::from_slice(report).unwrap();
        third.count_report(&node, &report, NOW);
    }
    let (_, slots) = third.ring.since(UnixMillis(NOW.0 - 60_000), NOW, NOW, true);
    let calls: u64 =
        slots.iter().flat_map(|(_, flows)| flows.values()).map(|sums| sums.calls).sum();
    assert_eq!(calls, 3);
}
