//! Many agents against one cluster: real servers, and agents of one process that speak the real
//! protocol with certificates of their own.
//!
//! What is asked of it: that every agent gets every change, that none goes backwards, and that all
//! come back after their servers died. How fast, and at what cost, is measured and never judged.
//! The agents share this machine with the servers, so that the times hold both; the servers' own
//! cost is read from their processes.

mod agent;
mod fleet;
mod phases;
pub(super) mod stats;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mesh_net::open_files;
use phases::Phases;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::Outcome;
use super::args::Args;
use crate::cluster::Mesh;
use crate::net::Net;
use crate::process::binary;
use crate::{Needs, has};

/// How many, and how long.
#[derive(Clone, Debug)]
pub struct Options {
    /// Agents, each with an instance or more.
    pub agents: usize,
    /// Services, which the agents host in turn.
    pub services: usize,
    /// Instances of all services together; at least as many as agents.
    pub instances: usize,
    /// Control servers: 1 to 5.
    pub servers: usize,
    /// Changes of each kind.
    pub rounds: usize,
    /// How long nothing but heartbeats is measured.
    pub idle: Duration,
    /// How long all servers stay away after they were killed together.
    pub away: Duration,
    /// Longest time for all of it.
    pub limit: Duration,
    /// Changes of endpoints per second, one rate after another.
    pub rates: Vec<usize>,
    /// What is done once all have joined.
    pub phases: BTreeSet<Phase>,
}

/// What can be done with agents that have joined, in the order in which it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nothing but heartbeats.
    Idle,
    /// Policy changes.
    Policy,
    /// One endpoint changes at a time.
    Endpoints,
    /// Endpoints change at [`Options::rates`].
    Rates,
    /// The health of many instances flaps.
    Flap,
    /// An agent reads nothing.
    Slow,
    /// All lose their streams. From here on, streams have reasons to end.
    Streams,
    /// The leader is killed.
    Leader,
    /// All servers are killed.
    Servers,
    /// All hold what the servers do.
    Agree,
}

impl Phase {
    /// Every one.
    pub const ALL: [Self; 10] = [
        Self::Idle,
        Self::Policy,
        Self::Endpoints,
        Self::Rates,
        Self::Flap,
        Self::Slow,
        Self::Streams,
        Self::Leader,
        Self::Servers,
        Self::Agree,
    ];
}

/// What [`run`] needs.
pub const NEEDS: &[Needs] =
    &[Needs::Root, Needs::Program("ip"), Needs::Program("nsenter"), Needs::Program("curl")];

/// Services that each agent's instance calls.
const UPSTREAMS: usize = 3;
const SERVERS: [&str; 5] = ["ctl-1", "ctl-2", "ctl-3", "ctl-4", "ctl-5"];
const FLEET: &str = "fleet";
/// Open files for all but the agents' connections.
const FILES_SPARE: u64 = 500;

impl Options {
    /// From the command's options.
    ///
    /// # Errors
    /// A value that cannot be read, or is out of its bounds.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let agents = within("agents", args.number("agents", 100)?, 1, 10_000)?;
        let services = within("services", args.number("services", 20)?, 1, 1_000)?;
        let services = services.min(agents);
        // By default each agent has one instance.
        let least = agents.div_ceil(services);
        let each = args.number("instances-per-service", least)?;
        let each = within("instances-per-service", each, least, agents)?;
        let instances = if each == least { agents } else { each * services };
        let servers = within("servers", args.number("servers", 3)?, 1, SERVERS.len())?;
        let rounds = within("rounds", args.number("rounds", 20)?, 1, 1_000)?;
        let minutes = within("minutes", args.number("minutes", 10)?, 1, 600)?;
        let limit = Duration::from_secs(60) * u32::try_from(minutes).unwrap_or(u32::MAX);
        let idle = within("idle", args.number("idle", (minutes * 3).min(30))?, 1, 3_600)?;
        let idle = Duration::from_secs(idle as u64);
        let away = Duration::from_secs(args.number("away", 0)?);
        let rates = args.text("rates", "10,50,200");
        let rates = rates.split(',').map(rate).collect::<Result<_, _>>()?;
        let phases = match args.text("phases", "all").as_str() {
            "all" => BTreeSet::from(Phase::ALL),
            names => names.split(',').map(phase).collect::<Result<_, _>>()?,
        };
        Ok(Self { agents, services, instances, servers, rounds, idle, away, limit, rates, phases })
    }
}

