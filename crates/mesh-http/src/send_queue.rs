//! Collects the short messages that a busy worker has ready, and sends them in one system call.
//!
//! A task queues its message and yields. The first task that resumes sends all queued messages, and
//! each task then writes by itself whatever its socket has not taken, or finds the error. Without
//! io_uring that is everything, and the writes only follow each other.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex};
use std::task::Context;

use bytes::{Buf, BytesMut};
use mesh_sys::send_ring::SendRing;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpStream;

/// One bit of a `u64` stands for each.
const SLOTS: usize = u64::BITS as usize;

/// After this many messages that found no company, a worker counts as idle and writes at once. It
/// then queues one message per `PROBE_INTERVAL`, which others join if the load has risen.
const LONE_SENDS_MAX: u32 = 8;
const PROBE_INTERVAL: u32 = 64;

thread_local! {
    /// Behind a lock, because Tokio may move a task with a queued message to another thread.
    static QUEUE: Arc<Mutex<SendQueue>> = Arc::new(Mutex::new(SendQueue::new()));
}

/// Lets this thread send with io_uring. It opens its ring when it first has several messages ready.
pub fn allow_io_uring() {
    QUEUE.with(|queue| queue.lock().unpoisoned().may_open_ring = true);
}

struct SendQueue {
    messages: [(RawFd, BytesMut); SLOTS],
    /// The bytes of each message that its socket has taken.
    sent: [usize; SLOTS],
    /// The slots that have a `QueuedSend`, and those of them that wait to be sent.
    used: u64,
    waiting: u64,
    /// The number of messages since one had company.
    lone_sends: u32,
    ring: Option<SendRing>,
    may_open_ring: bool,
}

impl SendQueue {
    fn new() -> Self {
        Self {
            messages: std::array::from_fn(|_| (-1, BytesMut::new())),
            sent: [0; SLOTS],
            used: 0,
            waiting: 0,
            lone_sends: 0,
            ring: None,
            may_open_ring: false,
        }
    }

    /// Returns the slot for a new message, or `None` if it is to be written at once.
    fn reserve(&mut self) -> Option<usize> {
        let is_probe = self.lone_sends.is_multiple_of(PROBE_INTERVAL);
        if self.waiting == 0 && self.lone_sends >= LONE_SENDS_MAX && !is_probe {
            self.lone_sends = self.lone_sends.wrapping_add(1);
            return None;
        }
        let slot = Some(self.used.trailing_ones() as usize).filter(|slot| *slot < SLOTS)?;
        (self.used, self.waiting) = (self.used | 1 << slot, self.waiting | 1 << slot);
        self.sent[slot] = 0;
        Some(slot)
    }

    fn send_waiting(&mut self) {
        let waiting = std::mem::take(&mut self.waiting);
        if waiting.count_ones() == 1 {
            self.lone_sends = self.lone_sends.wrapping_add(1);
            return;
        }
        self.lone_sends = 0;
        let open = || std::mem::take(&mut self.may_open_ring).then(|| SendRing::open(u64::BITS));
        let Some(ring) = self.ring.take().map(Ok).or_else(open) else { return };
        let messages =
            self.messages.iter().enumerate().filter(|(slot, _)| waiting >> slot & 1 == 1);
        let sends = messages.map(|(slot, (socket, data))| (slot, *socket, &data[..]));
        match ring.and_then(|ring| ring.send_all(sends, &mut self.sent)) {
            Ok(ring) => self.ring = Some(ring),
            Err(error) => tracing::info!(%error, "cannot use io_uring; sending with plain calls"),
        }
    }

    fn release(&mut self, slot: usize) -> BytesMut {
        (self.used, self.waiting) = (self.used & !(1 << slot), self.waiting & !(1 << slot));
        std::mem::take(&mut self.messages[slot].1)
    }
}

/// A queued message, which must not outlive its socket. Dropping it cancels the send.
pub(crate) struct QueuedSend {
    /// `None` once the slot is released.
    queue: Option<Arc<Mutex<SendQueue>>>,
    slot: usize,
}

impl QueuedSend {
    /// Takes `data` and wakes the task, which is to yield and then call `finish`. Returns `None`
    /// and leaves `data` if there is no use in waiting.
    pub(crate) fn new(socket: &TcpStream, data: &mut BytesMut, cx: &Context<'_>) -> Option<Self> {
        QUEUE.with(|shared| {
            let mut queue = shared.lock().unpoisoned();
            let slot = queue.reserve()?;
            queue.messages[slot] = (socket.as_raw_fd(), std::mem::take(data));
            cx.waker().wake_by_ref();
            Some(Self { queue: Some(Arc::clone(shared)), slot })
        })
    }

    /// Returns the part of the message that is still to be written.
    pub(crate) fn finish(mut self) -> BytesMut {
        let Some(shared) = self.queue.take() else { return BytesMut::new() };
        let mut queue = shared.lock().unpoisoned();
        if queue.waiting >> self.slot & 1 == 1 {
            queue.send_waiting();
        }
        let (mut data, sent) = (queue.release(self.slot), queue.sent[self.slot]);
        // `advance` would reduce the capacity, so clear when possible.
        match sent == data.len() {
            true => data.clear(),
            false => data.advance(sent),
        }
        data
    }
}

impl Drop for QueuedSend {
    fn drop(&mut self) {
        if let Some(queue) = &self.queue {
            queue.lock().unpoisoned().release(self.slot);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    fn queue(socket: &TcpStream, data: &[u8]) -> Option<QueuedSend> {
        QueuedSend::new(socket, &mut data.into(), &Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn each_message_arrives_once_and_whole_unless_it_is_cancelled() {
        for uses_ring in [false, true] {
            if uses_ring {
                allow_io_uring();
            }
            let mut all = Vec::new();
            for number in 0..SLOTS + 4 {
                // The first message is more than its socket takes.
                let len = if number == 0 { 32 << 20 } else { 100 * number };
                let data = Vec::from_iter((0..len).map(|at| (at % 251 + number) as u8));
                let (near, far) = pair().await;
                all.push((queue(&near, &data), near, far, data));
            }
            assert_eq!(all.iter().filter(|message| message.0.is_some()).count(), SLOTS);
            for (queued, _, _, data) in all.iter_mut().skip(1).step_by(7) {
                (*queued, *data) = (None, Vec::new());
            }
            let mut sent_by_ring = 0;
            for (queued, mut near, mut far, data) in all {
                let rest = queued.map_or_else(|| data[..].into(), QueuedSend::finish);
                sent_by_ring += data.len() - rest.len();
                tokio::spawn(async move { near.write_all(&rest).await });
                let mut received = Vec::new();
                far.read_to_end(&mut received).await.unwrap();
                assert!(received == data, "{} bytes instead of {}", received.len(), data.len());
            }
            assert_eq!(sent_by_ring > 0, uses_ring && SendRing::open(1).is_ok());
        }
    }

    #[tokio::test]
    async fn idle_worker_rarely_yields_and_notices_load() {
        let (near, _far) = pair().await;
        let lone = (0..10 * PROBE_INTERVAL).filter_map(|_| Some(queue(&near, b"x")?.finish()));
        assert_eq!(lone.count() as u32, LONE_SENDS_MAX + 9);
        let busy = || [queue(&near, b"x"), queue(&near, b"x")].map(|send| Some(send?.finish()));
        let rounds = Vec::from_iter((0..2 * PROBE_INTERVAL).map(|_| busy()));
        assert!(rounds[PROBE_INTERVAL as usize..].iter().flatten().all(Option::is_some));
    }
}
