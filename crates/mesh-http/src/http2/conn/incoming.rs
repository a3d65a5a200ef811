//! Handles incoming frames on streams: headers, data, trailers and resets.

use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use tokio::time::Instant;

use super::{H2State, IncomingRequest, PartialHeaderBlock, Role, protocol};
use crate::HEAD_BYTES_MAX;
use crate::body::BodyError;
use crate::http2::error::{H2Error, H2ErrorCode};
use crate::http2::head::HeadError;
use crate::http2::stream::{ExpectedBlock, H2Stream, StreamGone, store_waker, wake};
use crate::http2::{frame, head};
use crate::limits::{
    CONNECTION_WINDOW, HEADER_FRAME_AVERAGE_MIN, INTERIM_WAITING_MAX, LATE_DATA_MIN, RAPID_RESET,
    STREAM_WINDOW,
};
use crate::message::{Part, Response};

impl H2State {
    pub(super) fn headers(
        &mut self, stream: u32, bytes: &[u8], end_stream: bool, end_headers: bool,
        fault: Option<&'static str>,
    ) -> Result<(), H2Error> {
        if stream.is_multiple_of(2) {
            return Err(protocol("stream id is even"));
        }
        if end_headers {
            return self.on_header_block(stream, bytes, end_stream, fault);
        }
        let bytes = BytesMut::from(bytes);
        self.block = Some(PartialHeaderBlock { stream, bytes, frames: 1, end_stream, fault });
        Ok(())
    }

    pub(super) fn continuation(
        &mut self, stream: u32, bytes: &[u8], end_headers: bool,
    ) -> Result<(), H2Error> {
        let Some(block) = self.block.as_mut().filter(|block| block.stream == stream) else {
            return Err(protocol("CONTINUATION is on the wrong stream"));
        };
        block.frames += 1;
        block.bytes.extend_from_slice(bytes);
        // CVE-2024-30255: a block that will be discarded for its size must still end.
        let max_bytes = 2 * self.accepts.header_bytes;
        if block.frames > max_bytes / HEADER_FRAME_AVERAGE_MIN || block.bytes.len() > max_bytes {
            return Err(H2Error::connection(H2ErrorCode::Calm, "header block is too large"));
        }
        match self.block.take_if(|_| end_headers) {
            Some(block) => {
                self.on_header_block(stream, &block.bytes, block.end_stream, block.fault)
            }
            None => Ok(()),
        }
    }

    /// Handles a complete header block.
    fn on_header_block(
        &mut self, id: u32, bytes: &[u8], end: bool, fault: Option<&'static str>,
    ) -> Result<(), H2Error> {
        let block = head::block(&mut self.decoder, bytes, self.accepts.header_bytes)
            .map_err(|why| H2Error::connection(H2ErrorCode::Compression, why))?;
        if self.is_late(id) {
            // The client received GOAWAY and will retry this request elsewhere.
            return self.budget.charge_frame();
        }
        let is_new = self.role == Role::Server && id > self.last;
        if is_new {
            self.last = id;
        }
        if let Some(why) = fault {
            return Err(H2Error::stream(id, H2ErrorCode::Protocol, why));
        }
        self.budget.credit_message();
        if is_new {
            return self.request(id, block, end);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return self.on_ended(id, 0) };
        if stream.gone.is_some() {
            return on_reset_stream(stream);
        }
        if stream.incoming.ended {
            return Err(H2Error::stream(
                id,
                H2ErrorCode::StreamClosed,
                "HEADERS after the end of the stream",
            ));
        }
        match stream.expects {
            ExpectedBlock::Head { bodiless } => {
                on_response_headers(id, stream, block, end, bodiless)
            }
            ExpectedBlock::Trailers if !end => {
                Err(H2Error::stream(id, H2ErrorCode::Protocol, "trailers do not end the stream"))
            }
            ExpectedBlock::Trailers => {
                let trailers = head::trailers(block)
                    .map_err(|why| H2Error::stream(id, H2ErrorCode::Protocol, why))?;
                check_length(id, stream)?;
                stream.incoming.trailers = trailers;
                stream.incoming.ended = true;
                wake(&mut stream.incoming.reader);
                Ok(())
            }
        }
    }

