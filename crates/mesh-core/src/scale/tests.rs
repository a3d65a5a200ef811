//! Seeded simulations of a leader and its agents.

use std::sync::Arc;

use super::*;
use crate::catalog::{InstanceSpec, Liveness, POOL_KEY, WAKE_KEY};
use crate::compile;
use crate::name::NodeName;
use crate::policy::ScalePolicy;
use crate::resource::EndpointState;
use crate::rollout::RolloutShares;
use crate::stream::PoolReport1;
use crate::testing::{START, TestRng, World, agent, name, set_liveness, spec, sync};

/// Hosts with their zone and version.
const HOSTS: &[(&str, &str, &str)] = &[("a1", "a", "1"), ("a2", "a", "1"), ("b1", "b", "1")];

struct Simulation {
    world: World,
    scaler: ServiceScaler,
    agents: Vec<(NodeName, PoolReport1)>,
    silent: Option<usize>,
    manual: Option<ScaleOverride>,
    rollout: Option<RolloutShares>,
    is_promoted: bool,
    now_ms: u64,
}

impl Simulation {
    /// The target is 10 requests in flight, and each pool has 50 slots.
    fn new(hosts: &[(&str, &str, &str)], keys: &str) -> Self {
        let mut world = World::new();
        world.level(4);
        world.policy("web.toml", &format!("[scale.web]\n{keys}"));
        let mut agents = Vec::new();
        for ((node, zone, version), key) in hosts.iter().zip(10..) {
            world.node(node, &["*"], key);
            Arc::make_mut(world.state.nodes.get_mut(*node).unwrap()).zone = Some(name(zone));
            let meta = [(POOL_KEY, "web"), (WAKE_KEY, "true"), ("version", *version)];
            let pool = InstanceSpec { port: 0, ..spec("web", "web", &meta) };
            world.apply_ok(&agent(node), sync(node, vec![pool], &[]));
            agents.push((name(node), idle_report()));
        }
        let scaler = ServiceScaler::default();
        Self {
            world,
            scaler,
            agents,
            silent: None,
            manual: None,
            rollout: None,
            is_promoted: false,
            now_ms: 0,
        }
    }

    /// Runs with a load that needs `demand` instances, and returns the number of changes. The first
    /// host reports all of it.
    fn run(&mut self, seconds: u64, demand: f64) -> usize {
        self.agents[0].1.in_flight_milli = (demand * 10_000.0) as u64;
        (0..seconds).map(|_| self.step()).sum()
    }

    fn step(&mut self) -> usize {
        self.now_ms += TICK_MS;
        let changes = self.scaler.tick(&ScaleInputs {
            state: &self.world.state,
            service: &name("web"),
            policy: self.world.state.tables::<ScalePolicy>().next(),
            manual: self.manual.as_ref(),
            rollout: self.rollout.as_ref(),
            is_promoted: self.is_promoted,
            now_ms: self.now_ms,
            clock: START.plus(self.now_ms),
        });
        for (_, (node, report)) in
            self.agents.iter_mut().enumerate().filter(|(at, _)| self.silent != Some(*at))
        {
            report.ready = report.running;
            if let Some(assignment) = self.scaler.receive(node, report, self.now_ms) {
                report.running = assignment.instances;
            }
        }
        changes.len()
    }

    fn counts(&self) -> Vec<u32> {
        self.agents.iter().map(|(_, report)| report.running).collect()
    }

    fn total_after(&mut self, seconds: u64, demand: f64) -> u32 {
        self.run(seconds, demand);
        self.counts().iter().sum()
    }
}

fn idle_report() -> PoolReport1 {
    PoolReport1 {
        pool: name("web"),
        service: name("web"),
        version: 1,
        slots: 50,
        running: 0,
        starting: 0,
        ready: 0,
        backing_off: false,
        error: None,
        in_flight_milli: 0,
        rate_milli: 0,
        cpu_milli: None,
    }
}

/// Returns `demand` with nearly normal noise whose standard deviation is 10%.
fn noisy(demand: f64, rng: &mut TestRng) -> f64 {
    let normal = (0..12).map(|_| rng.below(1001) as f64 / 1000.0).sum::<f64>() - 6.0;
    demand * (1.0 + 0.1 * normal)
}

