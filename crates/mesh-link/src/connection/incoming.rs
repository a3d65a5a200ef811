//! Handles incoming frames, validating each against the current state, and returns credit as data
//! is read.

use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http::StatusCode;
use mesh_http::message::Fields;

use super::{Chunk, Connection, LinkDrain, Role};
use crate::error::{Code, LinkError};
use crate::frame::{DATA, Frame, GOAWAY, HEAD, OPEN, PONG, RESET, SETTINGS, TRAILERS, WINDOW};
use crate::head::{Open, ResponseHead};
use crate::limits::{
    BULK_SPAN, EARLY_CREDIT_SHARED, EARLY_WINDOW_MAX, HEADS_MAX, INTERIM_HEADS_MAX,
    INTERIM_QUEUED_BYTES_MAX, INTERIM_QUEUED_MAX, OVERCOMMIT, UNREAD_PRESSURE_BYTES,
    WINDOW_FOR_ALL, WINDOW_MAX,
};
use crate::settings::Settings;
use crate::stream::Stream;

impl Connection {
    pub(super) fn handle_frame(&mut self, now: Instant, frame: Frame) -> Result<(), LinkError> {
        if !self.has_peer_settings && !matches!(frame, Frame::Settings(_)) {
            return Err(LinkError::Malformed("first frame is not SETTINGS"));
        }
        match frame {
            Frame::Settings(settings) => self.on_settings(settings),
            Frame::Open { stream, end, open } => self.on_open(now, stream, end, open),
            Frame::Head { stream, end, head } => self.on_head(now, stream, end, head),
            Frame::Data { stream, end, data } => self.on_data(now, stream, end, data),
            Frame::Trailers { stream, trailers } => self.on_trailers(now, stream, trailers),
            Frame::Reset { stream, code } => self.on_reset(now, stream, code),
            Frame::Window { stream, credit } => self.on_window(now, stream, credit),
            Frame::Ping(value) => {
                self.quiet(now)?;
                self.control(&Frame::Pong(value));
                Ok(())
            }
            Frame::Pong(value) => self.on_pong(value),
            Frame::GoAway { last, code } => self.on_goaway(now, last, code),
            Frame::Ignored => self.quiet(now).map(|()| self.on_extension()),
        }
    }

    /// Periodically rechecks whether bulk streams still qualify, because an idle one receives no
    /// frame that would update it.
    pub(super) fn recheck_bulk(&mut self, now: Instant) {
        let is_recent = |at| now.saturating_duration_since(at) < BULK_SPAN;
        if self.bulk == 0 || self.bulk_checked_at.is_some_and(is_recent) {
            return;
        }
        self.bulk_checked_at = Some(now);
        for stream in self.streams.values_mut().filter(|stream| stream.bulk_detector.is_bulk) {
            self.bulk = self.bulk.saturating_add_signed(stream.bulk_detector.count(now, 0));
        }
    }

    fn on_settings(&mut self, settings: Settings) -> Result<(), LinkError> {
        if self.has_peer_settings {
            return Err(LinkError::State { kind: SETTINGS, stream: 0 });
        }
        self.has_peer_settings = true;
        self.wake_settings_waiters();
        // Frames already sent were counted against the minimum settings, and no peer announces
        // less.
        let window_increase = settings.stream_window - self.peer_settings.stream_window;
        self.send_window += settings.connection_window - self.peer_settings.connection_window;
        self.peer_settings = settings;
        for stream in self.streams.values_mut() {
            stream.send.window += window_increase;
        }
        let mut ids: Vec<u32> = self.streams.keys().copied().collect();
        ids.sort_unstable(); // OPENs are sent in order.
        for id in ids {
            self.schedule(id);
        }
        self.unstall();
        Ok(())
    }

