//! Scale test: real servers against many simulated agents, which run in one process and speak the
//! real protocol with their own certificates.
//!
//! Every agent must receive every change, never go back to an older revision, and reconnect after
//! the servers die. Speed and cost are measured but never fail the test. The agents share the
//! machine with the servers, so latencies include both. The servers' own cost is read from their
//! processes.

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

/// The options of a scale run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of agents, each with at least one instance.
    pub agents: usize,
    /// The number of services, assigned to the agents round robin.
    pub services: usize,
    /// The total number of instances, at least one per agent.
    pub instances: usize,
    /// Control servers: 1 to 5.
    pub servers: usize,
    /// The number of changes of each kind.
    pub rounds: usize,
    /// The duration of the phase with only heartbeats.
    pub idle: Duration,
    /// How long the servers stay down after all were killed.
    pub away: Duration,
    /// The time limit for the whole test.
    pub limit: Duration,
    /// The endpoint change rates to test, in changes per second.
    pub rates: Vec<usize>,
    /// The part of a core that each server has during the overload, or 0 to skip that phase.
    pub server_cores: f64,
    /// The phases to run once all agents have joined.
    pub phases: BTreeSet<Phase>,
}

/// The phases of the test, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Only heartbeats are sent.
    Idle,
    /// Each agent reports the traffic of a busy host.
    Reports,
    /// Policy changes.
    Policy,
    /// One endpoint changes at a time.
    Endpoints,
    /// Endpoints change at each of `Options::rates`.
    Rates,
    /// The health of many instances flaps.
    Flap,
    /// One agent stops reading.
    Slow,
    /// All agents lose their streams. From this phase on, streams are expected to close.
    Streams,
    /// The servers get five times the reports that they can serve with `Options::server_cores`.
    Overload,
    /// The leader is killed.
    Leader,
    /// All servers are killed.
    Servers,
    /// Checks that every agent's state matches the servers'.
    Agree,
}

impl Phase {
    /// All phases.
    pub const ALL: [Self; 12] = [
        Self::Idle,
        Self::Reports,
        Self::Policy,
        Self::Endpoints,
        Self::Rates,
        Self::Flap,
        Self::Slow,
        Self::Streams,
        Self::Overload,
        Self::Leader,
        Self::Servers,
        Self::Agree,
    ];
}

/// The requirements of `run`.
pub const NEEDS: &[Needs] =
    &[Needs::Root, Needs::Program("ip"), Needs::Program("nsenter"), Needs::Program("curl")];

/// The number of upstream services of each agent's instance.
const UPSTREAMS: usize = 3;
const SERVERS: [&str; 5] = ["ctl-1", "ctl-2", "ctl-3", "ctl-4", "ctl-5"];
const FLEET: &str = "fleet";
/// The file descriptors needed in addition to the agents' connections.
const FILES_SPARE: u64 = 500;

impl Options {
    /// Reads the command-line options.
    ///
    /// # Errors
    /// Fails on an invalid or out-of-range value.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let agents = within("agents", args.number("agents", 100)?, 1, 20_000)?;
        let services = within("services", args.number("services", 20)?, 1, 2_000)?;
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
        let server_cores =
            within("server-cpu", args.number("server-cpu", 0)?, 0, 100)? as f64 / 100.0;
        let rates = args.text("rates", "10,50,200");
        let rates = rates.split(',').map(rate).collect::<Result<_, _>>()?;
        let phases = match args.text("phases", "all").as_str() {
            "all" => BTreeSet::from(Phase::ALL),
            names => names.split(',').map(phase).collect::<Result<_, _>>()?,
        };
        Ok(Self {
            agents,
            services,
            instances,
            servers,
            rounds,
            idle,
            away,
            limit,
            rates,
            server_cores,
            phases,
        })
    }
}

fn rate(text: &str) -> Result<usize, String> {
    let found = text.parse::<usize>().map_err(|error| format!("--rates {text:?}: {error}"))?;
    within("rates", found, 1, 10_000)
}

fn phase(name: &str) -> Result<Phase, String> {
    serde_json::from_value(json!(name)).map_err(|error| format!("--phases: {error}"))
}

fn within(name: &str, found: usize, least: usize, most: usize) -> Result<usize, String> {
    let fits = (least..=most).contains(&found);
    fits.then_some(found).ok_or(format!("--{name} is {found}, expected {least} to {most}"))
}

/// Runs the scale test.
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
    if let Err(error) = check_open_file_limit(options.agents) {
        return Outcome { parameters, failures: vec![error], ..Outcome::default() };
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

/// Checks the open file limit. Each agent holds one connection, and briefly a second one while it
/// joins.
fn check_open_file_limit(agents: usize) -> Result<(), String> {
    let (files, needed) = (open_files::raise(), agents as u64 + FILES_SPARE);
    let fits = files >= needed;
    fits.then_some(()).ok_or(format!(
        "{agents} agents take {needed} open files, and this process may have {files}: see `ulimit -Hn`"
    ))
}

/// Returns the servers' build profile, which is the name of their binary's directory.
fn servers_build() -> Option<String> {
    Some(binary("meshd").parent()?.file_name()?.to_string_lossy().into_owned())
}

/// Runs the phases in order on the agents' host. Stops at the first one that does not complete,
/// because later results would be meaningless.
fn measure(mesh: &mut Mesh, options: &Options, end: Instant) -> (Map<String, Value>, Vec<String>) {
    let host = mesh.net.host(FLEET).clone();
    host.run(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        // Threads spawned here inherit the agents' network namespace.
        let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let mut phases = Phases::new(mesh, options, end);
            if let Err(error) = phases.run().await {
                phases.failures.push(error);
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
    fn out_of_range_options_are_rejected() {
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
