//! The fault plan: which faults occur, in which order and for how long. It depends only on the
//! seed.

use std::fmt;
use std::time::Duration;

use super::Faults;
use crate::long::world::{FRONT, SERVERS};

/// The hosts of the applications.
pub(super) const BACKS: [&str; 2] = ["back-1", "back-2"];
pub(super) const HOSTS: [&str; 6] = [SERVERS[0], SERVERS[1], SERVERS[2], FRONT, BACKS[0], BACKS[1]];
/// Ten minutes, 13 hours, a week, seven months and a year.
const JUMPS: [i64; 5] = [600, 46_800, 604_800, 18_400_000, 31_536_000];

/// A fault to inject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Servers are killed.
    KillServers(Vec<Server>),
    /// A server is paused with SIGSTOP and resumed later.
    PauseServer(Server),
    /// A server is isolated from all other hosts.
    CutServer(Server),
    /// Packets from one server to another are silently dropped, in both directions unless
    /// `one_way`.
    PartServer { from: Server, to: Server, one_way: bool },
    /// The disk of `WIPED` is lost. The server rejoins with a token under a new id.
    WipeServer,
    /// A follower is put back to a snapshot of its disk from the start of the fault.
    RevertServer,
    /// The clock of one host, or of all, is wrong by this many seconds.
    JumpClock { host: Option<&'static str>, seconds: i64 },
    /// The disk of `SMALL_DISK` is full.
    FillDisk,
    /// A host's link has delay and packet loss.
    BadLink { host: &'static str, delay_ms: u64, loss_permille: u64 },
    /// An agent is killed.
    KillAgent(&'static str),
    /// An agent is paused with SIGSTOP and resumed later.
    PauseAgent(&'static str),
    /// An application host is isolated from all other hosts.
    CutAgent(&'static str),
    /// An application is killed.
    KillBackend { host: &'static str, instance: &'static str },
}

/// Selects a server when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// The current leader.
    Leader,
    /// The server with this name.
    Named(&'static str),
}

/// The server whose disk is small.
pub(super) const SMALL_DISK: &str = SERVERS[2];
/// The server that loses its disk. It is neither the first, through which the others join, nor the
/// one whose disk is a mount.
pub(super) const WIPED: &str = SERVERS[1];

/// Faults that are injected and repaired together, and the pause after them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) faults: Vec<Fault>,
    pub(super) lasts: Duration,
    pub(super) rest: Duration,
}

/// An endless sequence of steps.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    rng: u64,
    longest: Duration,
    faults: Faults,
}

impl Plan {
    /// Creates the plan for `seed`, with no fault longer than `longest`.
    pub(super) fn new(seed: u64, longest: Duration, faults: Faults) -> Self {
        Self { rng: seed, longest, faults }
    }

    /// Returns the time between two kills in the leader-only test.
    pub(super) fn leader_kill_interval(&mut self) -> Duration {
        self.between(5_000, 15_000)
    }

    /// Returns a number in `0..end`, using SplitMix64.
    fn draw(&mut self, end: u64) -> u64 {
        self.rng = self.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.draw(all.len() as u64)).unwrap_or_default()]
    }

    fn server(&mut self) -> Server {
        match self.draw(2) {
            0 => Server::Leader,
            _ => Server::Named(self.one_of(&SERVERS)),
        }
    }

    /// Picks a control plane fault, which must not affect traffic.
    fn control_plane_fault(&mut self) -> Fault {
        if self.faults == Faults::All && self.draw(2) == 0 {
            return match self.draw(5) {
                0 => Fault::WipeServer,
                way => {
                    let (from, to) = (self.server(), Server::Named(self.one_of(&SERVERS)));
                    Fault::PartServer { from, to, one_way: way < 3 }
                }
            };
        }
        match self.draw(9) {
            0..=2 => Fault::KillServers(vec![self.server()]),
            3 => Fault::KillServers(vec![Server::Leader, Server::Named(self.one_of(&SERVERS))]),
            4 => Fault::KillServers(SERVERS.map(Server::Named).to_vec()),
            5 => Fault::PauseServer(self.server()),
            6 => Fault::CutServer(self.server()),
            7 => Fault::FillDisk,
            _ => self.bad_link(&SERVERS, 150, 50),
        }
    }

    fn accident(&mut self) -> Step {
        let (fault, lasts) = match self.draw(8) {
            0 | 1 => (Fault::RevertServer, self.between(3_000, 10_000)),
            2 => (Fault::PauseServer(self.server()), self.between(1_000, 15_000)),
            3 => (Fault::PauseAgent(self.one_of(&BACKS)), self.between(1_000, 15_000)),
            way => {
                let seconds = self.one_of(&JUMPS) * self.one_of(&[1, -1]);
                let host = (way < 6).then(|| self.one_of(&HOSTS));
                (Fault::JumpClock { host, seconds }, self.between(15_000, 25_000))
            }
        };
        Step { faults: vec![fault], lasts, rest: self.between(2_000, 5_000) }
    }

    /// Picks a data plane fault.
    fn data_plane_fault(&mut self) -> Fault {
        match self.draw(7) {
            0 => Fault::KillAgent(FRONT),
            1 => Fault::KillAgent(self.one_of(&BACKS)),
            2 => Fault::PauseAgent(self.one_of(&BACKS)),
            3 => Fault::CutAgent(self.one_of(&BACKS)),
            4 | 5 => Fault::KillBackend {
                host: self.one_of(&BACKS),
                instance: self.one_of(&["orders-1", "orders-2", "cache-1"]),
            },
            _ => self.bad_link(&[FRONT, BACKS[0], BACKS[1]], 80, 15),
        }
    }

    fn bad_link(&mut self, hosts: &[&'static str], delay: u64, loss: u64) -> Fault {
        let host = self.one_of(hosts);
        Fault::BadLink { host, delay_ms: 10 + self.draw(delay), loss_permille: 5 + self.draw(loss) }
    }

    fn between(&mut self, from_ms: u64, to_ms: u64) -> Duration {
        Duration::from_millis(from_ms + self.draw(to_ms - from_ms))
    }
}

impl Iterator for Plan {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.faults == Faults::Machines {
            return Some(self.accident());
        }
        let (faults, lasts) = match self.draw(20) {
            0..10 => (vec![self.control_plane_fault()], self.between(3_000, 15_000)),
            10..17 => (vec![self.data_plane_fault()], self.between(5_000, 35_000)),
            _ => (
                vec![self.control_plane_fault(), self.data_plane_fault()],
                self.between(5_000, 20_000),
            ),
        };
        let rest = self.between(2_000, 5_000);
        Some(Step { faults, lasts: lasts.min(self.longest), rest: rest.min(self.longest) })
    }
}

