//! The state of one HTTP/2 connection, without its transport.
//!
//! Input goes in through `receive`, and frames to write come out of `out`. Users hold the lock only
//! briefly, and the connection's driver performs the I/O.

mod incoming;
mod outgoing;
mod shutdown;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

use super::error::{H2Error, H2ErrorCode};
use super::flood_guard::FloodGuard;
use super::frame::{self, Frame, HEADER_LEN, Header, PREFACE, Settings, WINDOW_LIMIT};
use super::hpack::Decoder;
use super::output::FrameOutput;
use super::stream::{StreamGone, Streams, store_waker, wake};
use crate::Reject;
use crate::limits::{
    APP_STREAMS_MAX, CLOSED_STREAMS_MAX, CONNECTION_WINDOW, HEAD_BYTES_MAX, STREAM_WINDOW,
    STREAMS_MAX,
};
use crate::message::Request;

/// A connection, shared by its driver and its streams.
pub(super) struct H2Conn(Mutex<H2State>);

/// The local side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Client,
    Server,
}

/// The limits that this side advertises.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalLimits {
    /// The maximum size of a header section, counted as in RFC 9113 §6.5.2.
    pub(super) header_bytes: usize,
    /// The maximum number of concurrent streams, for a server.
    pub(super) streams: usize,
}

impl Default for LocalLimits {
    fn default() -> Self {
        Self { header_bytes: HEAD_BYTES_MAX, streams: STREAMS_MAX }
    }
}

pub(super) struct H2State {
    role: Role,
    limits: LocalLimits,
    /// Pending output.
    pub(super) out: FrameOutput,
    /// Whether any bytes were received or sent since the last check.
    pub(super) had_traffic: bool,
    streams: Streams,
    /// The number of streams that have not been reset.
    active_streams: usize,
    decoder: Decoder,
    /// The incomplete header block, if any.
    block: Option<PartialHeaderBlock>,
    preface: PrefaceState,
    /// The id of the most recently opened stream.
    last_stream_id: u32,
    /// The ids of recently closed streams. The top bit marks those closed by this side, on which
    /// frames may still arrive.
    closed_streams: VecDeque<u32>,
    /// The highest id closed by this side that has been evicted from `ended`.
    max_evicted_id: u32,
    /// Requests that have not been handed to the service yet.
    pending_requests: VecDeque<(u32, IncomingRequest)>,
    /// Data bytes received since the last connection WINDOW_UPDATE.
    unacked_bytes: u32,
    /// The connection's send window.
    send_window: i64,
    /// The peer's initial stream window and, below, its concurrent stream limit.
    peer_initial_window: u32,
    peer_max_streams: usize,
    /// Streams that are waiting for send capacity, in order.
    send_queue: VecDeque<u32>,
    /// The number of streams that were granted capacity and have not used it yet.
    granted: usize,
    flood_guard: FloodGuard,
    goaway: GoAwayState,
    close_reason: Option<ConnEnd>,
    /// The start time of the driver's current poll, read lazily because a clock read costs as much
    /// as a small frame.
    poll_started_at: Option<Instant>,
    /// The driver's waker, which is used when there is output and the driver is not running.
    driver_waker: Option<Waker>,
    driver_running: bool,
    /// Notified when a stream becomes available.
    pub(super) capacity_freed: Option<Arc<tokio::sync::Notify>>,
}

/// The progress of the preface and SETTINGS exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PrefaceState {
    Preface,
    Settings,
    Done,
}

/// Whether new streams are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GoAwayState {
    /// New streams are accepted.
    Open,
    /// The first GOAWAY was sent, but new streams are still accepted.
    Announced,
    /// Only streams up to this id are accepted.
    After(u32),
    /// This side is a client and received GOAWAY.
    Received,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnEnd {
    /// The peer violated the protocol or exceeded a limit.
    ProtocolError,
    /// The peer disconnected with streams in flight.
    Disconnected,
    /// The peer disconnected while the connection was idle.
    DisconnectedIdle,
}

/// A received request.
#[derive(Debug)]
pub(super) enum IncomingRequest {
    Request {
        head: Box<Request<()>>,
        /// The request has no body.
        ended: bool,
    },
    /// A request that gets an error response.
    Refused(Reject),
}

/// A header block that is waiting for CONTINUATION frames.
struct PartialHeaderBlock {
    stream: u32,
    bytes: BytesMut,
    frames: usize,
    end_stream: bool,
    /// A stream error that is already known.
    stream_error: Option<&'static str>,
}

