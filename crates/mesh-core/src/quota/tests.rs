//! Table tests and seeded simulations, with agents that restart or are partitioned, delayed or lost
//! messages, and leader changes.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::testing::{TestRng, name};

/// Lets all `agents` report in turn for `rounds` rounds, and returns their final shares.
fn settled(agents: &[(&str, u32)], rounds: u64) -> Vec<u32> {
    let mut division = QuotaAllocator::default();
    let mut held = vec![0; agents.len()];
    for round in 0..rounds {
        for ((node, calls), share) in agents.iter().zip(&mut held) {
            let demand = Demand { share: *share, calls: *calls };
            let answer = division.answer(round * 500, &name(node), (round + 1, demand), true);
            *share = answer.unwrap();
        }
    }
    held
}

/// A case name, the agents' demand, and the expected shares.
type Case<'a> = (&'a str, &'a [(&'a str, u32)], &'a [u32]);

#[test]
fn shares_follow_demand() {
    let cases: &[Case<'_>] = &[
        ("alone", &[("a", 7)], &[1_000_000]),
        ("nobody calls", &[("a", 0), ("b", 0)], &[500_000, 500_000]),
        ("alike", &[("a", 50), ("b", 50), ("c", 50)], &[333_333, 333_333, 333_333]),
        ("one side", &[("a", 50), ("b", 0)], &[990_000, 10_000]),
        ("three to one", &[("a", 300), ("b", 100)], &[745_000, 255_000]),
    ];
    for (case, agents, want) in cases {
        for (got, want) in settled(agents, 30).iter().zip(*want) {
            assert!(got.abs_diff(*want) <= want / 7, "{case}: {got}, expected {want}");
        }
        let whole: u32 = settled(agents, 30).iter().sum();
        assert!((WHOLE - 10..=WHOLE).contains(&whole), "{case}: {whole} of the whole is given");
    }
}

#[test]
fn stale_report_is_ignored() {
    let mut division = QuotaAllocator::default();
    let ask = |division: &mut QuotaAllocator, number| {
        division.answer(0, &name("a"), (number, Demand::default()), true)
    };
    assert_eq!(ask(&mut division, 2), Some(WHOLE));
    assert_eq!(ask(&mut division, 1), None);
    assert_eq!(ask(&mut division, 2), None);
    assert_eq!(ask(&mut division, 3), Some(WHOLE));
}

#[test]
fn report_numbers_wrap_around() {
    let last_process = u64::from(u32::MAX) << 32;
    for (number, last, want) in [
        (2, 1, true),
        (1, 1, false),
        (1, 2, false),
        (1, last_process + 7, true),
        (last_process + 7, 1, false),
        (1 << 63, (1 << 63) - 1, true),
    ] {
        assert_eq!(is_after(number, last), want, "{number} after {last}");
    }
}

#[test]
fn share_grows_only_by_released_quota() {
    let mut division = QuotaAllocator::default();
    let mut ask = |now, node: &str, number, share, calls| {
        division.answer(now, &name(node), (number, Demand { share, calls }), true).unwrap()
    };
    assert_eq!(ask(0, "a", 1, 0, 10), WHOLE);
    assert_eq!(ask(10, "b", 1, 0, 10), 0, "a may use all of it");
    let less = ask(500, "a", 2, WHOLE, 10);
    assert_eq!(less, 500_000, "b needs a share");
    assert_eq!(ask(510, "b", 2, 0, 10), 0, "a may not have received its smaller share yet");
    ask(1000, "a", 3, less, 10);
    assert_eq!(ask(1010, "b", 3, 0, 10), 500_000);
    // Node a stops reporting.
    let late = 1000 + SHARE_LEASE_MS;
    assert_eq!(ask(late - 1, "b", 4, 500_000, 10), 500_000);
    assert_eq!(ask(late, "b", 5, 500_000, 10), WHOLE);
}

/// A model agent. It has one report in flight and applies only the response to its latest report.
struct Agent {
    node: NodeName,
    number: u64,
    sent_at: u64,
    waits: bool,
    share: u32,
    until: u64,
    calls: u32,
    cut_off: bool,
    /// The host is frozen until this time, like a paused virtual machine, and admits no requests.
    stands_until: u64,
    /// The total time for which its clock was frozen.
    behind: u64,
}

/// A report or a response in transit.
enum Message {
    Report { to_leader: u64, agent: usize, number: u64, demand: Demand },
    Answer { agent: usize, number: u64, share: u32 },
}

