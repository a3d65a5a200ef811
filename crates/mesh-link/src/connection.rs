//! The state machine of one link, client or server. It consumes and produces bytes, without I/O or
//! a clock.
//!
//! The state is ephemeral. Waiting tasks store their wakers here, and everything else is plain
//! data. `incoming` handles received frames, `outgoing` produces frames, and this module covers the
//! link as a whole.

mod flood_guard;
mod incoming;
mod outgoing;
mod renewal;

use std::collections::VecDeque;
use std::ops::Range;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use flood_guard::LinkFloodGuard;
use hashbrown::HashMap;
use mesh_http::message::{Fields, Fifo};

use crate::error::{Code, LinkError};
use crate::frame::{Decoder, Frame};
use crate::head::Open;
use crate::limits::{BUSY_STREAMS_MAX, HEADS_MAX, PENDING_OUTPUT_MAX, PINGS_MAX, RECENT_INPUT};
use crate::settings::{Limits, Settings};
use crate::stream::{SendTail, Stream};

/// The local side of a link. Only clients open streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The caller's agent.
    Client,
    /// The callee's agent.
    Server,
}

/// A part of a received body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chunk {
    /// One or more bytes.
    Data(Bytes),
    /// The trailers, which are the last part if present.
    Trailers(Fields),
}

/// How far the sending half of a stream has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendState {
    pub(crate) has_sent_end: bool,
    pub(crate) has_failed: bool,
    pub(crate) unsent: usize,
}

/// A link's load, for choosing among several links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// Whether the link is not draining. A full link may still accept streams later.
    pub open: bool,
    /// The number of open streams, scaled up if their heads will fill the link before their count
    /// does.
    pub streams: u32,
    /// The peer's concurrent stream limit.
    pub streams_max: u32,
    /// The number of open bulk streams, which move enough data to delay others.
    pub bulk: u32,
}

/// One side of a link.
#[derive(Debug)]
pub struct Connection {
    role: Role,
    limits: Limits,
    local_settings: Settings,
    /// The peer's settings, or the minimum values until they arrive.
    peer_settings: Settings,
    has_peer_settings: bool,
    /// Tasks waiting for the peer's SETTINGS, or for a sign of life.
    settings_waiters: Vec<Waker>,
    /// When the last input arrived.
    heard_at: Option<Instant>,
    /// When the peer was asked for a sign of life, if nothing has arrived since.
    asked_at: Option<Instant>,
    decoder: Decoder,
    /// The streams are boxed, so that the capacity that a busy link's table retains between bursts
    /// is small.
    streams: HashMap<u32, Box<Stream>>,
    /// Streams with a frame to send, in round-robin order.
    ready: VecDeque<u32>,
    /// Streams that are waiting for connection credit.
    stalled: Vec<u32>,
    /// Encoded frames that are sent before any body data.
    control: BytesMut,
    /// The positions of the OPEN frames in `control`, in order, so that a stream cancelled before
    /// sending can be removed.
    pending_opens: Vec<(u32, Range<usize>)>,
    /// The highest id assigned (client) or seen (server).
    last_stream_id: u32,
    /// The highest id whose OPEN was sent or received.
    last_opened_id: u32,
    active: u32,
    send_window: u32,
    recv_window: u32,
    unread: u32,
    backlog: VecDeque<(u32, Open)>,
    acceptor: Option<Waker>,
    /// The task waiting for the link to start draining.
    drain_waiter: Option<Waker>,
    /// The number of open bulk streams.
    bulk: u32,
    /// When the bulk streams were last rechecked.
    bulk_checked_at: Option<Instant>,
    /// The total size of the open streams' request heads.
    head_bytes: usize,
    flood_guard: LinkFloodGuard,
    /// Counts streams that the peer cancelled right after opening them.
    rapid_reset_guard: LinkFloodGuard,
    pings: VecDeque<u64>,
    next_ping: u64,
    drain: LinkDrain,
    /// The id in the peer's GOAWAY. The peer does not process streams above it.
    peer_goaway_id: Option<u32>,
    /// The peer's latest certificate proof, until it is taken.
    peer_certificate: Option<Bytes>,
    certificate_waiter: Option<Waker>,
    interrupted_exchanges: u32,
    /// See `grant_early_credit`.
    has_early_credit: bool,
    error: Option<LinkError>,
}

/// The progress of this side's graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkDrain {
    Open,
    /// The client was asked to open no more streams. The reply to this PING proves that it knows.
    Announced(u64),
    /// Streams above this id are dropped.
    Final(u32),
}