fn rate(text: &str) -> Result<usize, String> {
    let found = text.parse::<usize>().map_err(|why| format!("--rates {text:?}: {why}"))?;
    within("rates", found, 1, 10_000)
}

fn phase(name: &str) -> Result<Phase, String> {
    serde_json::from_value(json!(name)).map_err(|why| format!("--phases: {why}"))
}

fn within(name: &str, found: usize, least: usize, most: usize) -> Result<usize, String> {
    let fits = (least..=most).contains(&found);
    fits.then_some(found).ok_or(format!("--{name} is {found}, expected {least} to {most}"))
}

/// Runs it.
///
/// # Panics
/// If the mesh cannot be set up.
pub fn run(options: &Options) -> Outcome {
    let parameters = json!({
        "agents": options.agents, "services": options.services,
        "instances": options.instances, "servers": options.servers,
        "upstreams": UPSTREAMS.min(options.services - 1), "rounds": options.rounds,
        "minutes": options.limit.as_secs_f64() / 60.0, "servers_build": servers_build(),
        "away_s": options.away.as_secs(), "rates": options.rates, "phases": options.phases,
    });
    if !has(NEEDS) {
        let failures = vec!["not measured: it needs root, ip, nsenter and curl".to_owned()];
        return Outcome { parameters, failures, ..Outcome::default() };
    }
    if let Err(why) = room(options.agents) {
        return Outcome { parameters, failures: vec![why], ..Outcome::default() };
    }
    let began = Instant::now();
    let servers = &SERVERS[..options.servers];
    let net = Net::new(&[servers, &[FLEET]].concat());
    let mut mesh = Mesh::start(net, servers);
    let (figures, mut failures) = measure(&mut mesh, options, began + options.limit);
    let took = began.elapsed();
    if took > options.limit {
        failures.push(format!("took {took:.0?}, expected {:.0?} at most", options.limit));
    }
    Outcome { parameters, figures: Value::Object(figures), failures }
}

/// Every agent holds a connection here, and one more for a moment as it joins.
fn room(agents: usize) -> Result<(), String> {
    let (files, needed) = (open_files::raise(), agents as u64 + FILES_SPARE);
    let fits = files >= needed;
    fits.then_some(()).ok_or(format!(
        "{agents} agents take {needed} open files, and this process may have {files}: see `ulimit -Hn`"
    ))
}

/// Which build the servers are of: the folder that their binary lies in.
fn servers_build() -> Option<String> {
    Some(binary("meshd").parent()?.file_name()?.to_string_lossy().into_owned())
}

/// Runs the phases on the agents' host, one after another; stops at the first whose end is not
/// reached, for nothing holds after it.
fn measure(mesh: &mut Mesh, options: &Options, end: Instant) -> (Map<String, Value>, Vec<String>) {
    let host = mesh.net.host(FLEET).clone();
    host.run(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        // Threads made here are on the agents' host, as this one is.
        let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let mut phases = Phases::new(mesh, options, end);
            if let Err(why) = phases.run().await {
                phases.failures.push(why);
            }
            phases.verdict();
            (std::mem::take(&mut phases.figures), std::mem::take(&mut phases.failures))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_keep_their_bounds() {
        let parse = |words: &[&str]| {
            let words = words.iter().map(|word| (*word).to_owned());
            Options::from_args(&mut Args::parse(words).unwrap())
        };
        let few = parse(&["--agents", "7", "--services", "50"]).unwrap();
        assert_eq!((few.agents, few.services), (7, 7), "no service without a host");
        assert_eq!(few.instances, 7, "one each");
        let more = ["--agents", "20", "--services", "5", "--instances-per-service", "10"];
        assert_eq!(parse(&more).unwrap().instances, 50);
        assert!(
            parse(&["--agents", "20", "--services", "5", "--instances-per-service", "3"]).is_err()
        );
        let some = parse(&["--phases", "rates,idle", "--rates", "5,7"]).unwrap();
        assert_eq!(some.phases, BTreeSet::from([Phase::Idle, Phase::Rates]));
        assert_eq!(some.rates, [5, 7]);
        assert!(parse(&["--phases", "rest"]).is_err() && parse(&["--rates", "5,0"]).is_err());
        for bad in [["--agents", "0"], ["--servers", "6"], ["--minutes", "0"], ["--rounds", "x"]] {
            assert!(parse(&bad).is_err(), "{bad:?}");
        }
    }
}
