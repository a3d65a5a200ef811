#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::task::{Context, Poll, Waker};

use bytes::BytesMut;

use super::*;
use crate::connection::Role;
use crate::head::{Open, TcpOpen};
use crate::settings::Limits;

/// A client link on a transport whose progress the test sets.
struct Link {
    connection: Connection,
    detector: StallDetector<(u64, bool)>,
    progress: (u64, bool),
    /// Whether a relay acknowledges the data, and nothing reaches the peer.
    ends_at_relay: bool,
}

impl Link {
    fn new() -> Self {
        let detector = StallDetector::new(|io| Some(*io), Box::new(|| Duration::from_secs(180)));
        let connection = Connection::new(Role::Client, Limits::default());
        Self { connection, detector, progress: (0, false), ends_at_relay: false }
    }

    /// Opens a stream, whose OPEN the peer acknowledges only if `is_delivered`.
    fn open(&mut self, is_delivered: bool) -> u32 {
        let id = self.connection.open(&Open::Tcp(TcpOpen::default()), false).unwrap();
        self.connection.output(&mut BytesMut::new());
        self.detector.note_write();
        self.progress = (self.progress.0 + u64::from(is_delivered), !is_delivered);
        id
    }

    async fn run(&mut self, seconds: u64) -> Result<(), LinkError> {
        for _ in 0..seconds {
            tokio::time::advance(PROBE_INTERVAL).await;
            let now = Instant::now();
            if !self.progress.1 && !self.ends_at_relay {
                self.detector.note_read(now, &mut self.connection);
            }
            self.detector.check(
                now,
                Ok(now + PROBE_INTERVAL),
                &self.progress,
                &mut self.connection,
            )?;
        }
        Ok(())
    }

    fn has_failed(&mut self, id: u32) -> bool {
        matches!(
            self.connection.poll_failed(id, &Context::from_waker(Waker::noop())),
            Poll::Ready(_)
        )
    }

    /// Returns a link that has stalled, with a stream from before the outage and one from during it.
    async fn stalled() -> (Self, u32, u32) {
        let mut link = Self::new();
        let established = link.open(true);
        link.run(2).await.unwrap();
        let new = link.open(false);
        link.run(3).await.unwrap();
        assert!(!link.has_failed(new) && !link.connection.draining());
        link.run(1).await.unwrap();
        (link, established, new)
    }
}

#[tokio::test(start_paused = true)]
async fn stall_fails_new_streams_and_keeps_established_ones_until_the_peer_timeout() {
    let (mut link, established, new) = Link::stalled().await;
    assert!(link.has_failed(new) && link.connection.draining());
    link.run(175).await.unwrap();
    assert!(!link.has_failed(established));
    assert_eq!(link.run(1).await, Err(LinkError::TooSlow("acknowledgment")));
}

#[tokio::test(start_paused = true)]
async fn each_outage_gets_the_whole_peer_timeout() {
    let (mut link, established, _) = Link::stalled().await;
    for _ in 0..3 {
        link.run(170).await.unwrap();
        link.progress.0 += 1;
    }
    assert!(!link.has_failed(established));
}

#[tokio::test(start_paused = true)]
async fn stalled_link_without_established_streams_ends_at_once() {
    let mut link = Link::new();
    link.open(false);
    assert_eq!(link.run(4).await, Err(LinkError::TooSlow("acknowledgment")));
}

#[tokio::test(start_paused = true)]
async fn slow_transport_is_not_stalled() {
    let mut link = Link::new();
    let id = link.open(false);
    for _ in 0..100 {
        link.run(3).await.unwrap();
        link.progress.0 += 1;
    }
    assert!(!link.has_failed(id) && !link.connection.draining());
}

#[tokio::test(start_paused = true)]
async fn missed_pong_only_stalls_the_link() {
    let mut link = Link::new();
    let id = link.open(true);
    link.run(2).await.unwrap();
    let missed = Err(LinkError::TooSlow("pong"));
    link.detector.check(Instant::now(), missed, &link.progress, &mut link.connection).unwrap();
    assert!(!link.has_failed(id) && link.connection.draining());
}

#[tokio::test(start_paused = true)]
async fn acknowledgments_of_a_relay_establish_no_stream() {
    let mut link = Link::new();
    let established = link.open(true);
    link.run(2).await.unwrap();
    assert!(!link.connection.awaits_pong());
    link.ends_at_relay = true;
    let new = link.open(true);
    link.run(5).await.unwrap();
    assert!(link.connection.awaits_pong());
    let missed = Err(LinkError::TooSlow("pong"));
    link.detector.check(Instant::now(), missed, &link.progress, &mut link.connection).unwrap();
    assert!(link.has_failed(new) && !link.has_failed(established));
}

#[tokio::test(start_paused = true)]
async fn pong_behind_a_backlog_is_not_missed() {
    let mut link = Link::new();
    let id = link.open(false);
    link.progress.0 += BACKLOG_BYTES_MIN;
    link.run(1).await.unwrap();
    let missed = Err(LinkError::TooSlow("pong"));
    link.detector.check(Instant::now(), missed, &link.progress, &mut link.connection).unwrap();
    assert!(!link.has_failed(id) && !link.detector.is_stalled());
}
