//! Generates load at a fixed rate over keep-alive connections and records each failure with its
//! reason.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::http::Connection;
use crate::net::Host;
use crate::within;

/// The results of a load run.
#[derive(Clone, Debug, Default)]
pub struct LoadResults {
    /// The number of responses with status 200.
    pub ok: u64,
    /// The time and description of every other outcome.
    pub failed: Vec<(Duration, String)>,
    /// The highest latency.
    pub slowest: Duration,
}

/// A running load generator.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<LoadResults>>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Sends `rate` GETs of `path` per second from `host` to `address` over `connections`
    /// keep-alive connections, until stopped.
    pub fn start(
        host: &Host, address: SocketAddr, path: &str, rate: u32, connections: u32,
    ) -> Self {
        let (stop, seen) =
            (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(LoadResults::default())));
        let began = Instant::now();
        let interval = Duration::from_secs(1) * connections / rate;
        let threads = (0..connections)
            .map(|number| {
                let (host, path) = (host.clone(), path.to_owned());
                let (stop, seen) = (Arc::clone(&stop), Arc::clone(&seen));
                let first = began + interval * number / connections;
                std::thread::spawn(move || {
                    host.run(|| {
                        drive_connection(address, &path, began, first, interval, &stop, &seen)
                    });
                })
            })
            .collect();
        Self { stop, seen, threads }
    }

    /// Returns the results so far.
    ///
    /// # Panics
    /// If a load thread panicked.
    pub fn seen(&self) -> LoadResults {
        self.seen.lock().expect("load thread").clone()
    }

    /// Like [`Load::stop`], but first gives a busy machine 30 s to complete `count` requests.
    pub fn stop_after(self, count: u64) -> LoadResults {
        within(Duration::from_secs(30), || (self.seen().ok >= count).then_some(()));
        self.stop()
    }

    /// Stops the load and returns the results.
    ///
    /// # Panics
    /// If a load thread panicked.
    pub fn stop(self) -> LoadResults {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("load thread");
        }
        let seen = self.seen.lock().expect("load thread");
        seen.clone()
    }
}

fn drive_connection(
    address: SocketAddr, path: &str, began: Instant, first: Instant, interval: Duration,
    stop: &AtomicBool, seen: &Mutex<LoadResults>,
) {
    let mut connection = None;
    let mut next = first;
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        next += interval;
        let asked = Instant::now();
        let answer = match connection.take() {
            Some(open) => Ok(open),
            None => Connection::open(address, "load"),
        }
        .and_then(|mut open| {
            let answer = open.get(path)?;
            if answer.headers.get("connection").is_none_or(|value| value != "close") {
                connection = Some(open);
            }
            Ok(answer)
        });
        let mut seen = seen.lock().expect("load thread");
        seen.slowest = seen.slowest.max(asked.elapsed());
        match answer {
            Ok(answer) if answer.status == 200 => seen.ok += 1,
            Ok(answer) => {
                let what = format!("{} {}", answer.status, answer.body.trim());
                seen.failed.push((began.elapsed(), what));
            }
            Err(error) => seen.failed.push((began.elapsed(), error.to_string())),
        }
    }
}
