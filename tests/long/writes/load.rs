//! Closed-loop clients that write one value after another.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// A system that accepts writes.
pub(super) trait Writer: Clone + Send + Sync + 'static {
    /// Writes value number `count` of `client`, and completes once it is durable.
    fn write(&self, client: usize, count: usize)
    -> impl Future<Output = Result<(), String>> + Send;
}

/// The results of one measurement.
#[derive(Clone, Debug)]
pub(super) struct Figures {
    pub(super) per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) errors: usize,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { per_second, p50_ms, p99_ms, errors } = self;
        write!(f, "{per_second:.0}/s p50 {p50_ms:.2} p99 {p99_ms:.2} ms")?;
        if *errors > 0 { write!(f, ", {errors} failed") } else { Ok(()) }
    }
}

/// The writes of one measurement, which is collected in time slices.
#[derive(Debug, Default)]
pub(super) struct Measurement {
    took: Vec<Duration>,
    errors: usize,
    time: Duration,
}

impl Measurement {
    /// Runs `clients` writers for `time`, after a warm-up of a fifth of that.
    pub(super) async fn measure(&mut self, writer: &impl Writer, clients: usize, time: Duration) {
        let from = Instant::now() + time / 5;
        let mut running = JoinSet::new();
        for client in 0..clients {
            running.spawn(run_client(writer.clone(), client, from, from + time));
        }
        while let Some(done) = running.join_next().await {
            let (times, failed) = done.expect("a client that does not panic");
            self.took.extend(times);
            self.errors += failed;
        }
        // Count until the last write has finished, so that a stall is fully included.
        self.time += from.elapsed();
    }

    /// Returns the number of writes attempted.
    pub(super) fn len(&self) -> usize {
        self.took.len() + self.errors
    }

    pub(super) fn figures(self) -> Figures {
        let Self { mut took, errors, time } = self;
        took.sort_unstable();
        let at = |part: usize| took.get(took.len() * part / 100).copied().unwrap_or_default();
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let per_second = took.len() as f64 / time.as_secs_f64();
        Figures { per_second, p50_ms: ms(at(50)), p99_ms: ms(at(99)), errors }
    }
}

/// Runs one client. Returns the latency of each write that finished after `from`, and the number of
/// failures.
async fn run_client(
    writer: impl Writer, client: usize, from: Instant, until: Instant,
) -> (Vec<Duration>, usize) {
    let (mut took, mut errors) = (Vec::new(), 0);
    // Start beyond any earlier slice's counter, because writing the same value again would be a
    // no-op.
    let first = SLICES.fetch_add(1, Ordering::Relaxed) << 20;
    for count in first.. {
        let began = Instant::now();
        if began >= until {
            break;
        }
        if let Err(error) = writer.write(client, count).await {
            if errors == 0 {
                println!("client {client}: {error}");
            }
            errors += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        }
        let ended = Instant::now();
        if ended >= from {
            took.push(ended - began);
        }
    }
    (took, errors)
}

/// The number of client slices started so far.
static SLICES: AtomicUsize = AtomicUsize::new(0);

/// Returns a unique value of `bytes` bytes.
pub(super) fn value(client: usize, count: usize, bytes: usize) -> String {
    let mut text = format!("{client}-{count}-");
    text.extend(std::iter::repeat_n('x', bytes.saturating_sub(text.len())));
    text
}

/// Picks the connection for a client's next write, round robin.
pub(super) fn pick_round_robin<T>(all: &Arc<[T]>, client: usize, count: usize) -> &T {
    &all[(client + count) % all.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct Slow(Arc<AtomicUsize>);

    impl Writer for Slow {
        async fn write(&self, client: usize, _count: usize) -> Result<(), String> {
            tokio::time::sleep(Duration::from_millis(10)).await;
            self.0.fetch_add(1, Ordering::Relaxed);
            if client == 0 { Err("no".to_owned()) } else { Ok(()) }
        }
    }

    #[tokio::test]
    async fn failed_writes_are_not_counted() {
        let slow = Slow::default();
        let mut taken = Measurement::default();
        taken.measure(&slow, 2, Duration::from_millis(150)).await;
        taken.measure(&slow, 2, Duration::from_millis(150)).await;
        let found = taken.figures();
        let asked = slow.0.load(Ordering::Relaxed);
        assert!(found.errors > 0 && found.per_second > 0.0, "{found}");
        let written = (found.per_second * 0.3).round() as usize;
        assert!(written + found.errors <= asked, "{written} written of {asked}");
        assert!(found.p50_ms >= 10.0 && found.p99_ms >= found.p50_ms, "{found}");
    }

    #[test]
    fn values_have_their_length_and_differ() {
        assert_eq!(value(3, 7, 256).len(), 256);
        assert_ne!(value(3, 7, 256), value(3, 8, 256));
    }
}
