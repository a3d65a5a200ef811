//! Injects faults and repairs them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::plan::{Fault, SMALL_DISK, Server, WIPED};
use crate::cluster::path;
use crate::long::outage_windows::Windows;
use crate::long::world::{FRONT, SERVERS, World};
use crate::process::{Process, output};
use crate::tmpfs::Tmpfs;
use crate::within;

/// `EX_IOERR` from sysexits(3), the exit code of a server whose disk is full.
const EXIT_DISK: i32 = 74;
/// The message that the server logs before it exits.
const FULL: &str = "No space left";

/// A fault in progress.
#[derive(Debug)]
pub(super) struct ActiveFault {
    fault: Fault,
    servers: BTreeSet<String>,
    from: Duration,
    /// How many "disk full" messages the server with the small disk had logged before the fault.
    said_full: usize,
}

/// Injects `fault`.
pub(super) fn begin(world: &mut World, fault: Fault) -> ActiveFault {
    let (from, said_full) = (world.elapsed(), world.logged(SMALL_DISK, FULL));
    let wanted = fault.servers().iter();
    let mut servers: BTreeSet<String> = wanted.map(|one| name_of(world, *one)).collect();
    match &fault {
        Fault::KillServers(_) => {
            servers.iter().for_each(|name| world.mesh.server_mut(name).kill());
        }
        Fault::PauseServer(_) => {
            servers.iter().for_each(|name| signal(&world.mesh.server(name).process, Signal::STOP));
        }
        Fault::CutServer(_) => servers.iter().for_each(|name| world.mesh.net.link(name, false)),
        Fault::PartServer { from, to, one_way } => {
            let (from, to) = (name_of(world, *from), name_of(world, *to));
            match one_way {
                // A server cannot be partitioned from itself, so isolate it completely.
                _ if from == to => world.mesh.net.link(&from, false),
                true => world.mesh.net.block(&from, &to),
                false => world.mesh.net.part(&[&from], &[&to]),
            }
            servers.extend([from, to]);
        }
        Fault::WipeServer => {
            world.mesh.server_mut(WIPED).kill();
            let data = world.mesh.server(WIPED).dir.join("data");
            std::fs::remove_dir_all(data).expect("the disk of a server that is dead");
        }
        Fault::RevertServer => {
            // The leader may hold the only other copy of an entry that a majority has accepted.
            let leader = world.leader();
            let name = SERVERS.into_iter().find(|name| leader.as_deref() != Some(name));
            let server = world.mesh.server(name.expect("a follower"));
            signal(&server.process, Signal::STOP);
            copy_folder(&server.dir.join("data"), &server.dir.join("snapshot"));
            signal(&server.process, Signal::CONT);
            servers.extend(name.map(str::to_owned));
        }
        Fault::JumpClock { host, seconds } => set_clocks(world, *host, *seconds),
        Fault::FillDisk => world.disk.iter().for_each(Tmpfs::fill),
        Fault::BadLink { host, delay_ms, loss_permille } => {
            if !world.mesh.net.worsen(host, *delay_ms, *loss_permille) {
                world.say("this kernel has no netem: the link drops packets but adds no delay");
            }
        }
        Fault::KillAgent(host) => world.mesh.agent_mut(host).kill(),
        Fault::PauseAgent(host) => signal(&world.mesh.agent(host).process, Signal::STOP),
        Fault::CutAgent(host) => world.mesh.net.link(host, false),
        Fault::KillBackend { host, instance } => {
            let at = world.backend(host, instance);
            world.backends[at].process = None;
        }
    }
    ActiveFault { fault, servers, from, said_full }
}