    /// Handles a request's headers.
    fn request(&mut self, id: u32, block: head::HeaderBlock, end: bool) -> Result<(), H2Error> {
        if self.live >= self.accepts.streams {
            return Err(H2Error::stream(
                id,
                H2ErrorCode::Refused,
                "more than max_concurrent_streams are open",
            ));
        }
        let (accepted, declared) = match head::request(block) {
            Ok((_, Some(1..))) if end => {
                let why = "content-length without a body";
                return Err(H2Error::stream(id, H2ErrorCode::Protocol, why));
            }
            Ok((head, declared)) => {
                (IncomingRequest::Request { head: Box::new(head), ended: end }, declared)
            }
            Err(HeadError::Refused(reject)) => (IncomingRequest::Refused(reject), None),
            Err(HeadError::Malformed(why)) => {
                return Err(H2Error::stream(id, H2ErrorCode::Protocol, why));
            }
        };
        let window = i64::from(self.peer_window);
        let mut stream = H2Stream::new(window, declared, end, ExpectedBlock::Trailers);
        stream.opened = Some(*self.turn.get_or_insert_with(Instant::now));
        self.streams.insert(id, stream);
        self.live += 1;
        self.accepted.push_back((id, accepted));
        Ok(())
    }

    /// Handles a frame on a closed stream. `data` is its flow-controlled size, or 0 for headers.
    fn on_ended(&mut self, id: u32, data: u32) -> Result<(), H2Error> {
        if self.is_idle(id) {
            return Err(protocol("frame on a stream that was never opened"));
        }
        // A client opened every stream up to the last, so one that it does not remember is closed.
        let late = self.is_late(id) || self.role == Role::Client || id <= self.forgotten;
        match self.closed_locally(id) {
            // The frame was already in transit, and is large enough not to count as a flood.
            Some(true) if data >= LATE_DATA_MIN => Ok(()),
            None if late && data >= LATE_DATA_MIN => Ok(()),
            Some(true) => self.budget.charge_frame(),
            None if late => self.budget.charge_frame(),
            Some(false) => Err(H2Error::connection(
                H2ErrorCode::StreamClosed,
                "a frame follows the end of its stream",
            )),
            None => Err(protocol("stream id is lower than a previous one")),
        }
    }

    pub(super) fn data(
        &mut self, id: u32, data: &[u8], flow: u32, end: bool, whole_read: Option<&Bytes>,
    ) -> Result<(), H2Error> {
        self.replenish_window(flow);
        if data.is_empty() && !end {
            self.budget.charge_frame()?;
        }
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.gone.is_none()) else {
            return match self.streams.get(&id) {
                Some(stream) => on_reset_stream(stream),
                None => self.on_ended(id, flow),
            };
        };
        if !data.is_empty() {
            self.budget.credit_message();
        }
        // Padding counts as consumed immediately, and data when it is read.
        stream.incoming.taken += flow.saturating_sub(u32::try_from(data.len()).unwrap_or(flow));
        take_data(id, stream, data, flow, end, whole_read)
    }

    /// Replenishes the connection window once enough data has arrived to justify a frame. This does
    /// not depend on the data being read, so an unread body blocks only its own stream.
    fn replenish_window(&mut self, came: u32) {
        self.came += came;
        if self.came >= CONNECTION_WINDOW / 2 {
            let came = std::mem::take(&mut self.came);
            self.out.put(|out| frame::put_window_update(out, 0, came));
        }
    }

    /// Handles RST_STREAM from the peer.
    pub(super) fn reset_by_peer(&mut self, id: u32, code: H2ErrorCode) -> Result<(), H2Error> {
        if self.is_idle(id) {
            return Err(protocol("RST_STREAM on a stream that was never opened"));
        }
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.gone.is_none()) else {
            return self.budget.charge_frame();
        };
        // A complete response stays valid even though the peer did not read the whole request.
        if self.role == Role::Client && stream.incoming.ended && code == H2ErrorCode::No {
            stream.sent = true;
            wake(&mut stream.sender);
            return Ok(());
        }
        let answered = stream.answered;
        let is_rapid = stream.opened.is_some_and(|opened| opened.elapsed() < RAPID_RESET);
        stream.by_peer = true;
        stream.end(match code {
            H2ErrorCode::Refused => StreamGone::Unseen,
            other => StreamGone::Reset(other),
        });
        self.live -= 1;
        self.notify_freed();
        if is_rapid && !answered { self.budget.charge_reset() } else { Ok(()) }
    }

    /// Polls for the next part of a stream's body.
    pub(crate) fn poll_body(
        &mut self, id: u32, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Some(Err(BodyError::Incomplete)));
        };
        match stream.gone {
            None => {}
            Some(StreamGone::Malformed(why)) => {
                return Poll::Ready(Some(Err(BodyError::Malformed(why))));
            }
            Some(StreamGone::Reset(_) | StreamGone::Unseen | StreamGone::Closed) => {
                return Poll::Ready(Some(Err(BodyError::Incomplete)));
            }
        }
        let incoming = &mut stream.incoming;
        if let Some(data) = incoming.pop() {
            let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
            incoming.taken += len;
            // A stream that has ended needs no more window.
            if !incoming.ended && incoming.taken >= STREAM_WINDOW / 2 {
                let taken = std::mem::take(&mut incoming.taken);
                incoming.window += i64::from(taken);
                self.out.put(|out| frame::put_window_update(out, id, taken));
            }
            return Poll::Ready(Some(Ok(Part::Data(data))));
        }
        if incoming.ended {
            let trailers = incoming.trailers.take();
            return Poll::Ready(trailers.map(|fields| Ok(Part::Trailers(fields))));
        }
        store_waker(&mut incoming.reader, cx);
        Poll::Pending
    }

    /// Returns the error in a stream's body, if any.
    pub(crate) fn malformed(&self, id: u32) -> Option<&'static str> {
        match self.streams.get(&id)?.gone? {
            StreamGone::Malformed(why) => Some(why),
            StreamGone::Reset(_) | StreamGone::Unseen | StreamGone::Closed => None,
        }
    }

    /// Discards a stream's body, because its reader was dropped.
    pub(crate) fn discard_body(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.incoming.wanted = false;
            stream.incoming.discard();
        }
    }
}