impl Connection {
    /// Creates a link with its SETTINGS queued.
    pub fn new(role: Role, limits: Limits) -> Self {
        let local_settings = limits.settings();
        let mut connection = Self {
            role,
            limits,
            local_settings,
            peer_settings: Settings::FLOOR,
            has_peer_settings: false,
            settings_waiters: Vec::new(),
            heard_at: None,
            asked_at: None,
            decoder: Decoder::default(),
            streams: HashMap::new(),
            ready: VecDeque::new(),
            stalled: Vec::new(),
            control: BytesMut::new(),
            pending_opens: Vec::new(),
            last_stream_id: 0,
            last_opened_id: 0,
            active: 0,
            send_window: Settings::FLOOR.connection_window,
            recv_window: local_settings.connection_window,
            unread: 0,
            backlog: VecDeque::new(),
            acceptor: None,
            drain_waiter: None,
            bulk: 0,
            bulk_checked_at: None,
            head_bytes: 0,
            flood_guard: LinkFloodGuard::default(),
            rapid_reset_guard: LinkFloodGuard::default(),
            pings: VecDeque::new(),
            next_ping: 1,
            drain: LinkDrain::Open,
            peer_goaway_id: None,
            peer_certificate: None,
            certificate_waiter: None,
            interrupted_exchanges: 0,
            has_early_credit: false,
            error: None,
        };
        connection.control(&Frame::Settings(local_settings));
        connection
    }

