//! Simulates rotations with agents that are partitioned, shut down and restarted, and with leaders
//! that change, get late reports, propose twice and have wrong clocks. The seed determines the
//! whole run.
//!
//! A certificate is modeled by what is needed to verify it: its root, and the cross-signed
//! certificates in its chain.

use super::*;
use crate::command::Outcome;
use crate::trust::CertDer;

/// A leaf certificate: its root, the cross-signed certificates in its chain, and its validity.
#[derive(Clone, Debug)]
struct Leaf {
    root: CertDer,
    crosses: Vec<CertDer>,
    not_before: UnixMillis,
    not_after: UnixMillis,
}

#[derive(Clone, Debug)]
struct Host {
    node: String,
    on: bool,
    reaches_servers: bool,
    roots: Vec<CertDer>,
    applied: Revision,
    leaf: Leaf,
    heard: UnixMillis,
}

struct Sim {
    seed: u64,
    draw: TestRng,
    world: World,
    now: UnixMillis,
    /// The offset of the leader's clock, which may be negative.
    skew: i64,
    /// Whether a leader's clock was ever off by more than the allowed skew.
    was_wrong: bool,
    hosts: Vec<Host>,
    /// The reports that the leader has received.
    heard: Vec<AgentStatus>,
    anchors: u8,
    forced: bool,
    /// Delayed proposals.
    late: Vec<CommandKind>,
    done: u64,
}

/// Returns whether `roots` can verify a chain that was issued under `root` and includes `crosses`.
fn verifies(roots: &[CertDer], root: &CertDer, crosses: &[CertDer]) -> bool {
    let vouched = |known: &CertDer| {
        let number = root.0.get(1).copied().filter(|_| root.0.len() == 2);
        let cross = number.map(|number| cross(number, known.clone()).cert);
        cross.is_some_and(|cross| crosses.contains(&cross))
    };
    roots.iter().any(|known| known == root || vouched(known))
}

impl Sim {
    fn new(seed: u64) -> Self {
        let world = world();
        let leaf = Leaf {
            root: anchor(0),
            crosses: Vec::new(),
            not_before: START,
            not_after: START.plus(DAY),
        };
        let host = |node: &str| Host {
            node: node.to_owned(),
            on: true,
            reaches_servers: true,
            roots: vec![anchor(0)],
            applied: world.state.revision,
            leaf: leaf.clone(),
            heard: START,
        };
        let hosts = ["n-1", "n-2", "n-3"].map(host).into();
        Self {
            seed,
            draw: TestRng(seed),
            world,
            now: START,
            skew: 0,
            was_wrong: false,
            hosts,
            heard: Vec::new(),
            anchors: 0,
            forced: false,
            late: Vec::new(),
            done: 0,
        }
    }

    /// Takes one random step. Runs with an even seed have no clock errors.
    fn step(&mut self) {
        match self.draw.below(15 + self.seed % 2) {
            0..=3 => {
                let time = self.draw_time();
                self.advance(time);
            }
            4..=6 => self.run_agents(),
            7 | 8 => self.deliver_report(),
            9 | 10 => self.leader_acts(),
            11 => self.change_leader(),
            12 => self.change_host(),
            13 => self.operator_acts(),
            14 => self.late_proposal_arrives(),
            _ => self.step_clock(),
        }
    }

    fn draw_time(&mut self) -> u64 {
        [1_000, 60_000, HOUR, 5 * HOUR][usize::try_from(self.draw.below(4)).unwrap()]
    }

    /// Advances time in steps short enough for healthy agents to renew, so that a whole day is
    /// never skipped.
    fn advance(&mut self, time: u64) {
        self.now = self.now.plus(time);
        self.run_agents();
        for at in 0..self.hosts.len() {
            let host = &self.hosts[at];
            let alive = host.on && host.reaches_servers;
            let known = self.world.state.nodes[&name::<NodeName>(&host.node)].liveness;
            let is = match alive || self.now.since(host.heard) < 10_000 {
                true => Liveness::Alive,
                false => Liveness::Gone,
            };
            if is != known {
                let set = set_liveness(&host.node.clone(), is);
                self.propose(&server(), set);
            }
        }
    }

    fn run_agents(&mut self) {
        for at in 0..self.hosts.len() {
            if self.hosts[at].on && self.hosts[at].reaches_servers {
                self.run_agent(at);
            }
        }
    }

