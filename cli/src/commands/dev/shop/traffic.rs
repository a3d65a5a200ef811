//! The shop's traffic generator. Its rate rises and falls, so that charts have a shape.

use std::f64::consts::TAU;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::behavior::Load;
use super::server::{Instance, random};

/// Maximum requests in flight per load. On a busy machine, the rate drops instead.
const PENDING_MAX: usize = 8;
/// The period of the rate's variation, in seconds.
const WAVE_SECONDS: f64 = 180.0;
/// How far the rate varies in each direction, as a share of its average.
const WAVE_AMPLITUDE: f64 = 0.3;

/// Sends the requests of `load` from `caller` until `stop` is cancelled.
pub(super) async fn run(caller: Instance, load: Load, stop: CancellationToken) {
    let started_at = Instant::now();
    let mut pending = JoinSet::new();
    loop {
        let pause = interval(load.rate, started_at.elapsed(), random());
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => break,
        }
        while pending.try_join_next().is_some() {}
        if pending.len() < PENDING_MAX {
            // The agents record the result.
            pending.spawn(caller.call(load.to));
        }
    }
    pending.shutdown().await;
}

/// Returns the time until the next request. `jitter` is from 0 to 1.
fn interval(average_rate: f64, elapsed: Duration, jitter: f64) -> Duration {
    let wave = (TAU * elapsed.as_secs_f64() / WAVE_SECONDS).sin();
    Duration::from_secs_f64((0.5 + jitter) / (average_rate * (1.0 + WAVE_AMPLITUDE * wave)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_varies_around_its_average() {
        let millis = |seconds| interval(2.0, Duration::from_secs(seconds), 0.5).as_millis();
        assert_eq!([millis(0), millis(45), millis(135)], [500, 384, 714]);
    }
}