    fn on_open(&mut self, now: Instant, id: u32, end: bool, open: Open) -> Result<(), LinkError> {
        if self.role != Role::Server {
            return Err(LinkError::State { kind: OPEN, stream: id });
        }
        if id <= self.last_opened_id || id == u32::MAX {
            let expected = "an id above all before and below 4294967295";
            return Err(LinkError::StreamId { kind: OPEN, found: id, expected });
        }
        self.last_opened_id = id;
        self.flood_guard.earn(1); // For its early credit.
        if matches!(self.drain, LinkDrain::Final(_)) {
            return Ok(()); // The final GOAWAY, which is in transit, tells the client.
        }
        let head_size = open.size();
        let full = self.active >= self.local_settings.streams_max
            || self.backlog.len() >= self.limits.backlog_max;
        if full {
            self.quiet(now)?;
        }
        // Exceeding the head budget is not a flood, because a client may track only the number of
        // streams.
        if full || self.head_bytes.saturating_add(head_size) > HEADS_MAX {
            self.control(&Frame::Reset { stream: id, code: Code::REFUSED });
            return Ok(());
        }
        let tcp = matches!(open, Open::Tcp(_));
        let mut stream =
            Stream::new(tcp, self.peer_settings.stream_window, self.local_settings.stream_window);
        stream.opened_at = Some(now);
        stream.head_size = head_size;
        stream.recv.head_received = true;
        stream.recv.ended = end;
        self.streams.insert(id, Box::new(stream));
        self.active += 1;
        self.head_bytes += head_size;
        if !end {
            self.credit_early(id);
        }
        self.backlog.push_back((id, open));
        self.wake_acceptor();
        Ok(())
    }

    fn on_head(
        &mut self, now: Instant, id: u32, end: bool, head: ResponseHead,
    ) -> Result<(), LinkError> {
        if self.role != Role::Client {
            return Err(LinkError::State { kind: HEAD, stream: id });
        }
        // If both sides are extended, an application may send any number of interim responses, and
        // that must never end the link.
        let is_counted = !(self.local_settings.is_extended() && self.peer_settings.is_extended());
        if head.informational() && is_counted {
            self.quiet(now)?;
        } else if head.informational() {
            self.flood_guard.earn(1);
        }
        let Some(stream) = self.receiving_stream(now, id, HEAD)? else { return Ok(()) };
        let misplaced = stream.recv.head_received
            || (head.informational()
                && (end || (is_counted && stream.interim_count >= INTERIM_HEADS_MAX)))
            || (stream.tcp && head != ResponseHead::connected());
        if misplaced {
            return Err(LinkError::State { kind: HEAD, stream: id });
        }
        let waiting = &stream.recv.heads;
        let bytes = || waiting.iter().map(|head| head.fields.size()).sum::<usize>();
        if head.informational()
            && (waiting.len() >= INTERIM_QUEUED_MAX || bytes() > INTERIM_QUEUED_BYTES_MAX)
        {
            return Ok(());
        }
        stream.interim_count = stream.interim_count.saturating_add(head.informational().into());
        stream.recv.head_received = !head.informational();
        stream.recv.ended = end;
        stream.raw |= head.status == StatusCode::SWITCHING_PROTOCOLS;
        stream.recv.heads.push_back(head);
        stream.recv.wake();
        self.update_stream(id);
        Ok(())
    }

    fn on_data(&mut self, now: Instant, id: u32, end: bool, data: Bytes) -> Result<(), LinkError> {
        let len = spend(&mut self.recv_window, 0, &data)?;
        let Some(stream) = self.receiving_stream(now, id, DATA)? else {
            self.credit_connection();
            return Ok(());
        };
        if !stream.recv.head_received {
            return Err(LinkError::State { kind: DATA, stream: id });
        }
        spend(&mut stream.recv.window, id, &data)?;
        stream.recv.ended = end;
        let bulk_delta = stream.bulk_detector.count(now, len);
        let buffered = if stream.recv.released { 0 } else { len };
        if buffered > 0 {
            stream.recv.data.push(data);
        }
        stream.recv.wake();
        self.unread = self.unread.saturating_add(buffered);
        self.bulk = self.bulk.saturating_add_signed(bulk_delta);
        self.flood_guard.earn(1);
        self.credit_connection();
        self.update_stream(id);
        Ok(())
    }

