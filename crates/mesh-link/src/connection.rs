//! The state machine of one link, client or server: bytes in, bytes out, no I/O and no clock.
//!
//! Ephemeral state. Whoever waits parks a waker here; everything else is plain data. Frames are
//! taken in by `incoming`, put out by `outgoing`; this file holds the link as a whole.

mod flood_guard;
mod incoming;
mod outgoing;

use std::collections::VecDeque;
use std::ops::Range;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use flood_guard::Quiet;
use hashbrown::HashMap;
use mesh_http::message::{Fields, Fifo};

use crate::error::{Code, LinkError};
use crate::frame::{Decoder, Frame};
use crate::head::Open;
use crate::limits::{BUSY_STREAMS_MAX, HEADS_MAX, Limits, OWED_MAX, PINGS_MAX};
use crate::settings::Settings;
use crate::stream::{Stream, Tail};

/// Which end of the link this is. Only clients open streams.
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
    /// The last part, if there is one.
    Trailers(Fields),
}

/// How busy a link is, for whoever chooses among several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// Whether it takes new streams; a full one may later.
    pub open: bool,
    /// Streams open now, or more if their heads fill the link sooner than their number.
    pub streams: u32,
    /// Streams its peer takes at once.
    pub streams_max: u32,
    /// Of those that are open, how many move so much that others wait behind them.
    pub bulk: u32,
}

/// One side of a link.
#[derive(Debug)]
pub struct Connection {
    role: Role,
    limits: Limits,
    ours: Settings,
    /// The peer's, or the floor until they arrive.
    theirs: Settings,
    greeted: bool,
    /// Wait for the peer's SETTINGS.
    greeting: Vec<Waker>,
    decoder: Decoder,
    /// Boxed: the table of a busy link keeps its room between bursts, which so is little.
    streams: HashMap<u32, Box<Stream>>,
    /// Streams with a frame to send, in turn.
    ready: VecDeque<u32>,
    /// Streams that wait for credit of the connection.
    stalled: Vec<u32>,
    /// Encoded frames that go before any body's.
    control: BytesMut,
    /// The OPENs among them, in order: what is cancelled before it left is taken back.
    opens: Vec<(u32, Range<usize>)>,
    /// Highest id given (client) or seen (server).
    last: u32,
    /// Highest id whose OPEN left or arrived.
    opened: u32,
    active: u32,
    send_window: u32,
    recv_window: u32,
    unread: u32,
    backlog: VecDeque<(u32, Open)>,
    acceptor: Option<Waker>,
    /// Waits until no new streams are taken.
    retiring: Option<Waker>,
    /// Open streams that move much.
    bulk: u32,
    /// When they were last looked at.
    calmed: Option<Instant>,
    /// Bytes of the heads with which the open streams began.
    heads: usize,
    quiet: Quiet,
    /// Streams that the peer cancelled as soon as they were opened.
    rapid: Quiet,
    pings: VecDeque<u64>,
    next_ping: u64,
    drain: Drain,
    /// The peer's GOAWAY: streams above are not looked at.
    peer_last: Option<u32>,
    over: Option<LinkError>,
}

/// How far this side is with its own retirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    No,
    /// Told the client to open no more; the answer to this ping proves that it knows.
    Noticed(u64),
    /// Streams above are dropped.
    Final(u32),
}

impl Connection {
    /// A fresh link whose SETTINGS wait to be sent.
    pub fn new(role: Role, limits: Limits) -> Self {
        let ours = limits.settings();
        let mut connection = Self {
            role,
            limits,
            ours,
            theirs: Settings::FLOOR,
            greeted: false,
            greeting: Vec::new(),
            decoder: Decoder::default(),
            streams: HashMap::new(),
            ready: VecDeque::new(),
            stalled: Vec::new(),
            control: BytesMut::new(),
            opens: Vec::new(),
            last: 0,
            opened: 0,
            active: 0,
            send_window: Settings::FLOOR.connection_window,
            recv_window: ours.connection_window,
            unread: 0,
            backlog: VecDeque::new(),
            acceptor: None,
            retiring: None,
            bulk: 0,
            calmed: None,
            heads: 0,
            quiet: Quiet::default(),
            rapid: Quiet::default(),
            pings: VecDeque::new(),
            next_ping: 1,
            drain: Drain::No,
            peer_last: None,
            over: None,
        };
        connection.control(&Frame::Settings(ours));
        connection
    }

