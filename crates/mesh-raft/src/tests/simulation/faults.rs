//! The faults of simulated servers, chosen by seed. One or two are active at a time, and each is
//! repaired after a while.

use tokio::time::{sleep, timeout};

use super::net::LinkQuality;
use super::*;
use crate::wal::sim::{FaultTarget, Rng};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// An active fault.
enum Fault {
    /// These servers are down.
    Down(Vec<u64>),
    /// This process is paused.
    Paused(Host),
    /// These directed links drop all messages.
    Cut(Vec<(u64, u64)>),
    /// Messages are delayed and lost.
    Weather,
    /// This server's disk is slow.
    Slow(u64),
    /// This server's disk fails, which makes it exit.
    Failing(u64),
}

/// Injects and repairs faults for `time`. All are repaired at the end.
pub(super) async fn inject_faults(world: &mut TestCluster, rng: &mut Rng, time: Duration) {
    let end = Instant::now() + time;
    let mut open = Vec::new();
    while Instant::now() < end {
        open.extend(start_fault(world, rng).await);
        let lasts = [30, 200, 700, 1_500, 4_000][rng.draw(5) as usize];
        sleep(Duration::from_millis(1 + rng.draw(lasts))).await;
        let kept = rng.draw(2) as usize;
        while open.len() > kept {
            repair(world, open.remove(0)).await;
        }
        sleep(Duration::from_millis(rng.draw(1_500))).await;
    }
    for fault in open {
        repair(world, fault).await;
    }
}

/// Picks a running server, preferring the leader half of the time.
fn victim(world: &TestCluster, rng: &mut Rng) -> Option<u64> {
    let leading = world.nodes.values().find(|node| node.is_leader()).map(Node::id);
    let at = rng.draw(world.nodes.len().max(1) as u64);
    let any = world.nodes.keys().nth(at as usize).copied();
    if rng.draw(2) == 0 { leading.or(any) } else { any }
}

async fn start_fault(world: &mut TestCluster, rng: &mut Rng) -> Option<Fault> {
    let one = victim(world, rng)?;
    let lab = world.lab.clone()?;
    let kind = rng.draw(13);
    lab.note(format!("{} (s{one})", FAULT_NAMES[kind as usize]));
    Some(match kind {
        0 | 1 => {
            lab.kill(world, one, (kind == 1).then_some(&mut *rng));
            Fault::Down(vec![one])
        }
        2 => {
            let running: Vec<u64> = world.nodes.keys().copied().collect();
            for id in &running {
                let power = rng.draw(2) == 0;
                lab.kill(world, *id, power.then_some(&mut *rng));
            }
            Fault::Down(running)
        }
        3 => {
            let host = lab.server(one)?.1;
            host.pause();
            Fault::Paused(host)
        }
        4..=8 => {
            let others: Vec<u64> = world.machines.keys().copied().filter(|id| *id != one).collect();
            let ways = links_to_cut(kind, one, &others);
            lab.net.cut(&ways, true);
            Fault::Cut(ways)
        }
        9 => {
            let weather = LinkQuality { loss: rng.draw(30), delay: 1 + rng.draw(400) };
            lab.net.set_link_quality(weather);
            Fault::Weather
        }
        10 => {
            lab.slow(one, 50 + rng.draw(1_000));
            Fault::Slow(one)
        }
        11 => {
            let fault =
                [(FaultTarget::Sync, EIO), (FaultTarget::Write, ENOSPC)][rng.draw(2) as usize];
            lab.fail(one, fault);
            Fault::Failing(one)
        }
        _ => {
            // The target may have fallen behind or be partitioned.
            let node = lab.server(one)?.0;
            let _moved = timeout(Duration::from_secs(2), node.transfer(Some(name(one)))).await;
            return None;
        }
    })
}

/// Returns the links to cut around `one` for the given kind of fault.
fn links_to_cut(kind: u64, one: u64, others: &[u64]) -> Vec<(u64, u64)> {
    let from = others.iter().map(|id| (one, *id));
    let to = others.iter().map(|id| (*id, one));
    match kind {
        4 => from.chain(to).collect(),
        5 => from.collect(),
        6 => to.collect(),
        7 => from.take(1).collect(),
        // Only `one` can reach both sides.
        _ => {
            let (left, right): (Vec<u64>, Vec<u64>) = others.iter().partition(|id| **id % 2 == 0);
            let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
            pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
        }
    }
}

/// The names of the faults, by kind.
const FAULT_NAMES: [&str; 13] = [
    "crash",
    "power cut",
    "crash of all servers",
    "pause",
    "isolation",
    "outbound partition",
    "inbound partition",
    "one link cut",
    "bridged partition",
    "loss and delay on all links",
    "slow disk",
    "failing disk",
    "leadership transfer",
];

async fn repair(world: &mut TestCluster, fault: Fault) {
    let Some(lab) = world.lab.clone() else { return };
    match fault {
        Fault::Down(ids) => {
            for id in ids {
                // It may already have been restarted to repair another fault.
                if !world.nodes.contains_key(&id) {
                    lab.note(format!("s{id} starts"));
                    world.boot(id, Start::Resume).await.unwrap();
                }
            }
        }
        Fault::Paused(host) => host.resume(),
        Fault::Cut(ways) => lab.net.cut(&ways, false),
        Fault::Weather => lab.net.set_link_quality(LinkQuality::FAIR),
        Fault::Slow(id) => lab.slow(id, 0),
        Fault::Failing(id) => {
            if world.nodes.contains_key(&id) {
                lab.kill(world, id, None);
                sleep(Duration::from_millis(50)).await;
                lab.note(format!("s{id} starts"));
                world.boot(id, Start::Resume).await.unwrap();
            }
        }
    }
}
