//! Clients that write one value after the other.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// Something that can be written to.
pub(super) trait Writer: Clone + Send + Sync + 'static {
    /// Has `client` write its `count`th value; done once that is durable.
    fn write(&self, client: usize, count: usize)
    -> impl Future<Output = Result<(), String>> + Send;
}

/// What one measurement gave.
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

/// The writes of one measurement, which is taken in slices.
#[derive(Debug, Default)]
pub(super) struct Taken {
    took: Vec<Duration>,
    errors: usize,
    time: Duration,
}

impl Taken {
    /// Has `clients` write for `time`, after a fifth of it that does not count.
    pub(super) async fn measure(&mut self, writer: &impl Writer, clients: usize, time: Duration) {
        let from = Instant::now() + time / 5;
        let mut running = JoinSet::new();
        for client in 0..clients {
            running.spawn(one(writer.clone(), client, from, from + time));
        }
        while let Some(done) = running.join_next().await {
            let (times, failed) = done.expect("a client that does not panic");
            self.took.extend(times);
            self.errors += failed;
        }
        // until the last write ended: a stall counts whole
        self.time += from.elapsed();
    }

    /// How many writes were tried.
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

/// How long each write took that ended after `from`, and how many failed.
async fn one(
    writer: impl Writer, client: usize, from: Instant, until: Instant,
) -> (Vec<Duration>, usize) {
    let (mut took, mut errors) = (Vec::new(), 0);
    // from where the last slice cannot have ended: the same value again would change nothing
    let first = SLICES.fetch_add(1, Ordering::Relaxed) << 20;
    for count in first.. {
        let began = Instant::now();
        if began >= until {
            break;
        }
        if let Err(why) = writer.write(client, count).await {
            if errors == 0 {
                println!("client {client}: {why}");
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

/// How many clients have begun a slice.
static SLICES: AtomicUsize = AtomicUsize::new(0);

/// A value that no other write has, of `bytes` bytes.
pub(super) fn value(client: usize, count: usize, bytes: usize) -> String {
    let mut text = format!("{client}-{count}-");
    text.extend(std::iter::repeat_n('x', bytes.saturating_sub(text.len())));
    text
}

/// Which of `all` a client's next write goes over: they share them in turn.
pub(super) fn turn<T>(all: &Arc<[T]>, client: usize, count: usize) -> &T {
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
    async fn what_fails_counts_as_no_write() {
        let slow = Slow::default();
        let mut taken = Taken::default();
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