struct Run {
    draw: TestRng,
    now: u64,
    agents: Vec<Agent>,
    on_their_way: Vec<(u64, Message)>,
    leader: u64,
    led_since: u64,
    division: QuotaAllocator,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut draw = TestRng(seed);
        let agent = |n| Agent {
            node: name(&format!("n-{n}")),
            number: 0,
            sent_at: 0,
            waits: false,
            share: 0,
            until: 0,
            calls: 0,
            cut_off: false,
            stands_until: 0,
            behind: 0,
        };
        let agents = (0..2 + draw.below(6)).map(agent).collect();
        let division = QuotaAllocator::default();
        // The first leader has no predecessor.
        let (leader, led_since, on_their_way) = (1, 0, Vec::new());
        Self { draw, now: SHARE_LEASE_MS, agents, on_their_way, leader, led_since, division }
    }

    fn step(&mut self, calm: bool) {
        let before = self.now;
        self.now += 50;
        if !calm {
            self.inject_fault();
        }
        for agent in &mut self.agents {
            agent.behind += self.now.min(agent.stands_until).saturating_sub(before);
        }
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.on_their_way).into_iter().partition(|(at, _)| *at <= self.now);
        self.on_their_way = later;
        due.into_iter().for_each(|(_, message)| self.arrive(message));
        for at in 0..self.agents.len() {
            self.report(at, calm);
        }
    }

    fn inject_fault(&mut self) {
        let at = usize::try_from(self.draw.below(self.agents.len() as u64)).unwrap();
        match self.draw.below(400) {
            0 => {
                (self.leader, self.led_since, self.division) =
                    (self.leader + 1, self.now, QuotaAllocator::default())
            }
            1..=4 => self.agents[at].cut_off ^= true,
            5..=9 => self.agents[at].calls = u32::try_from(self.draw.below(200)).unwrap(),
            // A restarted agent does not know its previous share.
            10 => (self.agents[at].share, self.agents[at].waits) = (0, false),
            // Everything was paused, or all clocks jumped.
            11 => self.now += self.draw.below(2 * SHARE_LEASE_MS),
            12 => {
                self.agents[at].stands_until = self.now + self.draw.below(2 * SHARE_LEASE_MS);
            }
            _ => {}
        }
    }

    fn report(&mut self, at: usize, calm: bool) {
        let delay = if calm { 10 } else { self.draw.below(3_000) };
        let lost = !calm && self.draw.below(10) == 0;
        let agent = &mut self.agents[at];
        if self.now < agent.stands_until {
            return;
        }
        let now = self.now - agent.behind;
        let waited = now - agent.sent_at;
        if waited < 500 || (agent.waits && waited < 2_000) {
            return;
        }
        (agent.number, agent.sent_at, agent.waits) = (agent.number + 1, now, true);
        let share = if agent.until > now { agent.share } else { 0 };
        let demand = Demand { share, calls: agent.calls };
        let (to_leader, number) = (self.leader, agent.number);
        if !lost && !agent.cut_off {
            let report = Message::Report { to_leader, agent: at, number, demand };
            self.on_their_way.push((self.now + delay, report));
        }
    }

    fn arrive(&mut self, message: Message) {
        match message {
            Message::Report { to_leader, agent, number, demand } => {
                // A deposed leader does not respond.
                if to_leader != self.leader {
                    return;
                }
                let grow = self.now >= self.led_since + SHARE_LEASE_MS;
                let node = &self.agents[agent].node;
                let answer = self.division.answer(self.now, node, (number, demand), grow);
                let answer = answer.map(|share| Message::Answer { agent, number, share });
                let delay = self.draw.below(100);
                self.on_their_way.extend(answer.map(|answer| (self.now + delay, answer)));
            }
            Message::Answer { agent, number, share } => {
                let at = self.agents[agent].stands_until;
                if self.now < at {
                    self.on_their_way.push((at, Message::Answer { agent, number, share }));
                    return;
                }
                let agent = &mut self.agents[agent];
                if number == agent.number && !agent.cut_off {
                    (agent.share, agent.waits) = (share, false);
                    agent.until = agent.sent_at + SHARE_LEASE_MS;
                }
            }
        }
    }

    /// Returns the sum of the active shares. Hosts that were frozen within the last lease period
    /// are excluded, because they can still hold quota that was reassigned in the meantime.
    fn total_active_shares(&self) -> u64 {
        let stood = |agent: &Agent| self.now < agent.stands_until + SHARE_LEASE_MS;
        let holds = |agent: &&Agent| agent.until > self.now - agent.behind && !stood(agent);
        self.agents.iter().filter(holds).map(|agent| u64::from(agent.share)).sum()
    }
}

#[test]
fn shares_never_add_up_to_more_than_the_whole() {
    for seed in 0..300 {
        let mut run = Run::new(seed);
        for step in 0..2_000 {
            run.step(false);
            let all = run.total_active_shares();
            assert!(all <= u64::from(WHOLE), "seed {seed}, step {step}: {all} of {WHOLE}");
        }
        // Once the faults stop, nearly the whole limit is soon allocated.
        run.agents.iter_mut().for_each(|agent| agent.cut_off = false);
        for _ in 0..600 {
            run.step(true);
        }
        let all = run.total_active_shares();
        assert!(all >= u64::from(WHOLE / 100 * 99), "seed {seed}: only {all} is in use");
    }
}