impl Fault {
    /// Returns the servers that this fault kills, pauses or isolates.
    pub(super) fn servers(&self) -> &[Server] {
        match self {
            Self::KillServers(servers) => servers,
            Self::PauseServer(server) | Self::CutServer(server) => std::slice::from_ref(server),
            Self::PartServer { .. }
            | Self::WipeServer
            | Self::RevertServer
            | Self::JumpClock { .. }
            | Self::FillDisk
            | Self::BadLink { .. }
            | Self::KillAgent(_)
            | Self::PauseAgent(_)
            | Self::CutAgent(_)
            | Self::KillBackend { .. } => &[],
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KillServers(servers) => {
                let names: Vec<String> = servers.iter().map(ToString::to_string).collect();
                write!(f, "kill {}", names.join(", "))
            }
            Self::PauseServer(server) => write!(f, "pause {server}"),
            Self::CutServer(server) => write!(f, "cut {server} off"),
            Self::PartServer { from, to, one_way: true } => {
                write!(f, "partition {to} from packets sent by {from}")
            }
            Self::PartServer { from, to, one_way: false } => write!(f, "partition {from} and {to}"),
            Self::WipeServer => write!(f, "wipe the disk of {WIPED}"),
            Self::RevertServer => f.write_str("revert a follower"),
            Self::JumpClock { host, seconds } => {
                write!(f, "set the clock of {} off by {seconds:+} s", host.unwrap_or("every host"))
            }
            Self::FillDisk => write!(f, "fill the disk of {SMALL_DISK}"),
            Self::BadLink { host, delay_ms, loss_permille } => {
                write!(f, "bad link on {host}: {delay_ms} ms, {loss_permille} of 1000 lost")
            }
            Self::KillAgent(host) => write!(f, "kill the agent on {host}"),
            Self::PauseAgent(host) => write!(f, "pause the agent on {host}"),
            Self::CutAgent(host) => write!(f, "cut {host} off"),
            Self::KillBackend { host, instance } => write!(f, "kill {instance} on {host}"),
        }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Named(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const LONGEST: Duration = Duration::from_secs(60);

    #[test]
    fn seed_determines_plan() {
        let steps = |seed| Plan::new(seed, LONGEST, Faults::Plain).take(50).collect::<Vec<_>>();
        assert_eq!(steps(7), steps(7));
        assert_ne!(steps(7), steps(8));
    }

    #[test]
    fn plan_covers_every_fault_within_duration_limit() {
        let longest = Duration::from_secs(6);
        let steps: Vec<Step> = Plan::new(1, longest, Faults::Plain).take(400).collect();
        assert!(steps.iter().all(|step| step.lasts <= longest && step.rest <= longest));
        let faults = steps.iter().flat_map(|step| &step.faults);
        let kinds: BTreeSet<String> = faults
            .map(|fault| fault.to_string().split(' ').take(2).collect::<Vec<_>>().join(" "))
            .collect();
        for kind in ["kill the", "kill ctl-1,", "pause the", "cut the", "fill the", "bad link"] {
            assert!(kinds.contains(kind), "{kind} is not in {kinds:?}");
        }
        assert!(!kinds.iter().any(|kind| kind.starts_with("part") || kind.starts_with("wipe")));
        let shapes = Plan::new(1, longest, Faults::All).take(400).flat_map(|step| step.faults);
        let shapes: BTreeSet<_> = shapes.map(|fault| fault.to_string()).collect();
        for kind in [
            "partition the leader and ctl-2",
            "partition ctl-1 from packets sent by the leader",
            "wipe the disk",
        ] {
            assert!(shapes.iter().any(|shape| shape.starts_with(kind)), "{kind}: {shapes:?}");
        }
        assert!(kinds.contains("cut back-1") && kinds.contains("kill cache-1"), "{kinds:?}");
    }
}
