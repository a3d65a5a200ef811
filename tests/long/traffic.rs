//! Generates steady HTTP and TCP load from the client host and records each failure with its time.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::world::{CACHE, ORDERS};
use crate::backends::local;
use crate::http::Connection;
use crate::net::Host;

/// A failed request.
#[derive(Clone, Debug)]
pub struct Failed {
    /// When it was sent, relative to the start of the load.
    pub began: Duration,
    /// When it failed.
    pub ended: Duration,
    /// The protocol and the error.
    pub what: String,
}

/// The shape of the load.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Requests per second, HTTP and TCP in equal parts.
    pub rate: u32,
    /// The number of concurrent connections per protocol.
    pub connections: u32,
    /// The number of requests after which a connection is replaced.
    pub reused: u32,
}

/// The results of a load run.
#[derive(Clone, Debug, Default)]
pub struct TrafficResults {
    /// The latency of each successful request, in microseconds.
    pub took: Vec<u32>,
    /// The failed requests.
    pub failed: Vec<Failed>,
}

/// A running load generator.
#[derive(Debug)]
pub struct Traffic {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<TrafficResults>>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Sends `rate` requests per second, half HTTP and half TCP, over 8 connections per protocol.
    /// Each connection is replaced after 50 requests.
    pub fn start(host: &Host, rate: u32, began: Instant) -> Self {
        Self::start_over(host, Load { rate, connections: CONNECTIONS, reused: REUSED }, began)
    }

    /// Starts sending `load`.
    pub fn start_over(host: &Host, load: Load, began: Instant) -> Self {
        let (stop, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::default()));
        let Load { rate, connections, reused } = load;
        let interval = Duration::from_secs(1) * 2 * connections / rate;
        let threads = (0..2 * connections).map(|number| {
            let (host, stop, seen) = (host.clone(), Arc::clone(&stop), Arc::clone(&seen));
            let first = Instant::now() + interval * number / (2 * connections);
            let open = if number % 2 == 0 { LoadConnection::http } else { LoadConnection::tcp };
            let one = LoadThread { open, reused, began, interval, stop, seen };
            std::thread::spawn(move || host.run(|| one.send(first)))
        });
        let threads = threads.collect();
        Self { stop, seen, threads }
    }

    /// Returns the number of successes and failures so far.
    ///
    /// # Panics
    /// If a load thread panicked.
    pub fn counts(&self) -> (usize, usize) {
        let seen = self.seen.lock().expect("load thread");
        (seen.took.len(), seen.failed.len())
    }

    /// Stops the load and returns the results.
    ///
    /// # Panics
    /// If a load thread panicked.
    pub fn stop(self) -> TrafficResults {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("load thread");
        }
        let mut seen = self.seen.lock().expect("load thread");
        std::mem::take(&mut seen)
    }
}

impl TrafficResults {
    /// Returns the counts and latency percentiles.
    pub fn figures(&self) -> Value {
        let mut took = self.took.clone();
        took.sort_unstable();
        let at = |permille: usize| took.get((took.len() * permille / 1000).min(took.len() - 1));
        let at = |permille| if took.is_empty() { None } else { at(permille) };
        json!({
            "good": took.len(),
            "failed": self.failed.len(),
            "p50_us": at(500),
            "p99_us": at(990),
            "slowest_us": took.last(),
        })
    }
}

/// An open connection of either protocol.
enum LoadConnection {
    Http(Connection),
    Tcp(TcpStream),
}

impl LoadConnection {
    fn http() -> io::Result<Self> {
        Connection::open(local(ORDERS), "orders").map(Self::Http)
    }

    fn tcp() -> io::Result<Self> {
        tcp(local(CACHE)).map(Self::Tcp)
    }

    fn round_trip(&mut self) -> io::Result<()> {
        match self {
            Self::Http(connection) => {
                let answer = connection.get("/load")?;
                if answer.status == 200 {
                    return Ok(());
                }
                let body: String = answer.body.trim().chars().take(120).collect();
                Err(io::Error::other(format!("{} {body}", answer.status)))
            }
            Self::Tcp(stream) => ping(stream),
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Http(_) => "http",
            Self::Tcp(_) => "tcp",
        }
    }
}

/// One load generator thread.
struct LoadThread {
    open: fn() -> io::Result<LoadConnection>,
    reused: u32,
    began: Instant,
    interval: Duration,
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<TrafficResults>>,
}

impl LoadThread {
    fn send(&self, first: Instant) {
        let (mut kept, mut next) = (None, first);
        while !self.stop.load(Ordering::Relaxed) {
            sleep(next.saturating_duration_since(Instant::now()));
            let asked = Instant::now();
            // Do not catch up after a slow request, which would exceed the rate.
            next = (next + self.interval).max(asked);
            let answer = self.send_one(&mut kept);
            let mut seen = self.seen.lock().expect("load thread");
            match answer {
                Ok(()) => {
                    seen.took.push(asked.elapsed().as_micros().try_into().unwrap_or(u32::MAX))
                }
                Err(what) => {
                    let began = asked.duration_since(self.began);
                    seen.failed.push(Failed { began, ended: self.began.elapsed(), what });
                }
            }
        }
    }

    fn send_one(&self, kept: &mut Option<(LoadConnection, u32)>) -> Result<(), String> {
        let (mut open, used) = match kept.take() {
            Some(kept) => kept,
            None => ((self.open)().map_err(|error| format!("connect: {error}"))?, 0),
        };
        open.round_trip().map_err(|error| format!("{}, request {used}: {error}", open.name()))?;
        if used + 1 < self.reused {
            *kept = Some((open, used + 1));
        }
        Ok(())
    }
}

fn tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, Duration::from_secs(5))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends a PING to redis.
///
/// # Errors
/// Socket errors, or an unexpected reply.
pub fn ping(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"PING\r\n")?;
    let mut answer = [0; 7];
    stream.read_exact(&mut answer)?;
    if &answer == b"+PONG\r\n" { Ok(()) } else { Err(io::Error::other(format!("{answer:?}"))) }
}

/// Sends a PING to redis on a new connection.
///
/// # Errors
/// Socket errors, or an unexpected reply.
pub fn ping_once(address: SocketAddr) -> io::Result<()> {
    ping(&mut tcp(address)?)
}

/// The number of connections per protocol.
const CONNECTIONS: u32 = 8;
/// The number of requests per connection.
const REUSED: u32 = 50;
