//! Compares durable writes with etcd, interleaved on the same hosts and disk and with the same
//! value size.
//!
//! A mesh write is an agent's registration through the API, including TLS, authorization, an audit
//! log entry, validation and a global revision. An etcd write is a put over its gRPC API without
//! TLS. Each round measures etcd twice, to show the noise between two runs of the same system. The
//! timings never fail the test.

mod connections;
mod etcd;
mod load;
mod registration;

use std::time::Duration;

use etcd::Etcd;
use load::{Figures, Measurement};
use registration::MeshWriter;
use serde_json::{Value, json};

use super::Outcome;
use super::args::Args;
use crate::Needs;
use crate::cluster::Mesh;
use crate::net::{Host, Net};

/// The requirements of `run`.
pub const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("curl"),
    Needs::Program("etcd"),
    Needs::Program("etcdctl"),
];

const SERVERS: [&str; 3] = ["ctl-1", "ctl-2", "ctl-3"];
const WRITERS: &str = "writers";
/// The number of connections that the clients share.
const CONNECTIONS: usize = 16;
/// The size of a value.
const VALUE_BYTES: usize = 256;

/// The maximum duration of one measurement.
const TIME_MAX: Duration = Duration::from_secs(600);

/// The options of the write benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of rounds. Each measures both systems at every concurrency level.
    pub rounds: usize,
    /// How long each measurement takes.
    pub time: Duration,
    /// A measurement continues until the mesh has made this many writes, because the p99 of few
    /// samples is mostly noise.
    pub writes: usize,
    /// How long one system writes before the next takes over. A machine's speed can drift by a
    /// fifth within seconds.
    pub turn: Duration,
    /// The concurrency levels, as numbers of clients.
    pub clients: Vec<usize>,
}

impl Options {
    /// Reads the command-line options.
    ///
    /// # Errors
    /// Fails on an invalid or out-of-range value.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let rounds = args.number("rounds", 5)?;
        let seconds = args.number("seconds", 4)?;
        let writes = args.number("writes", 0)?;
        let turn_ms = args.number("turn-ms", 500)?;
        let clients = args.text("clients", "1,16,64,256");
        let number = |text: &str| text.parse().ok().filter(|found| (1..=1_000).contains(found));
        let clients: Option<Vec<usize>> = clients.split(',').map(number).collect();
        let clients = clients.ok_or("--clients must be numbers from 1 to 1000, such as 1,16,64")?;
        if !(1..=100).contains(&rounds) || !(1..=TIME_MAX.as_secs()).contains(&seconds) {
            return Err("--rounds must be 1 to 100, and --seconds 1 to 600".to_owned());
        }
        if !(100..=seconds * 1000).contains(&turn_ms) {
            return Err("--turn-ms must be at least 100 and no longer than --seconds".to_owned());
        }
        let (time, turn) = (Duration::from_secs(seconds), Duration::from_millis(turn_ms));
        Ok(Self { rounds, time, writes, turn, clients })
    }
}

/// Runs the benchmark.
///
/// # Panics
/// If a cluster cannot be set up.
pub fn run(options: &Options) -> Outcome {
    let mesh = Mesh::start(Net::new(&[&SERVERS[..], &[WRITERS]].concat()), &SERVERS);
    let hosts: Vec<Host> = SERVERS.iter().map(|name| mesh.net.host(name).clone()).collect();
    let etcd = Etcd::start(&hosts, &mesh.folder("etcd"));
    let tokens: Vec<String> = (0..CONNECTIONS)
        .map(|at| mesh.token(&["--node", &format!("w-{at}"), "--service", registration::SERVICE]))
        .collect();
    let leaders = Leaders { ours: mesh.server(&mesh.leader()).api(), etcd: etcd.leader(&hosts) };
    let writers = mesh.net.host(WRITERS).clone();
    let rounds = writers.run(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
        runtime.block_on(run_rounds(options, &leaders, &tokens))
    });
    mesh.wait_same_state();
    let parameters = json!({
        "rounds": options.rounds, "seconds": options.time.as_secs(), "clients": options.clients,
        "turn_ms": options.turn.as_millis(), "writes": options.writes,
        "servers": SERVERS.len(), "connections": CONNECTIONS, "value_bytes": VALUE_BYTES,
        "etcd": etcd.version(),
    });
    let errors = rounds.iter().map(|round| round.errors()).sum::<usize>();
    let failures = (errors > 0).then(|| format!("{errors} writes failed")).into_iter().collect();
    Outcome { parameters, figures: figures(options, &rounds), failures }
}

