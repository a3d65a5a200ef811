//! Tests for autopilot's decisions: table-driven cases and seeded simulations.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::ServerName;
use mesh_raft::majority::majority;

use super::rule::{
    AutopilotChange, BEHIND_MAX, HealthHistory, MemberRole, ObservedServer, Rules, SILENT_MS_MAX,
    next_change,
};

const RULES: Rules = Rules { dead_after_ms: Some(60_000), stable_after_ms: 10_000, voters_min: 3 };

fn name(id: u64) -> ServerName {
    format!("ctl-{id}").parse().unwrap()
}

fn seen(id: u64, part: MemberRole) -> ObservedServer {
    let (on_record, speaks, heard_ms) = (true, true, Some(0));
    ObservedServer {
        id,
        name: name(id),
        role: part,
        has_record: on_record,
        last_contact_ms: heard_ms,
        lag: 0,
        stored: 0,
        supports_level: speaks,
    }
}

fn voter(id: u64) -> ObservedServer {
    seen(id, MemberRole::Voter)
}

fn silent(id: u64, part: MemberRole, ms: u64) -> ObservedServer {
    ObservedServer { last_contact_ms: Some(ms), ..seen(id, part) }
}

/// Runs one observation per second and returns each change with the second at which it was made.
fn changes_over(all: &[ObservedServer], seconds: u64) -> Vec<(u64, AutopilotChange)> {
    let mut memory = HealthHistory::default();
    let mut made = Vec::new();
    for second in 0..=seconds {
        // An unreachable server stays unreachable.
        let mut now: Vec<ObservedServer> = all.to_vec();
        for one in &mut now {
            one.last_contact_ms =
                one.last_contact_ms.map(|ms| if ms == 0 { 0 } else { ms + second * 1000 });
        }
        let change = next_change(&mut memory, 1_000_000 + second * 1000, &now, &RULES);
        made.extend(change.map(|change| (second, change)));
    }
    made
}

#[test]
fn server_that_responds_but_stores_nothing_is_unhealthy() {
    let mut history = HealthHistory::default();
    // The entries that it lacks and has stored, for ten seconds each.
    let cases = [(0, 0, true), (3, 1, true), (3, 0, false), (0, 0, true)];
    let (mut now, mut stored) = (0, 0);
    for (lag, per_second, is_healthy) in cases {
        for _ in 0..10 {
            (now, stored) = (now + 1000, stored + per_second);
            let servers = [voter(1), voter(2), ObservedServer { lag, stored, ..voter(3) }];
            next_change(&mut history, now, &servers, &RULES);
        }
        assert_eq!(history.of(3).unwrap().healthy, is_healthy, "{lag}, {per_second}");
    }
}