#[test]
fn noisy_steady_load_causes_at_most_two_changes_an_hour() {
    for (demand, seed) in
        [0.5, 0.9, 1.0, 1.1, 1.8, 2.0, 2.2, 3.7, 4.5, 8.0, 10.0, 17.3, 40.0, 100.0]
            .into_iter()
            .zip(1..)
    {
        let (mut sim, mut rng) = (Simulation::new(HOSTS, "max = 150"), TestRng(seed));
        sim.run(120, demand);
        let changes: usize = (0..3600).map(|_| sim.run(1, noisy(demand, &mut rng))).sum();
        assert!(changes <= 2, "{changes} changes for a demand of {demand}");
    }
}

#[test]
fn leader_changes_cause_no_change() {
    for (demand, seed) in [0.0, 0.7, 2.5, 6.3].into_iter().zip(1..) {
        let (mut sim, mut rng) = (Simulation::new(HOSTS, "min = 0\nmax = 150"), TestRng(seed));
        sim.run(120, demand * 1.1);
        let before = sim.counts();
        for _ in 0..20 {
            (sim.scaler, sim.silent) = (ServiceScaler::default(), Some(rng.below(3) as usize));
            assert_eq!(sim.run(rng.below(4), demand), 0, "while an agent reconnects");
            sim.silent = None;
            let changes: usize =
                (0..rng.below(400)).map(|_| sim.run(1, noisy(demand, &mut rng))).sum();
            assert_eq!((changes, &sim.counts()), (0, &before), "{demand}");
        }
    }
}

#[test]
fn grows_fast_and_shrinks_slowly() {
    let mut sim = Simulation::new(HOSTS, "max = 16");
    assert_eq!(sim.total_after(60, 0.8), 1);
    assert_eq!(sim.total_after(6, 1.6), 2);
    assert_eq!(sim.total_after(5, 1000.0), 5, "at most four more within 15 s");
    assert_eq!(sim.total_after(60, 1000.0), 16);
    assert_eq!(sim.counts(), [4, 4, 8], "zones first, then hosts");
    assert_eq!(sim.total_after(300, 0.0), 16);
    assert_eq!(sim.total_after(30, 0.0), 8);
    assert_eq!(sim.counts(), [2, 2, 4]);
    assert_eq!(sim.total_after(300, 0.0), 1);
}

#[test]
fn missing_data_never_shrinks() {
    let mut sim = Simulation::new(HOSTS, "max = 9");
    assert_eq!(sim.total_after(60, 3.9), 4);
    sim.silent = Some(0);
    assert_eq!(sim.run(1000, 0.0), 0);
    assert!(sim.scaler.status()[0].reason.contains("a1 is not reporting"));
    sim.silent = None;
    assert_eq!(sim.run(290, 0.0), 0, "shrink_after starts when the data is complete");
    sim.world.policy("web.toml", "[scale.web]\nmax = 9\ntarget = { cpu = '50%' }");
    assert_eq!(sim.run(1000, 0.0), 0, "CPU usage is unknown");
}

#[test]
fn instances_of_a_failing_or_lost_host_move_elsewhere() {
    let mut sim = Simulation::new(HOSTS, "min = 2\nmax = 9");
    sim.run(5, 0.0);
    assert_eq!(sim.counts(), [1, 0, 1]);
    sim.agents[0].1 = PoolReport1 { version: 2, backing_off: true, ..idle_report() };
    sim.run(3, 0.0);
    assert_eq!(sim.counts(), [0, 1, 1]);
    sim.world.apply_ok(&crate::testing::server(), set_liveness("b1", Liveness::Gone));
    sim.run(3, 0.0);
    assert_eq!(sim.counts(), [0, 2, 1]);
}