fn take_data(
    id: u32, stream: &mut H2Stream, data: &[u8], flow: u32, end: bool, whole_read: Option<&Bytes>,
) -> Result<(), H2Error> {
    let fault = |code, why| Err(H2Error::stream(id, code, why));
    let incoming = &mut stream.incoming;
    if incoming.ended {
        return fault(H2ErrorCode::StreamClosed, "data follows the end of its stream");
    }
    if matches!(stream.expects, ExpectedBlock::Head { .. }) {
        return fault(H2ErrorCode::Protocol, "DATA before the response headers");
    }
    incoming.window -= i64::from(flow);
    if incoming.window < 0 {
        return fault(H2ErrorCode::FlowControl, "DATA exceeds the stream's flow-control window");
    }
    if let Some(left) = &mut incoming.declared {
        match left.checked_sub(data.len() as u64) {
            Some(rest) if rest == 0 || !end => *left = rest,
            Some(_) | None => return fault(H2ErrorCode::Protocol, LENGTH),
        }
    }
    if incoming.wanted {
        incoming.push(data, whole_read);
    }
    incoming.ended = end;
    wake(&mut incoming.reader);
    Ok(())
}

/// Handles a frame on a stream that was reset but is still tracked.
fn on_reset_stream(stream: &H2Stream) -> Result<(), H2Error> {
    if stream.by_peer {
        let why = "a frame follows the reset of its stream";
        return Err(H2Error::connection(H2ErrorCode::StreamClosed, why));
    }
    // The frame may already have been in transit.
    Ok(())
}

const LENGTH: &str = "data is not as long as content-length says";

/// Checks that as much data arrived as was declared.
fn check_length(id: u32, stream: &H2Stream) -> Result<(), H2Error> {
    match stream.incoming.declared {
        None | Some(0) => Ok(()),
        Some(_) => Err(H2Error::stream(id, H2ErrorCode::Protocol, LENGTH)),
    }
}

/// Handles a response's headers.
fn on_response_headers(
    id: u32, stream: &mut H2Stream, block: head::HeaderBlock, end: bool, bodiless: bool,
) -> Result<(), H2Error> {
    let fault = |why| H2Error::stream(id, H2ErrorCode::Protocol, why);
    let (head, declared) = head::response(block).map_err(fault)?;
    if head.status.is_informational() {
        if end || head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Err(fault("an interim response ends its stream, or is 101"));
        }
        let waiting_bytes: usize = stream.interim.iter().map(|head| head.fields.size()).sum();
        if stream.interim.len() < INTERIM_WAITING_MAX && waiting_bytes <= HEAD_BYTES_MAX {
            stream.interim.push(head);
            wake(&mut stream.sender);
        }
        return Ok(());
    }
    let bodiless = bodiless || is_bodiless(&head);
    stream.incoming.declared = if bodiless { Some(0) } else { declared };
    stream.expects = ExpectedBlock::Trailers;
    if end {
        check_length(id, stream)?;
        stream.incoming.ended = true;
    }
    stream.head = Some(Box::new(head));
    wake(&mut stream.sender);
    Ok(())
}

fn is_bodiless(head: &Response<()>) -> bool {
    matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}