#[test]
fn servers_are_admitted_promoted_expelled_and_removed() {
    use MemberRole::{Learner, NonMember, Voter};
    let stranger = |id| ObservedServer { has_record: false, ..voter(id) };
    let lost = |id| ObservedServer { has_record: false, ..silent(id, Voter, 9_000) };
    let renamed = ObservedServer { name: name(3), ..seen(4, NonMember) };
    let old = |part| ObservedServer { supports_level: false, ..seen(4, part) };
    let behind = ObservedServer { lag: BEHIND_MAX + 1, ..seen(4, Learner) };
    let never = ObservedServer { last_contact_ms: None, ..seen(4, NonMember) };
    let dead = |id| silent(id, Voter, 100_000);
    let three = || vec![voter(1), voter(2), voter(3)];
    let with = |more: &[ObservedServer]| [three(), more.to_vec()].concat();
    // Each case has the observations for 12 seconds, and the first expected change with its time.
    type Case = (&'static str, Vec<ObservedServer>, Option<(u64, AutopilotChange)>);
    let cases: Vec<Case> = vec![
        ("all is well", three(), None),
        (
            "a new server, on the second observation",
            with(&[seen(4, NonMember)]),
            Some((1, AutopilotChange::Admit(name(4)))),
        ),
        ("one that does not answer", with(&[never]), None),
        ("a server below the feature level", with(&[old(NonMember)]), None),
        (
            "a follower, once it is stable",
            with(&[seen(4, Learner)]),
            Some((10, AutopilotChange::Promote(4))),
        ),
        ("a follower that lags", with(&[behind]), None),
        ("a follower of an older release", with(&[old(Learner)]), None),
        ("a follower that is silent", with(&[silent(4, Learner, 6_000)]), None),
        ("a member without a record", with(&[stranger(9)]), Some((0, AutopilotChange::Expel(9)))),
        (
            "the lost one goes before its successor comes",
            vec![voter(1), voter(2), lost(3), renamed.clone()],
            Some((0, AutopilotChange::Expel(3))),
        ),
        ("a namesake waits", vec![voter(1), voter(2), voter(3), renamed], None),
        ("a dead one of four", with(&[dead(4)]), Some((0, AutopilotChange::Remove(name(4))))),
        ("a dead one of three stays", vec![voter(1), voter(2), dead(3)], None),
        (
            "two dead of five",
            with(&[dead(4), dead(5)]),
            Some((0, AutopilotChange::Remove(name(4)))),
        ),
        (
            "three dead of five: nothing can be done",
            vec![voter(1), voter(2), dead(3), dead(4), dead(5)],
            None,
        ),
        (
            "a dead follower",
            with(&[silent(4, Learner, 100_000)]),
            Some((0, AutopilotChange::Remove(name(4)))),
        ),
        ("silent, and not for long enough", with(&[silent(4, Voter, 20_000)]), None),
        (
            "one without a record that answers, and is needed",
            vec![voter(1), stranger(2), silent(3, Voter, 9_000)],
            None,
        ),
        ("one of two without a record stays: it is needed", vec![voter(1), lost(2)], None),
        ("the only one", vec![voter(1)], None),
        ("a second one", vec![voter(1), seen(2, Learner)], Some((10, AutopilotChange::Promote(2)))),
    ];
    for (case, all, want) in cases {
        assert_eq!(changes_over(&all, 12).into_iter().next(), want, "case: {case}");
    }
}

#[test]
fn server_that_never_started_is_removed_eventually() {
    let never = ObservedServer { last_contact_ms: None, ..seen(4, MemberRole::NonMember) };
    let all = [voter(1), voter(2), voter(3), never];
    let made = changes_over(&all, 61);
    assert_eq!(
        made.first(),
        Some(&(60, AutopilotChange::Remove(name(4)))),
        "since it was seen first"
    );
    let off = Rules { dead_after_ms: None, ..RULES };
    let mut memory = HealthHistory::default();
    for second in 0..200 {
        assert_eq!(
            next_change(&mut memory, second * 1000, &all, &off),
            None,
            "removal is disabled"
        );
    }
}

#[test]
fn flapping_server_is_never_promoted() {
    let mut memory = HealthHistory::default();
    for second in 0..300 {
        let newcomer = match second % 16 {
            0..9 => seen(4, MemberRole::Learner),
            since => silent(4, MemberRole::Learner, (since - 8) * 1000),
        };
        let all = [voter(1), voter(2), voter(3), newcomer];
        assert_eq!(next_change(&mut memory, second * 1000, &all, &RULES), None, "second {second}");
    }
}

/// SplitMix64.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// A simulation of servers that join, fail, lose their disks and return, with the membership that
/// autopilot maintains. A name identifies a host, and an ID identifies one disk's lifetime.
struct Simulation {
    draw: SplitMix64,
    now: u64,
    /// By host: the recorded ID, and whether the host is up.
    hosts: BTreeMap<u64, (u64, bool)>,
    last_id: u64,
    /// By ID: the host, whether it votes, and when it last responded.
    members: BTreeMap<u64, (u64, bool, Option<u64>)>,
    memory: HealthHistory,
    /// The number of admissions, promotions, expulsions and removals.
    made: [usize; 4],
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let (hosts, members) = (BTreeMap::from([(1, (1, true))]), [(1, (1, true, Some(0)))].into());
        let memory = HealthHistory::default();
        Self {
            draw: SplitMix64(seed),
            now: 1_000_000,
            hosts,
            last_id: 1,
            members,
            memory,
            made: [0; 4],
        }
    }

    fn up(&self, id: u64) -> bool {
        self.hosts.values().any(|(on_record, up)| *on_record == id && *up)
    }

    fn voters(&self) -> Vec<u64> {
        self.members.iter().filter(|(_, (_, votes, _))| *votes).map(|(id, _)| *id).collect()
    }

    fn has_majority(&self) -> bool {
        let voters = self.voters();
        voters.iter().filter(|id| self.up(**id)).count() >= majority(voters.len())
    }

    /// Applies a random event to a host, never one that loses the quorum permanently.
    fn fault(&mut self) {
        let host = 1 + self.draw.below(6);
        match self.draw.below(8) {
            0 | 1 => {
                if let Some((_, up)) = self.hosts.get_mut(&host) {
                    *up = false;
                }
            }
            2..=4 => {
                if let Some((_, up)) = self.hosts.get_mut(&host) {
                    *up = true;
                }
            }
            // The host enrolls, or re-enrolls after losing its disk.
            5 if !self.hosts.get(&host).is_some_and(|(_, up)| *up) && self.has_majority() => {
                let voters = self.voters();
                let old = self.hosts.get(&host).map(|(id, _)| *id);
                let alive = |id: &&u64| self.hosts.values().any(|(on, _)| on == *id);
                let kept = voters.iter().filter(alive).filter(|id| Some(**id) != old).count();
                if kept >= majority(voters.len()) {
                    self.last_id += 1;
                    self.hosts.insert(host, (self.last_id, true));
                }
            }
            // Leadership changes.
            6 => self.memory = HealthHistory::default(),
            _ => {}
        }
    }

    fn observe(&mut self) -> Vec<ObservedServer> {
        let (now, up): (u64, BTreeSet<u64>) =
            (self.now, self.members.keys().copied().filter(|id| self.up(*id)).collect());
        for (id, (_, _, heard)) in &mut self.members {
            if up.contains(id) {
                *heard = Some(now);
            }
        }
        let member =
            |(id, (host, votes, heard)): (&u64, &(u64, bool, Option<u64>))| ObservedServer {
                name: name(*host),
                has_record: self.hosts.get(host).is_some_and(|(on_record, _)| on_record == id),
                last_contact_ms: heard.map(|heard| now - heard),
                ..seen(*id, if *votes { MemberRole::Voter } else { MemberRole::Learner })
            };
        let outside = self.hosts.iter().filter(|(_, (id, _))| !self.members.contains_key(id));
        let outside = outside.map(|(host, (id, up))| ObservedServer {
            name: name(*host),
            last_contact_ms: up.then_some(0),
            ..seen(*id, MemberRole::NonMember)
        });
        self.members.iter().map(member).chain(outside).collect()
    }

    fn tick(&mut self) {
        self.now += 1000;
        if !self.has_majority() {
            self.memory = HealthHistory::default();
            return;
        }
        let seen = self.observe();
        let Some(change) = next_change(&mut self.memory, self.now, &seen, &RULES) else { return };
        self.assert_valid(&change, &seen);
        if self.draw.below(5) > 0 {
            self.apply(change);
            assert!(self.has_majority(), "a change cost the majority: {:?}", self.members);
        }
    }

    fn assert_valid(&self, change: &AutopilotChange, seen: &[ObservedServer]) {
        match change {
            AutopilotChange::Remove(server) => {
                let one = seen.iter().find(|one| one.has_record && one.name == *server).unwrap();
                let health = self.memory.of(one.id).unwrap();
                assert!(
                    self.now - health.last_contact_at_ms >= 60_000,
                    "{one:?} responded recently"
                );
                let left = self.voters().len() - usize::from(one.role == MemberRole::Voter);
                assert!(
                    one.role != MemberRole::Voter || left >= RULES.voters_min,
                    "{left} would be left"
                );
            }
            AutopilotChange::Expel(id) => {
                let on_record = self.hosts.values().any(|(on_record, _)| on_record == id);
                assert!(!on_record, "{id} is on record");
            }
            AutopilotChange::Promote(id) => {
                let health = self.memory.of(*id).unwrap();
                assert!(health.healthy && self.now - health.since_ms >= 10_000, "{health:?}");
                assert!(self.now - health.last_contact_at_ms <= SILENT_MS_MAX);
            }
            AutopilotChange::Admit(server) => {
                let one = seen.iter().find(|one| one.has_record && one.name == *server).unwrap();
                assert!(one.role == MemberRole::NonMember && self.up(one.id), "{one:?}");
            }
        }
    }

    fn apply(&mut self, change: AutopilotChange) {
        let host = |server: &ServerName| (1..=6).find(|host| name(*host) == *server).unwrap();
        self.made[match change {
            AutopilotChange::Admit(_) => 0,
            AutopilotChange::Promote(_) => 1,
            AutopilotChange::Expel(_) => 2,
            AutopilotChange::Remove(_) => 3,
        }] += 1;
        match change {
            AutopilotChange::Remove(server) => {
                let (id, _) = self.hosts.remove(&host(&server)).unwrap();
                self.members.remove(&id);
            }
            AutopilotChange::Expel(id) => {
                self.members.remove(&id).unwrap();
            }
            AutopilotChange::Promote(id) => self.members.get_mut(&id).unwrap().1 = true,
            AutopilotChange::Admit(server) => {
                let host = host(&server);
                self.members.insert(self.hosts[&host].0, (host, false, None));
            }
        }
    }
}

/// No change ever loses the quorum. Once the faults stop, every running server is a voter and no
/// server with a lost disk is a member.
#[test]
fn changes_keep_quorum_and_membership_converges() {
    let mut made = [0; 4];
    for seed in 0..500 {
        let mut world = Simulation::new(seed);
        for _ in 0..400 {
            if world.draw.below(6) == 0 {
                world.fault();
            }
            world.tick();
        }
        world.hosts.values_mut().for_each(|(_, up)| *up = true);
        for _ in 0..300 {
            world.tick();
        }
        let want: BTreeSet<u64> = world.hosts.values().map(|(id, _)| *id).collect();
        let voters: BTreeSet<u64> = world.voters().into_iter().collect();
        assert_eq!(voters, want, "seed {seed}");
        assert_eq!(world.members.len(), want.len(), "seed {seed}: {:?}", world.members);
        made.iter_mut().zip(world.made).for_each(|(sum, made)| *sum += made);
    }
    assert!(made.iter().all(|made| *made > 100), "admitted, promoted, expelled, removed: {made:?}");
}
