//! Connection churn test: memory must stay flat under many requests over short-lived connections.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Outcome;
use super::args::Args;
use super::outage_windows::Windows;
use super::sample::{AGENT, Series};
use super::traffic::{Load, Traffic};
use super::world::{self, World};
use crate::within;

const BACK: &str = "back";

/// The options of a churn run.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long the load runs.
    pub length: Duration,
    /// Requests per second, HTTP and TCP in equal parts.
    pub rate: u32,
    /// The number of requests per connection.
    pub reused: u32,
}

impl Options {
    /// Reads the command-line options.
    ///
    /// # Errors
    /// Fails on an invalid value.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let minutes: u64 = args.number("minutes", 10)?;
        let (rate, reused) = (args.number("rate", 5_000)?, args.number("reused", 20)?);
        if rate == 0 || reused == 0 {
            return Err("--rate and --reused must be at least 1".to_owned());
        }
        Ok(Self { length: Duration::from_secs(minutes * 60), rate, reused })
    }

    /// Returns whether the run is long enough to measure growth.
    fn judges_growth(&self) -> bool {
        self.length >= Duration::from_secs(300)
    }
}

/// Runs the churn test.
///
/// # Panics
/// If the mesh cannot be set up.
pub fn run(options: &Options) -> Outcome {
    let world = World::start(world::net(&[BACK]), &[BACK], None);
    let names = world.agent_names();
    let new = |name: &String| Series::new(name, world.mesh.folder(name).join("data"), AGENT);
    let mut series: Vec<Series> = names.iter().map(new).collect();
    take_samples(&world, &mut series);
    let before = files(&series);
    let load = Load { rate: options.rate, connections: CONNECTIONS, reused: options.reused };
    let traffic = Traffic::start_over(&world.front(), load, world.began());
    for turn in 1_u32.. {
        let began = Instant::now();
        if world.elapsed() >= options.length {
            break;
        }
        take_samples(&world, &mut series);
        if turn % 15 == 0 {
            let (good, failed) = traffic.counts();
            world.say(&format!("{good} requests, {failed} failed"));
        }
        sleep(EVERY.saturating_sub(began.elapsed()));
    }
    let took = world.elapsed();
    let seen = traffic.stop();
    // Evaluate growth before any further samples, because usage drops once the load stops.
    let mut failures: Vec<String> = match options.judges_growth() {
        true => series.iter().flat_map(Series::grown).collect(),
        false => Vec::new(),
    };
    let figures = series.iter().map(|one| (one.name.clone(), one.figures())).collect();
    let back = within(BACK_WITHIN, || {
        take_samples(&world, &mut series);
        let fewer = files(&series).iter().zip(&before).all(|(now, then)| *now <= then + KEPT_FILES);
        (fewer && names.iter().all(|name| open_connections(&world, name) == 0)).then_some(())
    });
    if back.is_none() {
        let counted: Vec<u64> = names.iter().map(|name| open_connections(&world, name)).collect();
        let after = files(&series);
        let reason =
            format!("files: {before:?} before, {after:?} after; {counted:?} open TCP connections");
        failures.push(format!("connections were leaked: {reason}"));
    }
    failures.extend(Windows::default().unexplained(&seen.failed));
    failures.extend(world.wrong_lines().iter().take(20).map(|line| format!("logged: {line}")));
    let rate = seen.took.len() as f64 / took.as_secs_f64();
    if rate < f64::from(options.rate) * 0.9 && options.judges_growth() {
        failures.push(format!("{rate:.0} requests a second, {} wanted", options.rate));
    }
    Outcome {
        parameters: json!({
            "minutes": options.length.as_secs_f64() / 60.0,
            "rate": options.rate,
            "connections": 2 * CONNECTIONS,
            "reused": options.reused,
            "growth_judged": options.judges_growth(),
            "bounds": AGENT,
        }),
        figures: json!({
            "requests": seen.figures(),
            "requests_a_second": rate.round(),
            "connections": seen.took.len() as u64 / u64::from(options.reused),
            "files_before": before,
            "files_after": files(&series),
            "processes": Value::Object(figures),
        }),
        failures,
    }
}

fn take_samples(world: &World, series: &mut [Series]) {
    for series in series {
        if let Some(process) = &world.mesh.agent(&series.name).process {
            series.look(world.elapsed(), process.pid());
        }
    }
}

/// Returns the number of TCP connections that an agent counts as open. Each one keeps its tasks
/// alive.
fn open_connections(world: &World, name: &str) -> u64 {
    let text = world.mesh.agent(name).admin("/metrics");
    let lines = text.lines().filter(|line| line.starts_with("mesh_connections_open{"));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Returns the number of open file descriptors of each process.
fn files(series: &[Series]) -> Vec<f64> {
    series.iter().map(|one| one.last().map_or(0.0, |sample| sample.fds)).collect()
}

const EVERY: Duration = Duration::from_secs(2);
/// The number of concurrent connections per protocol.
const CONNECTIONS: u32 = 16;
/// The allowed number of extra file descriptors, as in the idle test. Pooled connections close
/// within `BACK_WITHIN`.
const KEPT_FILES: f64 = 8.0;
const BACK_WITHIN: Duration = Duration::from_secs(30);