/// The payload of the PING that confirms that all requests sent before GOAWAY have arrived.
const DRAIN_PING: [u8; 8] = *b"drained?";

/// The flag bit for a stream that this side closed.
const CLOSED_LOCALLY: u32 = 1 << 31;

impl H2Conn {
    pub(super) fn new(role: Role, limits: LocalLimits) -> Arc<Self> {
        let mut state = H2State {
            role,
            limits,
            max_evicted_id: 0,
            out: FrameOutput::default(),
            had_traffic: false,
            streams: Streams::default(),
            active_streams: 0,
            decoder: Decoder::new(),
            block: None,
            preface: if role == Role::Server {
                PrefaceState::Preface
            } else {
                PrefaceState::Settings
            },
            last_stream_id: 0,
            closed_streams: VecDeque::new(),
            pending_requests: VecDeque::new(),
            unacked_bytes: 0,
            send_window: i64::from(STREAM_WINDOW),
            peer_initial_window: STREAM_WINDOW,
            peer_max_streams: APP_STREAMS_MAX,
            send_queue: VecDeque::new(),
            granted: 0,
            flood_guard: FloodGuard::default(),
            goaway: GoAwayState::Open,
            close_reason: None,
            poll_started_at: None,
            driver_waker: None,
            driver_running: false,
            capacity_freed: None,
        };
        if role == Role::Client {
            state.send_settings();
        }
        Arc::new(Self(Mutex::new(state)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, H2State> {
        self.0.lock().unpoisoned()
    }

    /// Runs `work` on the state, then wakes the driver if there is output or the connection is
    /// finished.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut H2State) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state);
        let done =
            state.close_reason.is_some() || (state.is_going_away() && state.has_no_streams());
        if !state.driver_running && (!state.out.is_empty() || state.has_ready_waiters() || done) {
            wake(&mut state.driver_waker);
        }
        result
    }
}

impl H2State {
    /// Sends this side's SETTINGS. A server does so after receiving the preface.
    fn send_settings(&mut self) {
        let list = u32::try_from(self.limits.header_bytes).unwrap_or_default();
        let streams = u32::try_from(self.limits.streams).unwrap_or_default();
        let (first, entries): (&[u8], _) = match self.role {
            Role::Server => (&[], [(3, streams), (6, list)]),
            Role::Client => (PREFACE, [(2, 0), (6, list)]),
        };
        self.out.put(|out| {
            out.extend_from_slice(first);
            frame::put_settings(out, &entries);
            frame::put_window_update(out, 0, CONNECTION_WINDOW - STREAM_WINDOW);
        });
    }

    /// Marks the driver as running, so that it need not be woken for new output.
    pub(super) fn enter(&mut self) {
        self.driver_running = true;
        self.poll_started_at = None;
    }

    /// Parks the driver unless there is output to write. Returns whether there is.
    pub(super) fn leave(&mut self, cx: &Context<'_>, can_write: bool) -> bool {
        let due = can_write && !self.out.is_empty();
        if !due {
            self.driver_running = false;
            store_waker(&mut self.driver_waker, cx);
        }
        due
    }

    /// Returns whether there are no streams.
    pub(super) fn has_no_streams(&self) -> bool {
        self.streams.is_empty() && self.pending_requests.is_empty()
    }

    /// Returns whether a header block, the initial SETTINGS or a non-DATA frame is incomplete.
    /// `partial_frame` is the partial next frame.
    pub(super) fn awaits_head(&self, partial_frame: &[u8]) -> bool {
        let awaits_settings = self.preface == PrefaceState::Settings && self.role == Role::Server;
        let is_data = || Header::read(partial_frame).is_some_and(|header| header.is_data());
        self.block.is_some() || awaits_settings || (!partial_frame.is_empty() && !is_data())
    }

    pub(super) fn over(&self) -> Option<ConnEnd> {
        self.close_reason
    }

    /// Takes the next received request that has not been reset.
    pub(super) fn accept(&mut self) -> Option<(u32, IncomingRequest)> {
        while let Some((id, request)) = self.pending_requests.pop_front() {
            if self.streams.get(&id).is_some_and(|stream| stream.gone.is_none()) {
                return Some((id, request));
            }
            self.finish(id, H2ErrorCode::NoError);
        }
        None
    }

    /// Processes all complete frames in `bytes` and returns the number of bytes consumed. If
    /// `read_buffer` owns the buffer, data may be shared without copying.
    pub(super) fn receive(&mut self, bytes: &[u8], read_buffer: Option<&Bytes>) -> usize {
        self.had_traffic = true;
        let mut at = 0;
        while self.close_reason.is_none() {
            let rest = bytes.get(at..).unwrap_or_default();
            match self.process_next(rest, read_buffer) {
                Ok(0) => return at,
                Ok(len) => at += len,
                Err((len, error)) => {
                    at += len;
                    self.handle_error(error);
                }
            }
        }
        bytes.len()
    }

    /// Processes one frame, or the preface, from `bytes`.
    fn process_next(
        &mut self, bytes: &[u8], read_buffer: Option<&Bytes>,
    ) -> Result<usize, (usize, H2Error)> {
        if self.preface == PrefaceState::Preface {
            let expected_prefix = PREFACE.get(..bytes.len()).unwrap_or(PREFACE);
            if !bytes.starts_with(expected_prefix) {
                return Err((0, protocol("connection does not begin with HTTP/2's preface")));
            }
            if expected_prefix.len() < PREFACE.len() {
                return Ok(0);
            }
            self.preface = PrefaceState::Settings;
            self.send_settings();
            return Ok(PREFACE.len());
        }
        let Some(header) = Header::read(bytes) else { return Ok(0) };
        header.check().and_then(|()| self.check_order(&header)).map_err(|error| (0, error))?;
        let len = HEADER_LEN + header.len;
        let Some(payload) = bytes.get(HEADER_LEN..len) else { return Ok(0) };
        let result = header.parse(payload).and_then(|frame| self.handle_frame(frame, read_buffer));
        result.map(|()| len).map_err(|error| (len, error))
    }

    /// Checks from its header whether a frame is allowed at this point.
    fn check_order(&mut self, header: &Header) -> Result<(), H2Error> {
        if self.preface == PrefaceState::Settings {
            if !header.is_settings() {
                return Err(protocol("the first frame is not SETTINGS"));
            }
            self.preface = PrefaceState::Done;
        }
        if self.block.is_some() != header.is_continuation() {
            return Err(protocol("CONTINUATION is missing or unexpected"));
        }
        Ok(())
    }

    fn handle_frame(
        &mut self, frame: Frame<'_>, read_buffer: Option<&Bytes>,
    ) -> Result<(), H2Error> {
        match frame {
            Frame::Data { stream, data, flow_len: flow, end } => {
                self.data(stream, data, flow, end, read_buffer)
            }
            Frame::Headers { stream, block, end_stream, end_headers, depends_on } => {
                let depends_on_itself = depends_on == Some(stream);
                let stream_error = depends_on_itself.then_some("a stream depends on itself");
                self.headers(stream, block, end_stream, end_headers, stream_error)
            }
            Frame::Continuation { stream, block, end_headers } => {
                self.continuation(stream, block, end_headers)
            }
            Frame::Priority { stream, depends_on } => {
                self.flood_guard.charge_frame()?;
                if stream == depends_on {
                    let reason = "a stream depends on itself";
                    return Err(H2Error::stream(stream, H2ErrorCode::Protocol, reason));
                }
                Ok(())
            }
            Frame::Reset { stream, code } => self.reset_by_peer(stream, code),
            Frame::Settings(settings) => self.settings(&settings),
            Frame::SettingsAck | Frame::Unknown => self.flood_guard.charge_frame(),
            Frame::Ping { ack: true, payload } => {
                self.flood_guard.charge_frame()?;
                if payload == DRAIN_PING && self.goaway == GoAwayState::Announced {
                    self.go_away();
                }
                Ok(())
            }
            Frame::Ping { ack: false, payload } => {
                self.flood_guard.charge_frame()?;
                self.out.put(|out| frame::put_ping(out, payload, true));
                Ok(())
            }
            Frame::GoAway { last_stream_id: last, code } => self.on_goaway(last, code),
            Frame::WindowUpdate { stream, increment } => {
                self.flood_guard.charge_frame()?;
                self.window_update(stream, increment)
            }
        }
    }

    fn settings(&mut self, settings: &Settings) -> Result<(), H2Error> {
        self.flood_guard.charge_frame()?;
        if let Some(streams) = settings.max_concurrent_streams {
            self.peer_max_streams = usize::try_from(streams).unwrap_or(usize::MAX);
        }
        if let Some(window) = settings.initial_window_size {
            let change = i64::from(window) - i64::from(self.peer_initial_window);
            self.peer_initial_window = window;
            for stream in self.streams.values_mut() {
                stream.window += change;
                if stream.window > i64::from(WINDOW_LIMIT) {
                    let reason = "flow-control window exceeds 2^31-1";
                    return Err(H2Error::connection(H2ErrorCode::FlowControl, reason));
                }
                if stream.window > 0 {
                    wake(&mut stream.send_waker);
                }
            }
        }
        self.out.put(frame::put_settings_ack);
        self.notify_freed();
        Ok(())
    }

    /// Resets the stream or closes the connection, according to `error`.
    fn handle_error(&mut self, error: H2Error) {
        match error {
            H2Error::Connection { code, reason } => self.fail(code, reason),
            H2Error::Stream { id, code, reason } if self.is_idle(id) => self.fail(code, reason),
            H2Error::Stream { id, code, reason } => {
                tracing::debug!(
                    stream = id,
                    why = reason,
                    "resetting HTTP/2 stream after a peer error"
                );
                self.reset(id, code, StreamGone::Malformed(reason));
                if let Err(H2Error::Connection { code, reason }) =
                    self.flood_guard.charge_stream_error()
                {
                    self.fail(code, reason);
                }
            }
        }
    }

    /// Returns whether a stream was never opened. One that arrived after GOAWAY counts as opened,
    /// although it was not accepted.
    fn is_idle(&self, id: u32) -> bool {
        id.is_multiple_of(2) || (id > self.last_stream_id && !self.is_late(id))
    }

    fn is_late(&self, id: u32) -> bool {
        self.role == Role::Server
            && id > self.last_stream_id
            && matches!(self.goaway, GoAwayState::After(_))
    }

    /// Returns whether a closed stream was closed by this side, or `None` if it was skipped or is
    /// no longer remembered.
    fn closed_locally(&self, id: u32) -> Option<bool> {
        let ended =
            self.closed_streams.iter().rev().find(|ended| *ended & !CLOSED_LOCALLY == id)?;
        Some(ended & CLOSED_LOCALLY != 0)
    }

    /// Removes a stream.
    pub(super) fn forget(&mut self, id: u32, locally_closed: bool) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        if stream.gone.is_none() {
            self.active_streams -= 1;
        }
        if self.role == Role::Client {
            // Wake the task that is still sending the request.
            wake(&mut stream.send_waker);
        }
        self.granted -= usize::from(stream.granted);
        if stream.queued {
            // A stale queue entry would take the turn of a live stream.
            self.send_queue.retain(|queued_id| *queued_id != id);
        }
        self.remember(id, locally_closed);
        self.notify_freed();
    }

    /// Returns whether spare memory is held for future traffic.
    pub(super) fn holds_spare_memory(&self) -> bool {
        self.out.holds_spare_memory() || (self.streams.capacity() > 0 && self.has_no_streams())
    }

    /// Releases the spare memory.
    pub(super) fn release_memory(&mut self) {
        self.out.release_memory();
        if self.has_no_streams() {
            self.streams = Streams::default();
            (self.send_queue, self.pending_requests) = (VecDeque::new(), VecDeque::new());
        }
    }

    /// Returns whether any bytes were received or sent since the previous call.
    pub(super) fn take_moved(&mut self) -> bool {
        std::mem::take(&mut self.had_traffic)
    }

    fn remember(&mut self, id: u32, locally_closed: bool) {
        if self.closed_streams.len() >= CLOSED_STREAMS_MAX
            && let Some(oldest) =
                self.closed_streams.pop_front().filter(|oldest| oldest & CLOSED_LOCALLY != 0)
        {
            self.max_evicted_id = self.max_evicted_id.max(oldest & !CLOSED_LOCALLY);
        }
        self.closed_streams.push_back(if locally_closed { id | CLOSED_LOCALLY } else { id });
    }

    fn notify_freed(&self) {
        if let Some(capacity_freed) = &self.capacity_freed {
            capacity_freed.notify_waiters();
        }
    }

    /// Returns whether the peer's initial SETTINGS have arrived.
    pub(super) fn has_peer_settings(&self) -> bool {
        self.preface == PrefaceState::Done
    }

    /// Returns whether a client may open another stream.
    pub(super) fn has_room(&self) -> bool {
        self.close_reason.is_none()
            && self.has_peer_settings()
            && self.goaway == GoAwayState::Open
            && self.active_streams < self.peer_max_streams.min(APP_STREAMS_MAX)
            && self.last_stream_id < WINDOW_LIMIT - 2
    }
}

fn protocol(reason: &'static str) -> H2Error {
    H2Error::connection(H2ErrorCode::Protocol, reason)
}