impl ActiveFault {
    /// Repairs the fault and returns any failures observed.
    pub(super) fn repair(&self, world: &mut World) -> Vec<String> {
        let servers = self.servers.iter();
        match &self.fault {
            Fault::KillServers(_) => servers.for_each(|name| world.mesh.server_mut(name).start()),
            Fault::PauseServer(_) => {
                servers.for_each(|name| signal(&world.mesh.server(name).process, Signal::CONT));
            }
            Fault::CutServer(_) => servers.for_each(|name| world.mesh.net.link(name, true)),
            Fault::PartServer { .. } => {
                world.mesh.net.heal();
                self.servers.iter().for_each(|name| world.mesh.net.link(name, true));
            }
            Fault::WipeServer => return rejoin_wiped_server(world),
            Fault::RevertServer => servers.for_each(|name| {
                let server = world.mesh.server_mut(name);
                server.kill();
                copy_folder(&server.dir.join("snapshot"), &server.dir.join("data"));
                server.start();
            }),
            Fault::JumpClock { host, .. } => set_clocks(world, *host, 0),
            Fault::FillDisk => return self.free_disk(world),
            Fault::BadLink { host, .. } => world.mesh.net.repair(host),
            Fault::KillAgent(host) => {
                world.mesh.agent_mut(host).start();
                if !world.agent_is_ready(host, READY) {
                    return vec![format!("the agent on {host} is not ready after {READY:?}")];
                }
            }
            Fault::PauseAgent(host) => signal(&world.mesh.agent(host).process, Signal::CONT),
            Fault::CutAgent(host) => world.mesh.net.link(host, true),
            Fault::KillBackend { host, instance } => {
                world.start_backend(world.backend(host, instance))
            }
        }
        Vec::new()
    }

    /// Frees the disk space. A server that hit the full disk must exit, and is restarted. One that
    /// had nothing to write keeps running.
    fn free_disk(&self, world: &mut World) -> Vec<String> {
        if let Some(disk) = &world.disk {
            disk.empty();
        }
        let met_it = world.logged(SMALL_DISK, FULL) > self.said_full;
        let server = world.mesh.server_mut(SMALL_DISK);
        let Some(process) = &mut server.process else { return Vec::new() };
        if !met_it && process.is_alive() {
            return Vec::new();
        }
        if within(ENDS_WITHIN, || (!process.is_alive()).then_some(())).is_none() {
            return vec![format!(
                "{SMALL_DISK} hit a full disk but is still running after {ENDS_WITHIN:?}"
            )];
        }
        let code = process.wait(Duration::ZERO);
        server.start();
        match code {
            Some(EXIT_DISK) => Vec::new(),
            code => vec![format!("{SMALL_DISK} exited with {code:?} on a full disk")],
        }
    }

    /// Adds the windows in which this fault may cause failed requests. The repair lasted from
    /// `repair_start` to `now`. If the fault is the only one (`alone`), it must be detected within a
    /// grace period, after which traffic goes elsewhere.
    pub(super) fn add_failure_windows(
        &self, windows: &mut Windows, repair_start: Duration, now: Duration, alone: bool,
    ) {
        let grace = match &self.fault {
            Fault::KillServers(_)
            | Fault::PauseServer(_)
            | Fault::CutServer(_)
            | Fault::PartServer { .. }
            | Fault::WipeServer
            | Fault::RevertServer
            | Fault::FillDisk
            | Fault::BadLink { .. } => return,
            // The other servers outvote one that has a wrong clock.
            Fault::JumpClock { host: Some(host), .. } if SERVERS.contains(host) => return,
            Fault::JumpClock { .. } => {
                return windows.add(self.from, now + CLOCK_GRACE, self.fault.to_string());
            }
            // All client traffic goes through this agent.
            Fault::KillAgent(FRONT) => repair_start,
            Fault::KillAgent(_) | Fault::PauseAgent(_) | Fault::CutAgent(_) if alone => LEASE_GRACE,
            Fault::KillBackend { .. } if alone => CHECK_GRACE,
            Fault::KillAgent(_)
            | Fault::PauseAgent(_)
            | Fault::CutAgent(_)
            | Fault::KillBackend { .. } => repair_start,
        };
        let noticed = (self.from + grace).min(repair_start);
        windows.add(self.from, noticed, self.fault.to_string());
        windows.add(repair_start, now + REPAIR_GRACE, format!("{}, repaired", self.fault));
    }
}

