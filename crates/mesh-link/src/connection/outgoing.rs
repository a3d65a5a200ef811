//! What leaves: opening, queueing, and taking turns.

use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use mesh_http::message::Fields;

use super::{Connection, Role};
use crate::error::{Code, LinkError};
use crate::frame::{DATA, HEAD, OPEN, TRAILERS, put_block, put_header, put_with};
use crate::head::{Opening, ResponseHead, encode_trailers};
use crate::limits::{BATCHES_MAX, INFORMED_MAX, QUEUED_MAX};
use crate::output::Output;
use crate::settings::Settings;
use crate::stream::{Stream, Tail};

impl Connection {
    /// Opens a stream; `end` says that nothing follows.
    ///
    /// # Errors
    /// If this is a server, the link is retired, full or out of ids, or the peer would refuse
    /// the head. Nothing was sent then.
    pub fn open<'a>(&mut self, open: impl Into<Opening<'a>>, end: bool) -> Result<u32, LinkError> {
        let open = open.into();
        if self.role != Role::Client {
            return Err(LinkError::Misuse("only the client opens streams"));
        }
        if self.draining() || self.last == u32::MAX - 1 {
            return Err(LinkError::Draining);
        }
        let max = self.theirs.streams_max;
        if self.active >= max || self.owes() {
            return Err(LinkError::TooManyStreams { max });
        }
        let (id, begin) = (self.last + 1, self.control.len());
        put_with(&mut self.control, (OPEN, end, id), &self.theirs, |out| {
            open.put(out, &self.theirs)
        })?;
        self.opens.push((id, begin..self.control.len()));
        self.last = id;
        let tcp = matches!(open, Opening::Tcp(_));
        let mut stream = Stream::new(tcp, self.theirs.stream_window, self.ours.stream_window);
        stream.head_size = self.control.len() - begin;
        stream.send.headed = true;
        if end {
            stream.send.tail = Tail::Sent;
        }
        self.heads += stream.head_size;
        self.streams.insert(id, Box::new(stream));
        self.active += 1;
        Ok(id)
    }

    /// Sends a head of the answer; after the final one the body may follow.
    ///
    /// # Errors
    /// If the stream failed, has its final head already, or the peer would refuse this one.
    pub fn send_head(&mut self, id: u32, head: &ResponseHead, end: bool) -> Result<(), LinkError> {
        let server = self.role == Role::Server;
        let (is_extended, owes) = (self.ours.is_extended() && self.is_extended(), self.owes());
        let stream = self.sender(id)?;
        if !server || stream.send.headed {
            return Err(LinkError::Misuse("no head is due"));
        }
        if stream.tcp && *head != ResponseHead::connected() {
            return Err(LinkError::Misuse("a TCP stream has no other head than connected"));
        }
        let informs = head.informational();
        if informs && (owes || (!is_extended && stream.informed >= INFORMED_MAX)) {
            return Err(LinkError::Misuse("informational heads are spent"));
        }
        let ends = end && !informs;
        put_with(&mut self.control, (HEAD, ends, id), &self.theirs, |out| {
            head.put(out, &self.theirs)
        })?;
        let stream = self.sender(id)?;
        stream.informed = stream.informed.saturating_add(informs.into());
        stream.raw |= head.status == StatusCode::SWITCHING_PROTOCOLS;
        stream.send.headed = !informs;
        if ends {
            stream.send.tail = Tail::Sent;
            self.settle(id);
        }
        Ok(())
    }

    /// Queues bytes of the body, whatever their number: callers ask [`Self::poll_room`] first.
    ///
    /// # Errors
    /// If the stream failed, was ended, or has no final head yet.
    pub fn send_data(&mut self, id: u32, data: Bytes, end: bool) -> Result<(), LinkError> {
        let stream = self.body_sender(id)?;
        stream.send.push(data);
        if end {
            stream.send.tail = Tail::End;
        }
        self.list(id);
        Ok(())
    }

    /// Ends this side of an HTTP stream with trailers.
    ///
    /// # Errors
    /// As [`Self::send_data`], and if the peer would refuse the trailers.
    pub fn send_trailers(&mut self, id: u32, trailers: &Fields) -> Result<(), LinkError> {
        let payload = encode_trailers(trailers, &self.theirs)?;
        let stream = self.body_sender(id)?;
        if stream.tcp {
            return Err(LinkError::Misuse("a TCP stream has no trailers"));
        }
        stream.send.tail = Tail::Trailers(payload);
        self.list(id);
        Ok(())
    }

    /// Ends a stream whose body broke off. A server does so behind what was said before: it may say
    /// why.
    pub fn break_off(&mut self, id: u32, code: Code) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if self.role == Role::Server && !stream.send.data.is_empty() {
            stream.send.tail = Tail::Reset(code);
        } else {
            self.reset(id, code);
        }
    }

    /// How many bytes the stream may queue, 1 or more; waits while its queue is full.
    pub fn poll_room(&mut self, id: u32, cx: &Context<'_>) -> Poll<Result<usize, LinkError>> {
        let max = self.queue_max(id);
        let stream = match self.body_sender(id) {
            Ok(stream) => stream,
            Err(error) => return Poll::Ready(Err(error)),
        };
        match max.saturating_sub(stream.send.queued) {
            0 => {
                stream.send.park(cx);
                Poll::Pending
            }
            room => Poll::Ready(Ok(room)),
        }
    }

    /// Bytes that the stream may hold. More than usual only of what can leave: one whose reader stalls
    /// has no credit.
    pub fn queue_max(&self, id: u32) -> usize {
        let credit = self.streams.get(&id).map_or(0, |stream| stream.send.window as usize);
        let wanted = credit.min(self.batch_max()).max(self.limits.send_queue);
        wanted.min(QUEUED_MAX / self.active.max(1) as usize)
    }

    /// Bytes that a stream may move at once, if that is more than usual. Only while there are few:
    /// each holds its last batch for as long as its reader stalls.
    pub fn batch_max(&self) -> usize {
        self.limits.write_batch.min(BATCHES_MAX / self.active.max(1) as usize)
    }

    /// Waits until the stream failed, for whoever works on an answer nobody may want.
    pub fn poll_failed(&mut self, id: u32, cx: &Context<'_>) -> Poll<LinkError> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(LinkError::Misuse("stream is gone"));
        };
        if let Some(error) = &stream.failed {
            return Poll::Ready(error.clone());
        }
        stream.send.park(cx);
        Poll::Pending
    }

    /// Whether [`Self::output`] has something to give.
    pub fn has_output(&self) -> bool {
        !self.control.is_empty() || !self.ready.is_empty()
    }

    /// Appends frames until `out` holds a batch or nothing is left that may leave: heads and what is
    /// about the link first, then bodies, whose streams take turns of one frame.
    pub fn output(&mut self, out: &mut impl Output) {
        let buffer = out.buffer();
        if buffer.is_empty() {
            // what was written before is written over: buffers change hands rather than bytes
            std::mem::swap(buffer, &mut self.control);
        } else {
            buffer.extend_from_slice(&self.control);
        }
        self.control.clear();
        self.opens.clear();
        if self.role == Role::Client {
            self.opened = self.last;
        }
        // besides, or heads that come as fast as they leave would keep bodies back
        let full = out.size() + self.limits.write_batch;
        while out.size() < full {
            let Some(id) = self.ready.pop_front() else { break };
            self.emit(id, out);
        }
        // resets that were kept back until their streams' last bytes had left
        out.buffer().extend_from_slice(&self.control);
        self.control.clear();
    }

    /// Moves one frame of the stream to `out`.
    fn emit(&mut self, id: u32, out: &mut impl Output) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.send.listed = false;
        if stream.failed.is_some() {
            return;
        }
        if stream.send.data.is_empty() {
            if let Tail::Reset(code) = stream.send.tail {
                return self.reset(id, code);
            }
            emit_tail(stream, id, out.buffer(), &self.theirs);
        } else if !self.emit_data(id, out) {
            return;
        }
        self.list(id);
        self.settle(id);
    }

    /// Sends as much as one frame and both windows take; says whether that was anything.
    fn emit_data(&mut self, id: u32, out: &mut impl Output) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let send = &mut stream.send;
        if self.send_window == 0 {
            send.listed = true;
            self.stalled.push(id);
            return false;
        }
        let credit = self.theirs.data_max.min(send.window).min(self.send_window);
        let waiting = send.waiting();
        let len = waiting.min(credit as usize);
        let Ok(spent) = u32::try_from(len) else { return false };
        if len == 0 {
            return false;
        }
        let end = len == waiting && send.tail == Tail::End;
        put_header(out.buffer(), DATA, end, id, len);
        send.drain(len, out);
        send.window -= spent;
        self.send_window -= spent;
        if end {
            send.tail = Tail::Sent;
        }
        if send.queued <= self.limits.send_queue / 2 {
            send.wake();
        }
        self.quiet.earn(2); // each is worth a WINDOW of the stream and one of the connection
        true
    }

    /// Puts the stream in line if it has a frame that may leave.
    pub(super) fn list(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.send.listed || stream.failed.is_some() || !stream.send.sendable() {
            return;
        }
        stream.send.listed = true;
        // who took the last credit must not get before those that are still in line
        if self.send_window == 0 && stream.send.needs_credit() && self.ready.is_empty() {
            self.stalled.push(id);
        } else {
            self.ready.push_back(id);
        }
    }

    /// Back at the head of the line, now that the connection has credit.
    pub(super) fn unstall(&mut self) {
        for id in self.stalled.drain(..).rev() {
            self.ready.push_front(id);
        }
    }

    fn sender(&mut self, id: u32) -> Result<&mut Stream, LinkError> {
        let stream = self.streams.get_mut(&id).ok_or(LinkError::Misuse("stream is gone"))?;
        if let Some(error) = &stream.failed {
            return Err(error.clone());
        }
        if stream.send.tail != Tail::Open {
            return Err(LinkError::Misuse("stream was ended"));
        }
        Ok(stream)
    }

    fn body_sender(&mut self, id: u32) -> Result<&mut Stream, LinkError> {
        let stream = self.sender(id)?;
        if !stream.send.headed {
            return Err(LinkError::Misuse("the head comes first"));
        }
        Ok(stream)
    }
}

/// The end after the data, with trailers or without.
fn emit_tail(stream: &mut Stream, id: u32, out: &mut BytesMut, to: &Settings) {
    match std::mem::replace(&mut stream.send.tail, Tail::Sent) {
        Tail::End => put_header(out, DATA, true, id, 0),
        Tail::Trailers(block) => put_block(out, (TRAILERS, true, id), &block, to),
        kept @ (Tail::Open | Tail::Reset(_) | Tail::Sent) => stream.send.tail = kept,
    }
}