#[test]
fn instances_do_not_stay_on_one_host() {
    for count in [2, 5] {
        let mut sim = Simulation::new(&HOSTS[..2], &format!("min = 2\nmax = {count}"));
        let demand = f64::from(count);
        // The second host fails to start an instance twice, the second time during a move.
        for version in [2, 3] {
            sim.agents[1].1 = PoolReport1 { version, backing_off: true, ..idle_report() };
            sim.run(60, demand);
            assert_eq!(sim.counts(), [count, 0]);
            sim.agents[1].1.backing_off = false;
            sim.run(2, demand);
            assert_eq!(sim.counts(), [count, 1], "the successor starts first");
        }
        assert_eq!(sim.run(1, demand), 0, "it is not ready yet");
        sim.run(1, demand);
        assert_eq!(sim.counts(), [count - 1, 1]);
        assert_eq!(sim.run(1000, demand), 0);
    }
}

#[test]
fn woken_instance_stays_until_it_has_been_idle() {
    let mut sim = Simulation::new(HOSTS, "min = 0\nmax = 9");
    assert_eq!(sim.total_after(600, 0.0), 0);
    sim.agents[1].1 = PoolReport1 { version: 2, running: 1, ..idle_report() };
    assert_eq!(sim.total_after(290, 0.0), 1);
    sim.run(1, 0.001);
    assert_eq!(sim.total_after(290, 0.0), 1, "one request restarts the wait");
    assert_eq!(sim.total_after(30, 0.0), 0);
}

#[test]
fn overrides_ignore_load_and_limits() {
    let mut sim = Simulation::new(HOSTS, "max = 3");
    for (instances, want) in [(Some(5), 5), (None, 5), (Some(0), 0), (Some(999), 150)] {
        sim.manual = Some(ScaleOverride { instances, until: None });
        assert_eq!(sim.total_after(30, 2.0), want);
    }
    assert!(sim.scaler.status()[0].reason.contains("no free slot"));
    sim.manual = None;
    assert_eq!(sim.total_after(2, 2.0), 3);
}

#[test]
fn pause_replaces_a_lost_instance() {
    let mut sim = Simulation::new(HOSTS, "max = 3");
    sim.run(5, 0.0);
    sim.manual = Some(ScaleOverride { instances: None, until: None });
    sim.run(1, 0.0);
    sim.agents[0].1 = PoolReport1 { version: 2, backing_off: true, ..idle_report() };
    sim.run(3, 0.0);
    assert_eq!(sim.counts(), [0, 1, 0]);
}

#[test]
fn setting_zero_also_stops_pools_that_are_out_of_service() {
    let mut sim = Simulation::new(HOSTS, "max = 3");
    sim.run(5, 0.0);
    sim.world.apply_ok(&crate::testing::server(), set_liveness("a1", Liveness::Gone));
    assert_eq!(sim.total_after(3, 0.0), 2);
    sim.manual = Some(ScaleOverride { instances: Some(0), until: None });
    assert_eq!(sim.total_after(3, 0.0), 0);
}

#[test]
fn raised_minimum_holds_requests_until_an_instance_is_ready() {
    let mut sim = Simulation::new(HOSTS, "min = 0\nmax = 3");
    sim.run(5, 0.0);
    sim.world.policy("web.toml", "[scale.web]\nmax = 3");
    for want in [true, true, false] {
        assert_eq!(sim.total_after(1, 0.0), 1);
        let (node, report) = &sim.agents[0];
        assert_eq!(sim.scaler.receive(node, report, sim.now_ms).unwrap().wake, want);
    }
}

#[test]
fn unreadable_cpu_usage_is_shown_at_the_minimum() {
    let mut sim = Simulation::new(HOSTS, "max = 3\ntarget = { cpu = '50%' }");
    sim.run(30, 1.0);
    let reason = &sim.scaler.status()[0].reason;
    assert!(reason.contains("a1 cannot read its units' CPU usage"), "{reason}");
}