    /// Takes bytes from the peer, cut anywhere. `now` must not go back.
    ///
    /// # Errors
    /// The peer's violation, or its error GOAWAY. The link is over then: send what
    /// [`Self::output`] still gives and close.
    pub fn input(&mut self, now: Instant, mut bytes: &[u8]) -> Result<(), LinkError> {
        if let Some(error) = &self.over {
            return Err(error.clone());
        }
        self.calm(now);
        loop {
            let step = match self.decoder.next(&mut bytes, &self.ours) {
                Ok(None) => return Ok(()),
                Ok(Some(frame)) => self.take(now, frame),
                Err(error) => Err(error),
            };
            if let Err(error) = step {
                self.end(error.clone());
                return Err(error);
            }
        }
    }

    /// Ends the link: every open stream gets `error` (or, if its OPEN never left,
    /// [`LinkError::Draining`], after which it may be opened elsewhere), the peer a GOAWAY with its code unless it
    /// sent one itself. Does nothing if the link is over already.
    pub fn end(&mut self, error: LinkError) {
        if self.over.is_some() {
            return;
        }
        // they may be opened elsewhere: the peer must not see them any more
        while let Some((_, place)) = self.opens.pop() {
            self.take_back(place);
        }
        if !matches!(error, LinkError::GoneAway(_)) {
            let last = if self.role == Role::Server { self.opened } else { 0 };
            self.control(&Frame::GoAway { last, code: error.code() });
        }
        self.over = Some(error.clone());
        let open: Vec<u32> =
            self.streams.iter().filter(|(_, s)| s.active).map(|(id, _)| *id).collect();
        for id in open {
            let unsent = self.role == Role::Client && id > self.opened;
            self.close_stream(id, if unsent { &LinkError::Draining } else { &error });
        }
        self.ready.clear();
        self.stalled.clear();
        self.wake_greeting();
        self.wake_acceptor();
        self.wake_retiring();
    }

    /// Retires the link: no new streams, those that are open finish.
    pub fn shutdown(&mut self) {
        if self.drain != Drain::No || self.over.is_some() {
            return;
        }
        match self.role {
            Role::Client => {
                self.drain = Drain::Final(0);
                self.control(&Frame::GoAway { last: 0, code: Code::DONE });
            }
            Role::Server => {
                self.control(&Frame::GoAway { last: u32::MAX, code: Code::DONE });
                self.drain = Drain::Noticed(self.push_ping());
            }
        }
        self.wake_retiring();
    }

    /// Asks the peer for a sign of life, unless it owes too many already.
    pub fn ping(&mut self) {
        if self.over.is_none() && self.pings.len() < PINGS_MAX {
            self.push_ping();
        }
    }