    fn on_trailers(&mut self, now: Instant, id: u32, trailers: Fields) -> Result<(), LinkError> {
        // Trailer bytes beyond the size that every agent accepts count against the head budget.
        let excess = trailers.size().saturating_sub(Settings::FLOOR.head_max as usize);
        let fits = excess == 0 || self.head_bytes.saturating_add(excess) <= HEADS_MAX;
        let Some(stream) = self.receiving_stream(now, id, TRAILERS)? else { return Ok(()) };
        if stream.tcp || !stream.recv.head_received {
            return Err(LinkError::State { kind: TRAILERS, stream: id });
        }
        if !fits {
            self.reset(id, Code::BROKEN);
            return Ok(());
        }
        let excess = if stream.active { excess } else { 0 };
        stream.head_size += excess;
        stream.recv.ended = true;
        if !stream.recv.released {
            stream.recv.trailers = Some(trailers);
        }
        stream.recv.wake();
        self.head_bytes += excess;
        self.update_stream(id);
        Ok(())
    }

    fn on_reset(&mut self, now: Instant, id: u32, code: Code) -> Result<(), LinkError> {
        self.check_opened(id, RESET)?;
        let rapid_reset = self.limits.rapid_reset;
        let is_rapid_reset = self.streams.get(&id).is_none_or(|stream| {
            stream.opened_at.is_some_and(|at| now.duration_since(at) < rapid_reset)
        });
        if is_rapid_reset {
            self.rapid_reset_guard.tick(now, self.limits.resets_max, self.limits.quiet_period)?;
        }
        self.close_stream(id, &LinkError::Reset(code));
        Ok(())
    }

    fn on_window(&mut self, now: Instant, id: u32, credit: u32) -> Result<(), LinkError> {
        self.quiet(now)?;
        let bad = LinkError::BadCredit { stream: id, credit };
        let window = if id == 0 {
            &mut self.send_window
        } else {
            self.check_opened(id, WINDOW)?;
            match self.streams.get_mut(&id) {
                Some(stream) => {
                    if stream.active {
                        // The credit shows how much the reader consumed, unless it is early.
                        let consumed = credit.min(stream.send.uncredited);
                        stream.send.uncredited -= consumed;
                        let bulk_delta = stream.bulk_detector.count(now, consumed);
                        self.bulk = self.bulk.saturating_add_signed(bulk_delta);
                    }
                    &mut stream.send.window
                }
                None if credit == 0 => return Err(bad),
                None => return Ok(()),
            }
        };
        let new_window = window.checked_add(credit).filter(|&w| credit > 0 && w <= WINDOW_MAX);
        *window = new_window.ok_or(bad)?;
        if id == 0 {
            self.unstall();
        } else {
            self.schedule(id);
        }
        Ok(())
    }

    fn on_pong(&mut self, value: u64) -> Result<(), LinkError> {
        if self.pings.pop_front() != Some(value) {
            return Err(LinkError::State { kind: PONG, stream: 0 });
        }
        if self.drain == LinkDrain::Announced(value) {
            let last = self.last_opened_id;
            self.drain = LinkDrain::Final(last);
            self.control(&Frame::GoAway { last, code: Code::DONE });
            if self.finished() {
                self.wake_acceptor();
            }
        }
        Ok(())
    }