/// Rejoins the wiped server with a new token, and returns any failures.
fn rejoin_wiped_server(world: &mut World) -> Vec<String> {
    let token = world.mesh.server(WIPED).dir.join("again.token");
    let (operator, file) = (world.mesh.operator(), path(&token));
    let mut last = None;
    // This is rejected until the leader notices that the server is unreachable.
    let made = within(READY, || {
        let ran = operator.cli(&["server", "add", WIPED, "--out", file, "--timeout", "5s"]);
        let good = ran.code == Some(0);
        last = Some(ran);
        good.then_some(())
    });
    if made.is_none() {
        return vec![format!("no token for {WIPED} after {READY:?}: {last:?}")];
    }
    let server = world.mesh.server(WIPED);
    let mut join = server.host.mesh("mesh");
    join.args(["server", "join", &operator.servers[0], "--token-file", file]);
    join.arg("--config").arg(server.config());
    let ran = output(join, READY);
    world.mesh.server_mut(WIPED).start();
    if ran.code == Some(0) { Vec::new() } else { vec![format!("{WIPED} does not join: {ran:?}")] }
}

/// Replaces the folder `to` with a copy of `from`.
fn copy_folder(from: &Path, to: &Path) {
    let _absent = std::fs::remove_dir_all(to);
    let mut copy = Command::new("cp");
    copy.arg("-aT").args([from, to]);
    output(copy, READY).good();
}

fn set_clocks(world: &World, host: Option<&str>, seconds: i64) {
    let wanted = world.clocks.iter().filter(|(name, _)| host.is_none_or(|host| host == *name));
    wanted.for_each(|(_, clock)| clock.jump(seconds));
}

fn name_of(world: &World, server: Server) -> String {
    let leader = match server {
        Server::Leader => world.leader(),
        Server::Named(name) => Some(name.to_owned()),
    };
    leader.unwrap_or_else(|| SMALL_DISK.to_owned())
}

fn signal(process: &Option<Process>, signal: Signal) {
    if let Some(process) = process {
        process.signal(signal);
    }
}

/// Restarts the processes that exited unexpectedly, and returns their names.
pub(super) fn restart_exited(world: &mut World) -> Vec<String> {
    let mut dead = Vec::new();
    let deadline = Instant::now() + READY;
    for name in world.mesh.server_names() {
        let server = world.mesh.server_mut(&name);
        if !server.process.as_mut().is_some_and(Process::is_alive) {
            server.start();
            dead.push(name);
        }
    }
    for name in world.agent_names() {
        let agent = world.mesh.agent_mut(&name);
        if !agent.process.as_mut().is_some_and(Process::is_alive) {
            agent.start();
            let left = deadline.saturating_duration_since(Instant::now());
            world.agent_is_ready(&name, left);
            dead.push(name);
        }
    }
    dead
}

/// How long a server with a full disk may take to exit.
const ENDS_WITHIN: Duration = Duration::from_secs(20);
/// How long an agent may take to become ready.
const READY: Duration = Duration::from_secs(20);
/// The grace period for a dead application, which its health check detects after three intervals of
/// 500 ms, plus propagation.
pub(super) const CHECK_GRACE: Duration = Duration::from_secs(8);
/// The grace period for a dead host, which is detected when its 10 s lease expires. Its last
/// heartbeat may be 3 s old.
pub(super) const LEASE_GRACE: Duration = Duration::from_secs(20);
/// The grace period after a clock is corrected, in which certificates are replaced.
const CLOCK_GRACE: Duration = Duration::from_secs(30);
/// The grace period after a repair.
pub(super) const REPAIR_GRACE: Duration = Duration::from_secs(5);