    /// Processes bytes from the peer, which may be split anywhere. `now` must be monotonic.
    ///
    /// # Errors
    /// Fails on a protocol violation or an error GOAWAY. The link is then over: send whatever
    /// `output` still produces, and close it.
    pub fn input(&mut self, now: Instant, mut bytes: &[u8]) -> Result<(), LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.recheck_bulk(now);
        self.heard_at = Some(now);
        if self.asked_at.take().is_some() {
            self.wake_settings_waiters();
        }
        loop {
            let step = match self.decoder.next(&mut bytes, &self.local_settings) {
                Ok(None) => return Ok(()),
                Ok(Some(frame)) => self.handle_frame(now, frame),
                Err(error) => Err(error),
            };
            if let Err(error) = step {
                self.end(error.clone());
                return Err(error);
            }
        }
    }

    /// Ends the link. Does nothing if it has already ended.
    ///
    /// Every open stream gets `error`, or `LinkError::Draining` if its OPEN was never sent, in
    /// which case it can be retried elsewhere. The peer gets a GOAWAY with the error's code, unless
    /// it sent one itself.
    pub fn end(&mut self, error: LinkError) {
        if self.error.is_some() {
            return;
        }
        // These streams may be retried elsewhere, so the peer must never see them.
        while let Some((_, range)) = self.pending_opens.pop() {
            self.remove_control_bytes(range);
        }
        if !matches!(error, LinkError::GoneAway(_)) {
            let last = if self.role == Role::Server { self.last_opened_id } else { 0 };
            self.control(&Frame::GoAway { last, code: error.code() });
        }
        self.error = Some(error.clone());
        let open: Vec<u32> =
            self.streams.iter().filter(|(_, s)| s.active).map(|(id, _)| *id).collect();
        for id in open {
            let unsent = self.role == Role::Client && id > self.last_opened_id;
            let is_exchange = self.streams.get(&id).is_some_and(|stream| !stream.raw);
            self.interrupted_exchanges += u32::from(is_exchange && !unsent);
            self.close_stream(id, if unsent { &LinkError::Draining } else { &error });
        }
        self.ready.clear();
        self.stalled.clear();
        self.wake_settings_waiters();
        self.wake_acceptor();
        self.wake_drain_waiter();
    }

    pub(crate) fn grant_early_credit(&mut self) {
        self.has_early_credit = true;
    }

    pub(crate) fn interrupted_exchanges(&self) -> u32 {
        self.interrupted_exchanges
    }

    pub(crate) fn last_opened_id(&self) -> u32 {
        self.last_opened_id
    }

    /// Returns whether a stream above `id` is open and has no response yet.
    pub(crate) fn awaits_response_above(&self, id: u32) -> bool {
        self.role == Role::Client
            && self.last_opened_id > id
            && self.streams.iter().any(|(own, s)| *own > id && s.active && !s.recv.head_received)
    }

    /// Wakes the tasks of all byte streams.
    pub(crate) fn wake_raw_streams(&mut self) {
        self.streams.values_mut().filter(|stream| stream.raw).for_each(|stream| stream.wake());
    }

    pub(crate) fn send_state(&self, id: u32) -> SendState {
        let stream = self.streams.get(&id);
        SendState {
            has_sent_end: stream.is_some_and(|stream| stream.send.tail == SendTail::Sent),
            has_failed: stream.is_none_or(|stream| stream.error.is_some()),
            unsent: stream.map_or(0, |stream| stream.send.queued_payload_len()),
        }
    }

    /// Returns the bytes that have arrived and have not been read.
    pub(crate) fn unread(&self) -> u32 {
        self.unread
    }

    /// Changes to the windows for a long round trip.
    pub(crate) fn widen(&mut self) {
        let Limits { stream_window_max, connection_window, unread_max, .. } =
            Limits::long_distance();
        self.limits = Limits { stream_window_max, connection_window, unread_max, ..self.limits };
        self.local_settings.connection_window = connection_window;
        self.has_early_credit = true;
        self.acknowledge();
    }

    /// Makes a client open no more streams, and fails those above `established_id` that have no
    /// response yet with `cause`. A server does nothing, because only the client can retry.
    pub(crate) fn abandon_new_streams(&mut self, established_id: u32, cause: &LinkError) {
        if self.role == Role::Server {
            return;
        }
        let new =
            self.streams.iter().filter(|(id, s)| **id > established_id && !s.recv.head_received);
        for id in new.map(|(id, _)| *id).collect::<Vec<_>>() {
            let is_unsent = id > self.last_opened_id;
            self.reset_with(
                id,
                Code::TIMEOUT,
                if is_unsent { &LinkError::Draining } else { cause },
            );
        }
        self.shutdown();
    }

    /// Starts a graceful shutdown: no new streams are accepted, and open ones finish.
    pub fn shutdown(&mut self) {
        if self.drain != LinkDrain::Open || self.error.is_some() {
            return;
        }
        match self.role {
            Role::Client => {
                self.drain = LinkDrain::Final(0);
                self.control(&Frame::GoAway { last: 0, code: Code::DONE });
            }
            Role::Server => {
                self.control(&Frame::GoAway { last: u32::MAX, code: Code::DONE });
                self.drain = LinkDrain::Announced(self.push_ping());
            }
        }
        self.wake_drain_waiter();
    }

    /// Sends a PING, unless too many are already unacknowledged.
    pub fn ping(&mut self) {
        if self.error.is_none() && self.pings.len() < PINGS_MAX {
            self.push_ping();
        }
    }

    /// Returns whether a PING is unacknowledged.
    pub fn awaits_pong(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Returns the number of open streams.
    pub fn active(&self) -> u32 {
        self.active
    }

    /// Returns whether the peer's SETTINGS have arrived.
    pub fn greeted(&self) -> bool {
        self.has_peer_settings
    }

    /// Returns whether the peer has announced minor version 1 or later.
    pub fn is_extended(&self) -> bool {
        self.peer_settings.is_extended()
    }

    /// Ready once the peer's SETTINGS have arrived or the link has ended.
    pub(crate) fn poll_peer_settings(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.wait_for_peer(self.has_peer_settings, cx)
    }

    /// Asks for a sign of life, unless input has arrived within `RECENT_INPUT`. Returns when the
    /// first question that has no reply was asked.
    pub(crate) fn ask_for_input(&mut self, now: Instant) -> Option<Instant> {
        if self.heard_at.is_some_and(|at| now.saturating_duration_since(at) < RECENT_INPUT) {
            return None;
        }
        if !self.awaits_pong() {
            self.ping();
        }
        Some(*self.asked_at.get_or_insert(now))
    }

    /// Is ready once the question of `asked_at` has a reply, or the link has ended.
    pub(crate) fn poll_input(&mut self, asked_at: Instant, cx: &Context<'_>) -> Poll<()> {
        self.wait_for_peer(self.asked_at != Some(asked_at), cx)
    }

    fn wait_for_peer(&mut self, is_done: bool, cx: &Context<'_>) -> Poll<()> {
        if is_done || self.error.is_some() {
            return Poll::Ready(());
        }
        if !self.settings_waiters.iter().any(|waker| waker.will_wake(cx.waker())) {
            self.settings_waiters.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn wake_settings_waiters(&mut self) {
        std::mem::take(&mut self.settings_waiters).into_iter().for_each(Waker::wake);
    }

    /// Returns whether the link accepts no new streams.
    pub fn draining(&self) -> bool {
        self.drain != LinkDrain::Open || self.peer_goaway_id.is_some() || self.error.is_some()
    }

    /// Ready once the link accepts no new streams, whichever side decided that. Only one task may
    /// wait at a time.
    pub fn poll_draining(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.draining() {
            return Poll::Ready(());
        }
        self.drain_waiter = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns the link's load.
    pub fn load(&self) -> Load {
        let max = self.peer_settings.streams_max;
        let by_heads = self.head_bytes as u64 * u64::from(max) / HEADS_MAX as u64;
        Load {
            open: !self.draining() && self.last_stream_id < u32::MAX - 1,
            streams: self.active.max(u32::try_from(by_heads).unwrap_or(max)),
            streams_max: max,
            bulk: self.bulk,
        }
    }

    /// Returns whether only closing is left to do, because the link has drained or failed.
    pub fn finished(&self) -> bool {
        let is_drained = match self.drain {
            LinkDrain::Final(_) => true,
            LinkDrain::Open | LinkDrain::Announced(_) => self.peer_goaway_id.is_some(),
        };
        self.error.is_some() || (is_drained && self.active == 0)
    }

    /// Returns the link's error, if it failed.
    pub fn error(&self) -> Option<&LinkError> {
        self.error.as_ref()
    }

    /// Polls for the next stream that the peer opened. Yields `None` once the link has ended.
    pub fn poll_accept(&mut self, cx: &Context<'_>) -> Poll<Option<(u32, Open)>> {
        while let Some((id, open)) = self.backlog.pop_front() {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            if stream.error.is_none() {
                return Poll::Ready(Some((id, open)));
            }
            self.forget(id); // The stream was cancelled before it was accepted.
        }
        if self.finished() {
            return Poll::Ready(None);
        }
        self.acceptor = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Refuses all queued and future streams, because the acceptor is gone.
    pub fn refuse_all(&mut self) {
        self.limits.backlog_max = 0;
        while let Some((id, _)) = self.backlog.pop_front() {
            self.reset(id, Code::REFUSED);
            self.forget(id);
        }
    }

    /// Resets a stream in both directions and sends `code` to the peer. Does nothing if it has
    /// already ended.
    pub fn reset(&mut self, id: u32, code: Code) {
        self.reset_with(id, code, &LinkError::Ended(code));
    }

    /// Like `reset`, with `error` for the stream's local handles.
    fn reset_with(&mut self, id: u32, code: Code, error: &LinkError) {
        let Some(stream) = self.streams.get(&id) else { return };
        if stream.is_finished() {
            return;
        }
        if let Ok(at) = self.pending_opens.binary_search_by_key(&id, |(open, _)| *open) {
            let (_, range) = self.pending_opens.remove(at);
            for (_, later_range) in self.pending_opens.iter_mut().skip(at) {
                *later_range = later_range.start - range.len()..later_range.end - range.len();
            }
            self.remove_control_bytes(range);
        } else if id <= self.last_opened_id && self.error.is_none() {
            self.control(&Frame::Reset { stream: id, code });
            self.flood_guard.earn(4); // Allow for frames in transit to the closed stream.
        }
        self.close_stream(id, error);
    }

    /// Releases the sending half of a stream. If that half is not ended, the stream is aborted.
    pub fn release_send(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.send.released = true;
        if stream.send.tail == SendTail::Open {
            let code = match self.role {
                Role::Client => Code::CANCELLED,
                Role::Server if stream.send.head_sent => Code::BROKEN,
                Role::Server => Code::INTERNAL,
            };
            self.break_off(id, code);
        }
        self.update_stream(id);
    }

    /// Releases the receiving half of a stream. On a client, this cancels a stream that has not
    /// ended. On a server, further data is discarded, and the end of the response ends the stream.
    pub fn release_recv(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.recv.released = true;
        let dropped = stream.recv.data.clear();
        stream.recv.heads = Fifo::default();
        stream.recv.trailers = None;
        let cancel = self.role == Role::Client && !stream.recv.ended;
        self.release_unread(dropped);
        if cancel {
            self.reset(id, Code::CANCELLED);
        }
        self.update_stream(id);
    }

    /// Updates the link after a stream's state changed: sends DONE to a peer whose data is no
    /// longer wanted, adjusts the counts, and removes a stream that has no handles.
    fn update_stream(&mut self, id: u32) {
        let Some(stream) = self.streams.get(&id) else { return };
        let response_sent = stream.send.tail == SendTail::Sent && stream.error.is_none();
        if self.role == Role::Server && response_sent && stream.recv.released && !stream.recv.ended
        {
            self.reset(id, Code::DONE);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.active && stream.is_finished() {
            stream.active = false;
            self.active -= 1;
            self.head_bytes -= stream.head_size;
            if std::mem::take(&mut stream.bulk_detector).is_bulk {
                self.bulk -= 1;
            }
            if self.finished() {
                self.wake_acceptor();
            }
        }
        if self.streams.get(&id).is_some_and(|stream| stream.is_removable()) {
            self.streams.remove(&id);
            self.shrink_tables(BUSY_STREAMS_MAX);
        }
    }

    /// Removes a stream that was never accepted, along with its data.
    fn forget(&mut self, id: u32) {
        if let Some(mut stream) = self.streams.remove(&id) {
            debug_assert!(!stream.active, "only a closed stream may be removed");
            self.release_unread(stream.recv.data.clear());
            self.shrink_tables(BUSY_STREAMS_MAX);
        }
    }

    /// Releases the memory of empty tables, for a link that is idle.
    pub fn rest(&mut self) {
        self.shrink_tables(0);
        if self.control.is_empty() {
            (self.control, self.pending_opens) = (BytesMut::new(), Vec::new());
        }
    }

    /// Frees empty tables whose capacity exceeds `max_capacity`. Smaller ones are retained, because a busy
    /// link will soon have new streams.
    fn shrink_tables(&mut self, max_capacity: usize) {
        if !self.streams.is_empty() {
            return;
        }
        let tables = [self.streams.capacity(), self.ready.capacity(), self.stalled.capacity()];
        if tables.iter().any(|capacity| *capacity > max_capacity) {
            // The streams that these ids refer to are gone.
            self.streams = HashMap::new();
            self.ready = VecDeque::new();
            self.stalled = Vec::new();
        }
        if self.backlog.is_empty() && self.backlog.capacity() > max_capacity {
            self.backlog = VecDeque::new();
        }
    }

    /// Marks a stream as failed.
    ///
    /// Some received data stays readable: everything before the peer's END, a partial body that the
    /// application aborted after its head was taken, and on a raw stream everything before the peer
    /// or the link failed, as with a kernel socket.
    fn close_stream(&mut self, id: u32, error: &LinkError) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.is_finished() {
            return;
        }
        stream.error = Some(error.clone());
        stream.send.clear();
        let mut dropped = 0;
        let keep_readable = match error {
            LinkError::Ended(_) => false,
            LinkError::Reset(Code::BROKEN) => stream.raw || stream.recv.heads.is_empty(),
            _ => stream.raw,
        };
        if !stream.recv.ended && !keep_readable {
            dropped = stream.recv.data.clear();
            stream.recv.heads = Fifo::default();
        }
        stream.wake();
        self.release_unread(dropped);
        self.update_stream(id);
    }

    /// Queues a control frame, which is sent before any stream data. Control frames always fit the
    /// peer's limits.
    fn control(&mut self, frame: &Frame) {
        let encoded = frame.encode(&mut self.control, &self.peer_settings);
        debug_assert!(encoded.is_ok(), "control frames fit every peer");
    }

    /// Removes a byte range from `control`.
    fn remove_control_bytes(&mut self, range: Range<usize>) {
        let rest = self.control.len() - range.len();
        self.control.copy_within(range.end.., range.start);
        self.control.truncate(rest);
    }

    /// Returns whether so much control output is pending that no more may be generated.
    fn is_control_backlogged(&self) -> bool {
        self.control.len() >= PENDING_OUTPUT_MAX
    }

    /// Returns whether reading must pause until the peer reads the pending output. Only servers do
    /// this, because two sides that both did could deadlock.
    pub fn is_choked(&self) -> bool {
        self.role == Role::Server && self.is_control_backlogged()
    }

    fn push_ping(&mut self) -> u64 {
        let value = self.next_ping;
        self.next_ping += 1;
        self.pings.push_back(value);
        self.control(&Frame::Ping(value));
        value
    }

    fn wake_drain_waiter(&mut self) {
        if let Some(waker) = self.drain_waiter.take() {
            waker.wake();
        }
    }

    fn wake_acceptor(&mut self) {
        if let Some(waker) = self.acceptor.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests;
