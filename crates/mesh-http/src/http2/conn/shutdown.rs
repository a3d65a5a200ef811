//! Closes an HTTP/2 connection, either immediately or gracefully with GOAWAY.

use super::{DRAINED, Going, Greeting, Over, Role, State};
use crate::http2::error::{Code, Fault};
use crate::http2::frame;
use crate::http2::frame::WINDOW_LIMIT;
use crate::http2::output::Output;
use crate::http2::stream::{Gone, Stream};

impl State {
    /// Closes the connection because of the peer's error.
    pub(crate) fn fail(&mut self, code: Code, why: &'static str) {
        tracing::debug!(why, "connection ended for what came on it");
        let last = if self.role == Role::Server { self.last } else { 0 };
        self.out.put(|out| frame::put_goaway(out, last, code, why));
        self.end(
            Over::Refused,
            if self.role == Role::Client { Gone::Malformed(why) } else { Gone::Closed },
        );
    }

    /// Ends the connection because the peer disconnected or stopped reading.
    pub(crate) fn left(&mut self) {
        self.end(if self.is_resting() { Over::Left } else { Over::Gone }, Gone::Closed);
        self.out = Output::default();
    }

    /// Stops processing input and ends every stream.
    fn end(&mut self, over: Over, gone: Gone) {
        self.over.get_or_insert(over);
        self.block = None;
        self.accepted.clear();
        self.queue.clear();
        let is_client = self.role == Role::Client;
        // A fully received response can still be read.
        let cut = |stream: &&mut Stream| !(is_client && stream.incoming.ended);
        for stream in self.streams.values_mut().filter(cut) {
            stream.end(gone);
        }
        self.live = self.streams.values().filter(|stream| stream.gone.is_none()).count();
        self.notify_freed();
    }

    /// Sends the first GOAWAY, which asks the client to open no more streams. Those already in
    /// transit are still accepted.
    pub(crate) fn announce(&mut self) {
        if self.going == Going::No && self.greeting == Greeting::Done {
            self.going = Going::Announced;
            self.out.put(|out| {
                frame::put_goaway(out, WINDOW_LIMIT, Code::No, "");
                frame::put_ping(out, DRAINED, false);
            });
        } else if self.greeting != Greeting::Done {
            self.go();
        }
    }

    /// Sends the final GOAWAY, after which no new streams are accepted.
    pub(crate) fn go(&mut self) {
        if !matches!(self.going, Going::After(_)) {
            let last = if self.role == Role::Server { self.last } else { 0 };
            self.going = Going::After(last);
            if self.greeting != Greeting::Preface {
                self.out.put(|out| frame::put_goaway(out, last, Code::No, ""));
            }
        }
    }

    /// Returns whether the connection closes once its streams have finished.
    pub(crate) fn is_going(&self) -> bool {
        matches!(self.going, Going::After(_) | Going::Told)
    }

    pub(super) fn told_to_go(&mut self, last: u32, code: Code) -> Result<(), Fault> {
        self.budget.frame()?;
        if self.role == Role::Server {
            return Ok(());
        }
        tracing::debug!(?code, "application asks for no more streams");
        self.going = Going::Told;
        for (id, stream) in &mut self.streams {
            if *id > last && stream.gone.is_none() {
                self.live -= 1;
                stream.end(Gone::Unseen);
            }
        }
        self.notify_freed();
        Ok(())
    }
}