/// The leader addresses of both systems.
struct Leaders {
    ours: String,
    etcd: String,
}

/// The results of one round at one concurrency level.
struct Round {
    clients: usize,
    ours: Figures,
    etcd: [Figures; 2],
}

impl Round {
    fn errors(&self) -> usize {
        self.ours.errors + self.etcd.iter().map(|figures| figures.errors).sum::<usize>()
    }
}

async fn run_rounds(options: &Options, leaders: &Leaders, tokens: &[String]) -> Vec<Round> {
    let ours = MeshWriter::connect(&leaders.ours, tokens).await;
    let etcd = etcd::Client::connect(&leaders.etcd, CONNECTIONS).await;
    let mut rounds = Vec::new();
    for number in 1..=options.rounds {
        for &clients in &options.clients {
            let [mut first, mut own, mut second] = <[Measurement; 3]>::default();
            let turns = |time: Duration| time.as_millis() / options.turn.as_millis();
            for turn in 0..turns(TIME_MAX) {
                if turn >= turns(options.time) && own.len() >= options.writes {
                    break;
                }
                first.measure(&etcd, clients, options.turn).await;
                own.measure(&ours, clients, options.turn).await;
                second.measure(&etcd, clients, options.turn).await;
            }
            let [first, own, second] = [first, own, second].map(Measurement::figures);
            println!("round {number}, {clients} clients: etcd {first}, ours {own}, etcd {second}");
            rounds.push(Round { clients, ours: own, etcd: [first, second] });
        }
    }
    rounds
}

/// Returns, for each concurrency level, the medians of both systems and the ratio of the mesh to
/// etcd.
fn figures(options: &Options, rounds: &[Round]) -> Value {
    let levels = options.clients.iter().map(|&clients| {
        let of: Vec<&Round> = rounds.iter().filter(|round| round.clients == clients).collect();
        let level = |name: &str, figure: fn(&Figures) -> f64| {
            let ours = median(of.iter().map(|round| figure(&round.ours)));
            let etcd = median(of.iter().flat_map(|round| round.etcd.iter().map(figure)));
            let ratios = of.iter().map(|round| {
                let [first, second] = &round.etcd;
                figure(&round.ours) / ((figure(first) + figure(second)) / 2.0)
            });
            let band = of.iter().map(|round| figure(&round.etcd[1]) / figure(&round.etcd[0]));
            let band: Vec<f64> = band.collect();
            let least = band.iter().copied().fold(f64::MAX, f64::min);
            let most = band.iter().copied().fold(0.0, f64::max);
            (
                name.to_owned(),
                json!({
                    "ours": ours, "etcd": etcd, "ratio": median(ratios),
                    "etcd_to_itself": [least, most],
                }),
            )
        };
        let of = [
            level("writes_per_s", |figures| figures.per_second),
            level("p50_ms", |figures| figures.p50_ms),
            level("p99_ms", |figures| figures.p99_ms),
        ];
        (format!("clients_{clients}"), Value::Object(of.into_iter().collect()))
    });
    Value::Object(levels.collect())
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures_of(per_second: f64) -> Figures {
        Figures { per_second, p50_ms: 1.0, p99_ms: 2.0, errors: 0 }
    }

    #[test]
    fn ratios_are_computed_per_round() {
        let words = ["--clients", "1,16"].map(str::to_owned).into_iter();
        let options = Options::from_args(&mut Args::parse(words).unwrap()).unwrap();
        let round = |clients, ours, first, second| Round {
            clients,
            ours: figures_of(ours),
            etcd: [figures_of(first), figures_of(second)],
        };
        let rounds =
            [round(1, 30.0, 10.0, 20.0), round(1, 8.0, 4.0, 4.0), round(16, 1.0, 1.0, 1.0)];
        let found = figures(&options, &rounds);
        assert_eq!(found["clients_1"]["writes_per_s"]["ratio"], 2.0);
        assert_eq!(found["clients_1"]["writes_per_s"]["etcd_to_itself"], json!([1.0, 2.0]));
        assert_eq!(found["clients_16"]["p99_ms"]["ours"], 2.0);
    }

    #[test]
    fn out_of_range_clients_are_rejected() {
        for bad in ["0", "1,,2", "x", "1001"] {
            let words = ["--clients", bad].map(str::to_owned).into_iter();
            assert!(Options::from_args(&mut Args::parse(words).unwrap()).is_err(), "{bad}");
        }
    }
}
