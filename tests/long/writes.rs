//! Durable writes beside etcd: the same hosts, disk and size of value, in turns.
//!
//! A write of ours is a registration by an agent over the API, with all that comes with it: TLS, a
//! principal that may do this and not that, an entry of the audit log, checks, one revision for
//! everything. One of etcd is a put over its own gRPC, without TLS. Each round measures etcd
//! twice, so that what two runs of one system differ by is known. Times are never judged.

mod connections;
mod etcd;
mod load;
mod registration;

use std::time::Duration;

use etcd::Etcd;
use load::{Figures, Taken};
use registration::Ours;
use serde_json::{Value, json};

use super::Outcome;
use super::args::Args;
use crate::Needs;
use crate::cluster::Mesh;
use crate::net::{Host, Net};

/// What [`run`] needs.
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
/// Connections that the clients share.
const CONNECTIONS: usize = 16;
/// Bytes of a value.
const VALUE_BYTES: usize = 256;

/// The longest that a measurement takes.
const TIME_MAX: Duration = Duration::from_secs(600);

/// How much is measured.
#[derive(Clone, Debug)]
pub struct Options {
    /// Rounds, in each of which both write at every level.
    pub rounds: usize,
    /// How long each measurement takes.
    pub time: Duration,
    /// It goes on until ours has made so many writes: a p99 of few is mostly chance.
    pub writes: usize,
    /// How long one writes before the next has its turn: a machine drifts by a fifth within seconds.
    pub turn: Duration,
    /// Clients that write at a time.
    pub clients: Vec<usize>,
}

impl Options {
    /// From the command's options.
    ///
    /// # Errors
    /// A value that cannot be read, or is out of its bounds.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let rounds = args.number("rounds", 5)?;
        let seconds = args.number("seconds", 4)?;
        let writes = args.number("writes", 0)?;
        let turn_ms = args.number("turn-ms", 500)?;
        let clients = args.text("clients", "1,16,64,256");
        let number = |text: &str| text.parse().ok().filter(|found| (1..=1_000).contains(found));
        let clients: Option<Vec<usize>> = clients.split(',').map(number).collect();
        let clients = clients.ok_or("--clients are numbers from 1 to 1000, such as 1,16,64")?;
        if !(1..=100).contains(&rounds) || !(1..=TIME_MAX.as_secs()).contains(&seconds) {
            return Err("--rounds are 1 to 100, --seconds 1 to 600".to_owned());
        }
        if !(100..=seconds * 1000).contains(&turn_ms) {
            return Err("--turn-ms is from 100 to as long as --seconds".to_owned());
        }
        let (time, turn) = (Duration::from_secs(seconds), Duration::from_millis(turn_ms));
        Ok(Self { rounds, time, writes, turn, clients })
    }
}

/// Runs it.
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
        runtime.block_on(all(options, &leaders, &tokens))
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

/// Where both are written to.
struct Leaders {
    ours: String,
    etcd: String,
}

/// What one round gave at one number of clients.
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

async fn all(options: &Options, leaders: &Leaders, tokens: &[String]) -> Vec<Round> {
    let ours = Ours::connect(&leaders.ours, tokens).await;
    let etcd = etcd::Client::connect(&leaders.etcd, CONNECTIONS).await;
    let mut rounds = Vec::new();
    for number in 1..=options.rounds {
        for &clients in &options.clients {
            let [mut first, mut own, mut second] = <[Taken; 3]>::default();
            let turns = |time: Duration| time.as_millis() / options.turn.as_millis();
            for turn in 0..turns(TIME_MAX) {
                if turn >= turns(options.time) && own.len() >= options.writes {
                    break;
                }
                first.measure(&etcd, clients, options.turn).await;
                own.measure(&ours, clients, options.turn).await;
                second.measure(&etcd, clients, options.turn).await;
            }
            let [first, own, second] = [first, own, second].map(Taken::figures);
            println!("round {number}, {clients} clients: etcd {first}, ours {own}, etcd {second}");
            rounds.push(Round { clients, ours: own, etcd: [first, second] });
        }
    }
    rounds
}

/// For each number of clients the medians of both, and ours as a share of etcd's.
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
    fn ratios_are_those_of_one_round() {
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
    fn clients_keep_their_bounds() {
        for bad in ["0", "1,,2", "x", "1001"] {
            let words = ["--clients", bad].map(str::to_owned).into_iter();
            assert!(Options::from_args(&mut Args::parse(words).unwrap()).is_err(), "{bad}");
        }
    }
}
