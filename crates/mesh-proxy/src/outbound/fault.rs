//! Failures on purpose: what policy has fail, wait or run slowly.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_core::resource::{Bandwidth, Fault, ServiceRoutes};
use mesh_core::route::Found;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::Proxy;
use crate::telemetry::flags::Marks;
use crate::error::Refusal;
use super::Source;
use mesh_http::Transport;
use mesh_traffic::low_discrepancy::Draw;

/// Has `fault` do its worst to a call of `source` that may take `timeout`; says how long is left, and what
/// the call is held to from then on.
///
/// # Errors
/// [`Refusal::Fault`] if the call is one that fails, [`Refusal::Timeout`] if it waits too long.
pub(super) async fn befall(
    proxy: &Proxy, source: &Source, dst: &str, fault: &Fault, timeout: Duration, marks: &mut Marks,
) -> Result<(Duration, Option<Bandwidth>), Refusal> {
    let mut befalls = |mark| {
        marks.add(mark);
        proxy.metrics.steering().fault(&source.name, dst, mark);
    };
    let draw = || proxy.tally.draw(Draw::Throttle);
    let held = fault.bandwidth.filter(|throttle| throttle.percent.takes(draw()));
    if held.is_some() {
        befalls(Marks::BANDWIDTH);
    }
    let delay = fault.delay.filter(|delay| delay.percent.takes(proxy.tally.draw(Draw::Delay)));
    let abort = fault.abort.filter(|abort| abort.percent.takes(proxy.tally.draw(Draw::Abort)));
    let mut left = timeout;
    if let Some(delay) = delay {
        befalls(Marks::DELAY);
        let delay = Duration::from_millis(delay.time_ms);
        sleep(delay.min(timeout)).await;
        left = timeout.saturating_sub(delay);
        if left.is_zero() {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            return Err(Refusal::Timeout { what: dst.to_owned(), ms });
        }
    }
    match abort {
        None => Ok((left, held.map(|throttle| throttle.rate))),
        Some(abort) => {
            befalls(Marks::ABORT);
            Err(Refusal::Fault { status: abort.status(), grpc: abort.grpc() })
        }
    }
}

/// [`befall`] for a connection whose requests are not seen; what it is held to from then on.
pub(super) async fn befall_connection(
    proxy: &Proxy, source: &Source, routes: &ServiceRoutes, marks: &mut Marks,
) -> Result<Option<Bandwidth>, Refusal> {
    let Some(fault) = Found::Default.fault(routes, &source.id) else { return Ok(None) };
    let dst = routes.service.as_str();
    Ok(befall(proxy, source, dst, fault, Duration::MAX, marks).await?.1)
}

/// Lets so many bytes pass a second: after each pass it is closed for as long as that takes.
#[derive(Debug)]
pub(crate) struct Gate {
    bandwidth: Bandwidth,
    opens: Pin<Box<Sleep>>,
}

impl Gate {
    pub(crate) fn new(bandwidth: Bandwidth) -> Self {
        Self { bandwidth, opens: Box::pin(sleep_until(Instant::now())) }
    }

    /// Ready while it is open.
    pub(crate) fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.opens.as_mut().poll(cx)
    }

    /// Closes it for `bytes` that pass.
    pub(crate) fn pass(&mut self, bytes: usize) {
        let seconds = bytes as f64 / self.bandwidth.bytes_per_second() as f64;
        let from = self.opens.deadline().max(Instant::now());
        // a wait that no clock can tell is one for ever
        let for_long = Duration::from_secs(365 * 24 * 3600);
        let wait = Duration::try_from_secs_f64(seconds).unwrap_or(for_long).min(for_long);
        self.opens.as_mut().reset(from + wait);
    }

    /// Bytes that pass at once, so that a connection flows rather than bursts.
    fn step(&self) -> usize {
        let step = self.bandwidth.bytes_per_second() / 20;
        usize::try_from(step).unwrap_or(usize::MAX).max(1)
    }
}

/// A connection that is held to a bandwidth, each way by itself.
#[derive(Debug)]
pub(super) struct Slowed<T> {
    io: T,
    read: Gate,
    write: Gate,
}

impl<T> Slowed<T> {
    pub(super) fn new(io: T, bandwidth: Bandwidth) -> Self {
        Self { io, read: Gate::new(bandwidth), write: Gate::new(bandwidth) }
    }
}

impl<T: Transport> Transport for Slowed<T> {
    fn abort(&self) {
        self.io.abort();
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Slowed<T> {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.read.poll_open(cx));
        let mut some = vec![0; this.read.step().min(buf.remaining()).min(STEP_SIZE)];
        let mut part = ReadBuf::new(&mut some);
        ready!(Pin::new(&mut this.io).poll_read(cx, &mut part))?;
        buf.put_slice(part.filled());
        this.read.pass(part.filled().len());
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Slowed<T> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.write.poll_open(cx));
        let some = buf.get(..this.write.step()).unwrap_or(buf);
        let len = ready!(Pin::new(&mut this.io).poll_write(cx, some))?;
        this.write.pass(len);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

/// Bytes of one read at most.
const STEP_SIZE: usize = 16 << 10;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_held_to_its_bandwidth_each_way() {
        let (mut far, near) = tokio::io::duplex(1 << 20);
        let mut near = Slowed::new(near, "10KiB/s".parse().unwrap());
        let began = Instant::now();
        near.write_all(&[1; 50 << 10]).await.unwrap();
        near.flush().await.unwrap();
        let took = began.elapsed().as_secs_f64();
        assert!((4.8..=5.2).contains(&took), "writing took {took} s");
        far.write_all(&[1; 50 << 10]).await.unwrap();
        let began = Instant::now();
        near.read_exact(&mut vec![0; 50 << 10]).await.unwrap();
        let took = began.elapsed().as_secs_f64();
        assert!((4.8..=5.2).contains(&took), "reading took {took} s");
    }
}