    /// Lets one agent renew its leaf if due and fetch the bundle, provided that it and the server
    /// trust each other.
    fn run_agent(&mut self, at: usize) {
        let (state, now) = (&self.world.state, self.now);
        if !self.can_connect_to_server(&self.hosts[at]) {
            return;
        }
        let root = state.mesh.as_ref().unwrap().ca.root.clone();
        let crosses = state.crosses();
        let host = &mut self.hosts[at];
        host.heard = now;
        let life = host.leaf.not_after.since(host.leaf.not_before);
        if now >= host.leaf.not_before.plus(life / 2) {
            host.leaf = Leaf { root, crosses, not_before: now, not_after: now.plus(DAY) };
        }
        let roots = state.bundle().unwrap().roots;
        // A leaf that only a retired root vouches for can be used for renewal and nothing else.
        if verifies(&roots, &host.leaf.root, &host.leaf.crosses) {
            (host.roots, host.applied) = (roots, state.revision);
        }
    }

    fn can_connect_to_server(&self, host: &Host) -> bool {
        let state = &self.world.state;
        let root = &state.mesh.as_ref().unwrap().ca.root;
        let mut trusted = state.bundle().unwrap().roots;
        if self.now.since(host.leaf.not_after) <= RULES.grace {
            trusted.extend(state.former_anchors().iter().map(|former| former.root.clone()));
        }
        verifies(&host.roots, root, &state.crosses_of_servers())
            && verifies(&trusted, &host.leaf.root, &host.leaf.crosses)
    }

    fn deliver_report(&mut self) {
        let pick = usize::try_from(self.draw.below(self.hosts.len() as u64)).unwrap();
        let host = &self.hosts[pick];
        if host.on && host.reaches_servers {
            let status = agent(&host.node, host.applied, Some(host.leaf.not_after));
            self.heard.retain(|known| known.node != status.node);
            self.heard.push(status);
        }
    }

    fn leader_now(&self) -> UnixMillis {
        UnixMillis(self.now.0.saturating_add_signed(self.skew))
    }

    fn leader_acts(&mut self) {
        let Some(next) = next(&self.world.state, &self.heard, FRESH, self.leader_now(), RULES)
        else {
            return;
        };
        let kind = match next {
            RotationAction::Propose(kind) => kind,
            RotationAction::RenewIntermediates => stage(&self.world.state, Scope::Intermediates, 0),
        };
        match self.draw.below(4) {
            // The leader dies before the command reaches the log.
            0 => {}
            // The command is committed without the leader learning of it, and is proposed again.
            1 => {
                self.late.push(kind.clone());
                self.propose(&server(), kind);
            }
            2 => self.late.push(kind),
            _ => self.propose(&server(), kind),
        }
    }

    fn late_proposal_arrives(&mut self) {
        if !self.late.is_empty() {
            let kind = self.late.remove(0);
            // Acknowledge and retire are valid only when they are decided, and a deposed leader's
            // proposals never enter the log.
            let stale = matches!(&kind, CommandKind::StepCa1(step)
                if matches!(step.step, CaStep::Acknowledge { .. } | CaStep::Retire));
            if !stale {
                self.propose(&server(), kind);
            }
        }
    }

    fn change_leader(&mut self) {
        self.heard.clear();
        self.skew = 0;
    }

    fn change_host(&mut self) {
        let pick = usize::try_from(self.draw.below(self.hosts.len() as u64)).unwrap();
        let host = &mut self.hosts[pick];
        match self.draw.below(3) {
            0 => host.on = !host.on,
            1 => host.reaches_servers = !host.reaches_servers,
            _ => (host.on, host.reaches_servers) = (true, true),
        }
    }

    fn operator_acts(&mut self) {
        let number = self.world.state.rotation().map_or(0, |rotation| rotation.number);
        let kind = match self.draw.below(8) {
            0..=3 => {
                self.anchors += 1;
                self.anchors %= 200;
                stage(&self.world.state, Scope::Root, self.anchors.max(1))
            }
            4 => stage(&self.world.state, Scope::Intermediates, 0),
            5 => step(number, CaStep::Abort),
            6 => step(number, acknowledge()),
            _ => request_anchor(),
        };
        self.propose(&admin(), kind);
    }