#[test]
fn canary_is_sized_for_its_next_step() {
    let subsets = "[service.web.subset.v1]\nmeta = { version = '1' }\n[service.web.subset.v2]\nmeta = { version = '2' }";
    let mut sim =
        Simulation::new(&[("a", "a", "1"), ("b", "a", "2")], &format!("max = 20\n{subsets}"));
    let shares = |weight, next_weight| {
        Some(RolloutShares { stable: name("v1"), canary: name("v2"), weight, next_weight })
    };
    sim.rollout = shares(0, 100);
    sim.run(60, 7.9);
    assert_eq!(sim.counts(), [8, 1]);
    sim.rollout = shares(100, 5000);
    sim.run(1, 7.9);
    assert_eq!((sim.counts(), sim.scaler.is_canary_growing()), (vec![8, 4], true));
    sim.run(2, 7.9);
    assert!(!sim.scaler.is_canary_growing());
    (sim.rollout, sim.agents[1].1.in_flight_milli) = (shares(10_000, 10_000), 79_000);
    sim.run(600, 0.0);
    assert_eq!(sim.counts(), [8, 8], "the stable subset is ready for a rollback");
    sim.is_promoted = true;
    sim.run(600, 0.0);
    assert_eq!(sim.counts(), [0, 8]);
}

#[test]
fn retired_and_rejected_versions_stay_stopped() {
    let subsets =
        "[service.web.subset]\nv1.meta.version = '1'\nv2.meta.version = '2'\nv3.meta.version = '3'";
    let hosts = [("a", "a", "1"), ("b", "a", "2"), ("c", "a", "3")];
    let mut sim = Simulation::new(&hosts, &format!("min = 2\nmax = 20\n{subsets}"));
    let shares = |next_weight| RolloutShares {
        stable: name("v2"),
        canary: name("v3"),
        weight: 0,
        next_weight,
    };
    sim.rollout = Some(shares(100));
    sim.run(60, 0.0);
    assert_eq!(sim.counts(), [0, 2, 2]);
    sim.rollout = Some(shares(0));
    sim.run(1200, 0.0);
    assert_eq!(sim.counts(), [0, 2, 0]);
}

#[test]
fn reports_count_only_for_the_nodes_own_pools() {
    let mut sim = Simulation::new(HOSTS, "max = 3");
    sim.world.node("other", &["*"], 99);
    sim.world.host("other", "web", "web", &[]);
    let accepts = |node| ServiceScaler::accepts(&sim.world.state, &name(node), &idle_report());
    assert_eq!(["a1", "other", "unknown"].map(accepts), [true, false, false]);
}

#[test]
fn pools_are_endpoints_only_without_an_instance() {
    let mut world = Simulation::new(HOSTS, "min = 0\nmax = 3").world;
    let mut idle = compile::endpoints(&world.state, &name("web")).endpoints;
    idle.sort_by_key(|one| one.state);
    let states: Vec<_> = idle.iter().map(|one| one.state).collect();
    assert_eq!(states, [EndpointState::Healthy, EndpointState::Suspect]);
    assert_ne!(idle[0].zone, idle[1].zone);
    world.host("a1", "web-8101", "web", &[(POOL_KEY, "web")]);
    let running = compile::endpoints(&world.state, &name("web")).endpoints;
    assert!(matches!(&running[..], [only] if !only.is_idle_pool()), "{running:?}");
}

#[test]
fn rejected_requests_are_load() {
    let mut sim = Simulation::new(HOSTS, "max = 20\ntarget.rate = '10/s'");
    assert_eq!(sim.total_after(20, 0.0), 1);
    sim.scaler.set_rejected(38.0);
    assert_eq!(sim.total_after(2, 0.0), 4);
}

#[test]
fn retired_version_is_sized_before_it_gets_the_traffic_back() {
    let subsets = "[service.web.subset]\nv1.meta.version = '1'\nv2.meta.version = '2'";
    let mut sim =
        Simulation::new(&[("a", "a", "2"), ("b", "a", "1")], &format!("max = 20\n{subsets}"));
    let (stable, canary) = (name("v1"), name("v2"));
    sim.rollout = Some(RolloutShares { stable, canary, weight: 10_000, next_weight: 10_000 });
    sim.is_promoted = true;
    sim.run(60, 3.9);
    let mut prepare = || {
        let capacity = sim.scaler.prepare(&name("v1"), true, sim.now_ms);
        sim.run(3, 3.9);
        (capacity.ready, capacity.needed)
    };
    assert_eq!([prepare(), prepare()], [(0, 4), (4, 4)]);
    sim.run(1200, 3.9);
    assert_eq!(sim.counts(), [4, 0], "no abort has followed");
}
