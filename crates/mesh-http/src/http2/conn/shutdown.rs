//! Closes an HTTP/2 connection, either immediately or gracefully with GOAWAY.

use super::{ConnEnd, DRAIN_PING, GoAwayState, H2State, PrefaceState, Role};
use crate::http2::error::{H2Error, H2ErrorCode};
use crate::http2::frame;
use crate::http2::frame::WINDOW_LIMIT;
use crate::http2::output::FrameOutput;
use crate::http2::stream::{H2Stream, StreamGone};

impl H2State {
    /// Closes the connection because of the peer's error.
    pub(crate) fn fail(&mut self, code: H2ErrorCode, reason: &'static str) {
        tracing::debug!(why = reason, "closing HTTP/2 connection after a peer error");
        let last_stream_id = if self.role == Role::Server { self.last_stream_id } else { 0 };
        self.out.put(|out| frame::put_goaway(out, last_stream_id, code, reason));
        self.end(
            ConnEnd::ProtocolError,
            if self.role == Role::Client {
                StreamGone::Malformed(reason)
            } else {
                StreamGone::Closed
            },
        );
    }

    /// Ends the connection because the peer disconnected or stopped reading.
    pub(crate) fn peer_disconnected(&mut self) {
        self.end(
            if self.has_no_streams() { ConnEnd::DisconnectedIdle } else { ConnEnd::Disconnected },
            StreamGone::Closed,
        );
        self.out = FrameOutput::default();
    }

    /// Stops processing input and ends every stream.
    fn end(&mut self, close_reason: ConnEnd, gone: StreamGone) {
        self.close_reason.get_or_insert(close_reason);
        self.block = None;
        self.pending_requests.clear();
        self.send_queue.clear();
        let is_client = self.role == Role::Client;
        // A fully received response can still be read.
        let is_interrupted = |stream: &&mut H2Stream| !(is_client && stream.incoming.ended);
        for stream in self.streams.values_mut().filter(is_interrupted) {
            stream.end(gone);
        }
        self.active_streams = self.streams.values().filter(|stream| stream.gone.is_none()).count();
        self.notify_freed();
    }

    /// Sends the first GOAWAY, which asks the client to open no more streams. Those already in
    /// transit are still accepted.
    pub(crate) fn announce(&mut self) {
        if self.goaway == GoAwayState::Open && self.preface == PrefaceState::Done {
            self.goaway = GoAwayState::Announced;
            self.out.put(|out| {
                frame::put_goaway(out, WINDOW_LIMIT, H2ErrorCode::NoError, "");
                frame::put_ping(out, DRAIN_PING, false);
            });
        } else if self.preface != PrefaceState::Done {
            self.go_away();
        }
    }

    /// Sends the final GOAWAY, after which no new streams are accepted.
    pub(crate) fn go_away(&mut self) {
        if !matches!(self.goaway, GoAwayState::After(_)) {
            let last_stream_id = if self.role == Role::Server { self.last_stream_id } else { 0 };
            self.goaway = GoAwayState::After(last_stream_id);
            if self.preface != PrefaceState::Preface {
                self.out
                    .put(|out| frame::put_goaway(out, last_stream_id, H2ErrorCode::NoError, ""));
            }
        }
    }

    /// Returns whether the connection closes once its streams have finished.
    pub(crate) fn is_going_away(&self) -> bool {
        matches!(self.goaway, GoAwayState::After(_) | GoAwayState::Received)
    }

    pub(super) fn on_goaway(
        &mut self, last_stream_id: u32, code: H2ErrorCode,
    ) -> Result<(), H2Error> {
        self.flood_guard.charge_frame()?;
        if self.role == Role::Server {
            return Ok(());
        }
        tracing::debug!(?code, "application sent GOAWAY");
        self.goaway = GoAwayState::Received;
        for (id, stream) in &mut self.streams {
            if *id > last_stream_id && stream.gone.is_none() {
                self.active_streams -= 1;
                stream.end(StreamGone::Unprocessed);
            }
        }
        self.notify_freed();
        Ok(())
    }
}
