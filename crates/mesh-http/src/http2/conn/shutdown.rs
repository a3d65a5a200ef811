//! Closes an HTTP/2 connection, either immediately or gracefully with GOAWAY.

use super::{ConnEnd, DRAIN_PING, GoAwayState, H2State, PrefaceState, Role};
use crate::http2::error::{H2Error, H2ErrorCode};
use crate::http2::frame;
use crate::http2::frame::WINDOW_LIMIT;
use crate::http2::output::FrameOutput;
use crate::http2::stream::{H2Stream, StreamGone};

impl H2State {
    /// Closes the connection because of the peer's error.
    pub(crate) fn fail(&mut self, code: H2ErrorCode, why: &'static str) {
        tracing::debug!(why, "closing HTTP/2 connection after a peer error");
        let last = if self.role == Role::Server { self.last } else { 0 };
        self.out.put(|out| frame::put_goaway(out, last, code, why));
        self.end(
            ConnEnd::Refused,
            if self.role == Role::Client { StreamGone::Malformed(why) } else { StreamGone::Closed },
        );
    }

    /// Ends the connection because the peer disconnected or stopped reading.
    pub(crate) fn peer_disconnected(&mut self) {
        self.end(
            if self.has_no_streams() { ConnEnd::Left } else { ConnEnd::Gone },
            StreamGone::Closed,
        );
        self.out = FrameOutput::default();
    }

    /// Stops processing input and ends every stream.
    fn end(&mut self, over: ConnEnd, gone: StreamGone) {
        self.over.get_or_insert(over);
        self.block = None;
        self.accepted.clear();
        self.queue.clear();
        let is_client = self.role == Role::Client;
        // A fully received response can still be read.
        let cut = |stream: &&mut H2Stream| !(is_client && stream.incoming.ended);
        for stream in self.streams.values_mut().filter(cut) {
            stream.end(gone);
        }
        self.live = self.streams.values().filter(|stream| stream.gone.is_none()).count();
        self.notify_freed();
    }

    /// Sends the first GOAWAY, which asks the client to open no more streams. Those already in
    /// transit are still accepted.
    pub(crate) fn announce(&mut self) {
        if self.going == GoAwayState::No && self.greeting == PrefaceState::Done {
            self.going = GoAwayState::Announced;
            self.out.put(|out| {
                frame::put_goaway(out, WINDOW_LIMIT, H2ErrorCode::No, "");
                frame::put_ping(out, DRAIN_PING, false);
            });
        } else if self.greeting != PrefaceState::Done {
            self.go_away();
        }
    }

    /// Sends the final GOAWAY, after which no new streams are accepted.
    pub(crate) fn go_away(&mut self) {
        if !matches!(self.going, GoAwayState::After(_)) {
            let last = if self.role == Role::Server { self.last } else { 0 };
            self.going = GoAwayState::After(last);
            if self.greeting != PrefaceState::Preface {
                self.out.put(|out| frame::put_goaway(out, last, H2ErrorCode::No, ""));
            }
        }
    }

    /// Returns whether the connection closes once its streams have finished.
    pub(crate) fn is_going_away(&self) -> bool {
        matches!(self.going, GoAwayState::After(_) | GoAwayState::Told)
    }

    pub(super) fn on_goaway(&mut self, last: u32, code: H2ErrorCode) -> Result<(), H2Error> {
        self.budget.charge_frame()?;
        if self.role == Role::Server {
            return Ok(());
        }
        tracing::debug!(?code, "application sent GOAWAY");
        self.going = GoAwayState::Told;
        for (id, stream) in &mut self.streams {
            if *id > last && stream.gone.is_none() {
                self.live -= 1;
                stream.end(StreamGone::Unseen);
            }
        }
        self.notify_freed();
        Ok(())
    }
}