    fn on_goaway(&mut self, now: Instant, last: u32, code: Code) -> Result<(), LinkError> {
        if code != Code::DONE {
            return Err(LinkError::GoneAway(code));
        }
        self.quiet(now)?;
        let raised = self.peer_goaway_id.is_some_and(|before| last > before);
        if raised || (self.role == Role::Server && last != 0) {
            let expected = "an id no higher than before, and 0 from a client";
            return Err(LinkError::StreamId { kind: GOAWAY, found: last, expected });
        }
        self.peer_goaway_id = Some(last);
        self.wake_drain_waiter();
        if self.role == Role::Client {
            let refused: Vec<u32> = self.streams.keys().copied().filter(|id| *id > last).collect();
            for id in refused {
                self.close_stream(id, &LinkError::Reset(Code::REFUSED));
            }
        }
        if self.finished() {
            self.wake_acceptor();
        }
        Ok(())
    }

    /// Polls for the next response head, including interim ones.
    pub fn poll_head(
        &mut self, id: u32, cx: &Context<'_>,
    ) -> Poll<Result<ResponseHead, LinkError>> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Err(LinkError::Misuse("stream is gone")));
        };
        if let Some(head) = stream.recv.heads.pop_front() {
            return Poll::Ready(Ok(head));
        }
        if let Some(error) = &stream.error {
            return Poll::Ready(Err(error.clone()));
        }
        if stream.recv.head_received {
            return Poll::Ready(Err(LinkError::Misuse("the final head was taken")));
        }
        stream.recv.park(cx);
        Poll::Pending
    }

    /// Polls for the next part of the body, or `None` after the last. Reading data returns credit.
    pub fn poll_chunk(
        &mut self, id: u32, cx: &Context<'_>,
    ) -> Poll<Option<Result<Chunk, LinkError>>> {
        let Some(stream) = self.streams.get_mut(&id) else { return Poll::Ready(None) };
        if let Some(data) = stream.recv.data.pop() {
            self.credit_stream(id);
            self.release_unread(data.len());
            return Poll::Ready(Some(Ok(Chunk::Data(data))));
        }
        if stream.recv.ended {
            let trailers = stream.recv.trailers.take();
            return Poll::Ready(trailers.map(|trailers| Ok(Chunk::Trailers(trailers))));
        }
        if let Some(error) = &stream.error {
            return Poll::Ready(Some(Err(error.clone())));
        }
        stream.recv.reader_starved = true;
        stream.recv.park(cx);
        Poll::Pending
    }

    /// Returns whether the whole body has arrived, read or not.
    pub fn arrived(&self, id: u32) -> bool {
        self.streams.get(&id).is_none_or(|stream| stream.recv.ended)
    }

    /// Returns whether the whole body has been read.
    pub fn drained(&self, id: u32) -> bool {
        self.streams.get(&id).is_none_or(|stream| {
            let recv = &stream.recv;
            recv.ended && recv.data.len() == 0 && recv.trailers.is_none()
        })
    }

    /// Accounts for `bytes` that left the receive buffers.
    pub(super) fn release_unread(&mut self, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        debug_assert!(bytes <= self.unread, "released more bytes than were counted");
        self.unread = self.unread.saturating_sub(bytes);
    }

    /// Replenishes a stream's window.
    ///
    /// The window grows if the reader keeps up, meaning that it found nothing to read since the
    /// last update. Every reader may grow to two batches, so that one is in transit while it
    /// handles the other. Bulk streams share the unread budget, and under memory pressure each gets
    /// only the initial window.
    fn credit_stream(&mut self, id: u32) {
        let pressure_threshold = self.pressure_threshold();
        let under_pressure = self.unread >= pressure_threshold;
        let streams = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
        let even_share = self.limits.unread_max.saturating_mul(OVERCOMMIT) / streams.max(1);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let recv = &mut stream.recv;
        if stream.error.is_some() || recv.credit_due(recv.target_window).is_none() {
            return;
        }
        let initial = self.local_settings.stream_window;
        let share = even_share.min(pressure_threshold / self.bulk.max(1));
        let max_window = self.limits.stream_window_max.min(share).clamp(initial, WINDOW_MAX);
        let keeps_up = std::mem::take(&mut recv.reader_starved);
        if !under_pressure && (keeps_up || recv.target_window < WINDOW_FOR_ALL) {
            recv.target_window = recv.target_window.saturating_mul(2);
        }
        recv.target_window = recv.target_window.min(max_window);
        let target = if under_pressure { initial } else { recv.target_window };
        if let Some(credit) = recv.credit_due(target) {
            recv.window += credit;
            self.control(&Frame::Window { stream: id, credit });
        }
    }

    fn pressure_threshold(&self) -> u32 {
        let max = self.limits.unread_max;
        UNREAD_PRESSURE_BYTES.clamp(max / 8, max / 2)
    }

    /// Gives the new stream `id` its share of the early credit. An older peer would count that as a flood.
    pub(super) fn credit_early(&mut self, id: u32) {
        if !self.has_early_credit
            || self.peer_settings.minor < 2
            || self.unread >= self.pressure_threshold()
        {
            return;
        }
        let window = EARLY_WINDOW_MAX.min(EARLY_CREDIT_SHARED / self.active.max(1));
        let Some(stream) = self.streams.get_mut(&id).filter(|it| it.recv.window < window) else {
            return;
        };
        let credit = window - stream.recv.window;
        (stream.recv.window, stream.recv.target_window) = (window, window);
        self.control(&Frame::Window { stream: id, credit });
    }

    /// Replenishes the connection window as bytes arrive, so that stalled readers block only
    /// themselves. The windows of their streams limit the memory.
    fn credit_connection(&mut self) {
        let due = self.connection_credit_due();
        let starved =
            self.recv_window < self.local_settings.data_max && due >= self.local_settings.data_max;
        if due >= self.local_settings.connection_window / 2 || starved {
            self.acknowledge();
        }
    }

    /// Returns all connection credit that is due, which shows the peer that its data arrives.
    pub(crate) fn acknowledge(&mut self) {
        let credit = self.connection_credit_due();
        if credit > 0 && self.error.is_none() {
            self.recv_window += credit;
            self.control(&Frame::Window { stream: 0, credit });
        }
    }

    fn connection_credit_due(&self) -> u32 {
        self.local_settings.connection_window.saturating_sub(self.recv_window)
    }

    /// Returns the stream that a frame is for, or `None` if it was closed locally while the frame
    /// was in transit.
    fn receiving_stream(
        &mut self, now: Instant, id: u32, kind: u8,
    ) -> Result<Option<&mut Stream>, LinkError> {
        self.check_opened(id, kind)?;
        let live = self.streams.get(&id).is_some_and(|stream| stream.error.is_none());
        if !live {
            if kind != DATA {
                self.quiet(now)?; // DATA is limited by the connection window instead.
            }
            return Ok(None);
        }
        let stream = self.streams.get_mut(&id).map(Box::as_mut);
        if stream.as_ref().is_some_and(|stream| stream.recv.ended) {
            return Err(LinkError::State { kind, stream: id });
        }
        Ok(stream)
    }

    fn check_opened(&self, id: u32, kind: u8) -> Result<(), LinkError> {
        if id > self.last_opened_id {
            return Err(LinkError::State { kind, stream: id });
        }
        Ok(())
    }

    fn quiet(&mut self, now: Instant) -> Result<(), LinkError> {
        self.flood_guard.tick(now, self.limits.quiet_max, self.limits.quiet_period)
    }
}

/// Deducts the data's length from a window.
fn spend(window: &mut u32, stream: u32, data: &Bytes) -> Result<u32, LinkError> {
    let exceeded = LinkError::WindowExceeded { stream, found: data.len(), window: *window };
    let len = u32::try_from(data.len()).map_err(|_| exceeded.clone())?;
    *window = window.checked_sub(len).ok_or(exceeded)?;
    Ok(len)
}