    fn step_clock(&mut self) {
        let hours = i64::try_from(self.draw.below(80)).unwrap() - 40;
        self.skew = hours * i64::try_from(HOUR).unwrap();
        self.was_wrong |= self.skew != 0;
    }

    fn propose(&mut self, by: &Principal, kind: CommandKind) {
        let (active, number) = match self.world.state.rotation() {
            Some(rotation) => (rotation.is_active(), rotation.number),
            None => (false, 0),
        };
        let retires = matches!(&kind, CommandKind::StepCa1(s) if s.step == CaStep::Retire);
        self.world.at = self.leader_now();
        let stages = matches!(&kind, CommandKind::StageCa1(_));
        let forces =
            *by == admin() && matches!(&kind, CommandKind::StepCa1(s) if s.step == acknowledge());
        let outcome = self.world.apply(by, kind);
        if !matches!(outcome, Outcome::Rejected(_)) {
            self.forced = forces || (self.forced && !stages);
        }
        let after = self.world.state.rotation();
        let is_active = after.is_some_and(|rotation| rotation.is_active());
        if is_active && !(active && after.is_some_and(|rotation| rotation.number == number)) {
            self.check_activation();
        }
        self.done += u64::from(retires && !matches!(outcome, Outcome::Rejected(_)));
    }

    /// Checks that every live, reachable host trusts the root that has started signing.
    fn check_activation(&mut self) {
        let forced = self.forced;
        let root = &self.world.state.mesh.as_ref().unwrap().ca.root;
        for host in self.hosts.iter().filter(|host| host.on && host.reaches_servers) {
            let gone = self.world.state.nodes[&name::<NodeName>(&host.node)].liveness;
            let told = host.roots.contains(root) || gone == Liveness::Gone || forced;
            assert!(told, "{} does not trust {root:?}", host.node);
        }
    }

    fn check(&self) {
        for host in &self.hosts {
            let in_grace = self.now.since(host.leaf.not_after) <= RULES.grace;
            if in_grace && !self.was_wrong {
                assert!(self.can_connect_to_server(host), "{host:?} is stranded at {}", self.now);
            }
        }
        let lives = |host: &&Host| self.now <= host.leaf.not_after;
        for (one, other) in
            self.hosts.iter().flat_map(|one| self.hosts.iter().map(move |o| (one, o)))
        {
            // A wrong clock may retire a root too early, but only for partitioned hosts.
            let judged = |host: &Host| !self.was_wrong || host.heard == self.now;
            if lives(&one) && lives(&other) && judged(one) && judged(other) {
                let ok = verifies(&one.roots, &other.leaf.root, &other.leaf.crosses);
                assert!(ok, "{one:?} rejects {other:?} at {}", self.now);
            }
        }
    }

    /// Removes all faults and runs until any rotation has finished and left no state behind.
    fn heal(&mut self) {
        self.skew = 0;
        self.late.clear();
        for host in &mut self.hosts {
            (host.on, host.reaches_servers) = (true, true);
        }
        for _ in 0..20 * 24 {
            self.advance(5 * HOUR);
            for _ in 0..6 {
                self.deliver_report();
            }
            if let Some(RotationAction::Propose(kind)) =
                next(&self.world.state, &self.heard, FRESH, self.leader_now(), RULES)
            {
                self.propose(&server(), kind);
            }
        }
    }
}

#[test]
fn no_host_is_stranded_and_every_rotation_finishes() {
    let mut retired = 0;
    for seed in 0..300 {
        let mut sim = Sim::new(seed);
        for step in 0..600 {
            sim.step();
            let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| sim.check()));
            assert!(found.is_ok(), "seed {seed}, step {step}");
        }
        retired += sim.done;
        sim.heal();
        let life = sim.world.state.ca.clone().unwrap_or_default();
        assert_eq!((&life.rotation, &life.former), (&None, &vec![]), "seed {seed}");
        if !sim.was_wrong {
            let root = &sim.world.state.mesh.as_ref().unwrap().ca.root;
            for host in &sim.hosts {
                assert_eq!((&host.leaf.root, host.roots.as_slice()), (root, &[root.clone()][..]));
            }
        }
    }
    assert!(retired > 300, "only {retired} anchors or intermediates were retired");
}

use crate::name::NodeName;
use crate::trust::Principal;