    /// Whether the peer owes an answer to a PING.
    pub fn awaits_pong(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Streams open between both sides.
    pub fn active(&self) -> u32 {
        self.active
    }

    /// Whether the peer's SETTINGS arrived.
    pub fn greeted(&self) -> bool {
        self.greeted
    }

    /// Whether the peer has announced minor version 1 or later.
    pub fn is_extended(&self) -> bool {
        self.theirs.is_extended()
    }

    /// Waits until the peer's SETTINGS arrived, or the link is over.
    pub(crate) fn poll_greeted(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.greeted || self.over.is_some() {
            return Poll::Ready(());
        }
        if !self.greeting.iter().any(|waker| waker.will_wake(cx.waker())) {
            self.greeting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn wake_greeting(&mut self) {
        std::mem::take(&mut self.greeting).into_iter().for_each(Waker::wake);
    }

    /// Whether the link takes no new streams.
    pub fn draining(&self) -> bool {
        self.drain != Drain::No || self.peer_last.is_some() || self.over.is_some()
    }

    /// Waits until the link takes no new streams, by whoever's will. One task at a time may wait.
    pub fn poll_draining(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.draining() {
            return Poll::Ready(());
        }
        self.retiring = Some(cx.waker().clone());
        Poll::Pending
    }

    /// How busy it is.
    pub fn load(&self) -> Load {
        let max = self.theirs.streams_max;
        let by_heads = self.heads as u64 * u64::from(max) / HEADS_MAX as u64;
        Load {
            open: !self.draining() && self.last < u32::MAX - 1,
            streams: self.active.max(u32::try_from(by_heads).unwrap_or(max)),
            streams_max: max,
            bulk: self.bulk,
        }
    }

    /// Whether nothing is left to do but to close: retired and empty, or broken.
    pub fn finished(&self) -> bool {
        let retired = match self.drain {
            Drain::Final(_) => true,
            Drain::No | Drain::Noticed(_) => self.peer_last.is_some(),
        };
        self.over.is_some() || (retired && self.active == 0)
    }

    /// Why the link is over, if it is and was not simply retired.
    pub fn error(&self) -> Option<&LinkError> {
        self.over.as_ref()
    }

    /// The next stream the peer opened; none once the link is over.
    pub fn poll_accept(&mut self, cx: &Context<'_>) -> Poll<Option<(u32, Open)>> {
        while let Some((id, open)) = self.backlog.pop_front() {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            if stream.failed.is_none() {
                return Poll::Ready(Some((id, open)));
            }
            self.forget(id); // cancelled before anyone saw it
        }
        if self.finished() {
            return Poll::Ready(None);
        }
        self.acceptor = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Nobody accepts streams any more: those that wait and those to come are refused.
    pub fn refuse_all(&mut self) {
        self.limits.backlog_max = 0;
        while let Some((id, _)) = self.backlog.pop_front() {
            self.reset(id, Code::REFUSED);
            self.forget(id);
        }
    }

    /// Ends one stream both ways, telling the peer `code`. Nothing happens to one that is over.
    pub fn reset(&mut self, id: u32, code: Code) {
        let Some(stream) = self.streams.get(&id) else { return };
        if stream.over() {
            return;
        }
        if let Ok(at) = self.opens.binary_search_by_key(&id, |(open, _)| *open) {
            let (_, place) = self.opens.remove(at);
            for (_, later) in self.opens.iter_mut().skip(at) {
                *later = later.start - place.len()..later.end - place.len();
            }
            self.take_back(place);
        } else if id <= self.opened && self.over.is_none() {
            self.control(&Frame::Reset { stream: id, code });
            self.quiet.earn(4); // frames under way to a stream that is no more
        }
        self.close_stream(id, &LinkError::Ended(code));
    }

    /// Nobody here sends on the stream any more. One that is not ended breaks off.
    pub fn release_send(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.send.released = true;
        if stream.send.tail == Tail::Open {
            let code = match self.role {
                Role::Client => Code::CANCELLED,
                Role::Server if stream.send.headed => Code::BROKEN,
                Role::Server => Code::INTERNAL,
            };
            self.break_off(id, code);
        }
        self.settle(id);
    }

    /// Nobody here reads the stream any more. At the client that cancels it unless it is ended;
    /// at the server what still comes is dropped, and the end of the answer ends the stream.
    pub fn release_recv(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.recv.released = true;
        let dropped = stream.recv.data.clear();
        stream.recv.heads = Fifo::default();
        stream.recv.trailers = None;
        let cancel = self.role == Role::Client && !stream.recv.ended;
        self.read(dropped);
        if cancel {
            self.reset(id, Code::CANCELLED);
        }
        self.settle(id);
    }

    /// Draws the consequences of a stream's new state: DONE to a peer that sends on in vain,
    /// one stream less, nothing remembered of what nobody holds.
    fn settle(&mut self, id: u32) {
        let Some(stream) = self.streams.get(&id) else { return };
        let answered = stream.send.tail == Tail::Sent && stream.failed.is_none();
        if self.role == Role::Server && answered && stream.recv.released && !stream.recv.ended {
            self.reset(id, Code::DONE);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.active && stream.over() {
            stream.active = false;
            self.active -= 1;
            self.heads -= stream.head_size;
            if std::mem::take(&mut stream.burst).bulk {
                self.bulk -= 1;
            }
            if self.finished() {
                self.wake_acceptor();
            }
        }
        if self.streams.get(&id).is_some_and(|stream| stream.forgettable()) {
            self.streams.remove(&id);
            self.give_back(BUSY_STREAMS_MAX);
        }
    }

    /// Drops a stream that was never handed out, with what it holds.
    fn forget(&mut self, id: u32) {
        if let Some(mut stream) = self.streams.remove(&id) {
            debug_assert!(!stream.active, "only a stream that is over is forgotten");
            self.read(stream.recv.data.clear());
            self.give_back(BUSY_STREAMS_MAX);
        }
    }

    /// The link rests: its tables are given back if they hold nothing.
    pub fn rest(&mut self) {
        self.give_back(0);
        if self.control.is_empty() {
            (self.control, self.opens) = (BytesMut::new(), Vec::new());
        }
    }

    /// Gives tables that hold nothing back, but for those with room for no more than `keep`:
    /// on a busy link the next streams come soon.
    fn give_back(&mut self, keep: usize) {
        if !self.streams.is_empty() {
            return;
        }
        let tables = [self.streams.capacity(), self.ready.capacity(), self.stalled.capacity()];
        if tables.iter().any(|room| *room > keep) {
            // the streams that they name are gone
            self.streams = HashMap::new();
            self.ready = VecDeque::new();
            self.stalled = Vec::new();
        }
        if self.backlog.is_empty() && self.backlog.capacity() > keep {
            self.backlog = VecDeque::new();
        }
    }

    /// Marks a stream as failed. Bytes that came before the peer's END stay readable, and so does what
    /// came of a body before the application behind it broke off, once its head was taken; of a
    /// connection all that came before the peer, or the link, broke off: a kernel does the same.
    fn close_stream(&mut self, id: u32, error: &LinkError) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.over() {
            return;
        }
        stream.failed = Some(error.clone());
        stream.send.clear();
        let mut dropped = 0;
        let stays = match error {
            LinkError::Ended(_) => false,
            LinkError::Reset(Code::BROKEN) => stream.raw || stream.recv.heads.is_empty(),
            _ => stream.raw,
        };
        if !stream.recv.ended && !stays {
            dropped = stream.recv.data.clear();
            stream.recv.heads = Fifo::default();
        }
        stream.wake();
        self.read(dropped);
        self.settle(id);
    }

    /// Encodes a frame that goes before any stream's. Such frames are always within bounds.
    fn control(&mut self, frame: &Frame) {
        let encoded = frame.encode(&mut self.control, &self.theirs);
        debug_assert!(encoded.is_ok(), "control frames fit every peer");
    }

    /// Takes bytes out of `control`.
    fn take_back(&mut self, place: Range<usize>) {
        let rest = self.control.len() - place.len();
        self.control.copy_within(place.end.., place.start);
        self.control.truncate(rest);
    }

    /// Whether so much is to be sent before any body that no more of it may be caused.
    fn owes(&self) -> bool {
        self.control.len() >= OWED_MAX
    }

    /// Whether nothing is to be taken from the peer until it takes what it is owed. Only servers
    /// are so strict: two sides that are would wait for each other.
    pub fn is_choked(&self) -> bool {
        self.role == Role::Server && self.owes()
    }

    fn push_ping(&mut self) -> u64 {
        let value = self.next_ping;
        self.next_ping += 1;
        self.pings.push_back(value);
        self.control(&Frame::Ping(value));
        value
    }

    fn wake_retiring(&mut self) {
        if let Some(waker) = self.retiring.take() {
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
