//! One connection of a client: request after request, each answered before the next is begun.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, mem};

use bytes::Buf;
use http::{Method, StatusCode};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::answer::{self, Asked, Ending};
use super::conn::{Conn, State};
use super::head::{self, Head};
use super::raw::Raw;
use super::writer::Writer;
use crate::edge::framing::Framing;
use crate::edge::limits::{HEAD_BYTES_MAX, LINGER, LINGER_BYTES_MAX, PAUSE, PLACES_MAX};
use crate::edge::{RecvBody, Reject, Service, Transport};
use crate::message::{Body, Request, Response, name};

/// How a connection is served.
#[derive(Clone, Copy, Debug)]
pub struct Config<'a> {
    /// How long a connection may rest before a request.
    pub rest: Duration,
    /// How long a head may take from its first byte on.
    pub head: Duration,
    /// Shared with other connections.
    pub places: &'a Places,
}

/// How many connections keep the memory of their last call for the next one. The others make it
/// anew, so that many connections with a call now and then do not hold much.
#[derive(Debug, Default)]
pub struct Places(AtomicUsize);

impl Places {
    /// None is kept yet.
    pub const fn new() -> Self {
        Self(AtomicUsize::new(0))
    }

    /// One more, until dropped; none if there are enough.
    pub(in crate::edge) fn keep(&self) -> Option<Kept<'_>> {
        let kept = Kept(self);
        (self.0.fetch_add(1, Ordering::Relaxed) < PLACES_MAX).then_some(kept)
    }

    /// How many are.
    #[cfg(test)]
    pub(in crate::edge) fn kept(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The memory of one call, kept for another.
pub(in crate::edge) struct Kept<'a>(&'a Places);

impl Drop for Kept<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// Between two requests, or after the last.
    Done,
    /// The client left while it was answered.
    Gone,
    /// What it sent is no request; it was told so.
    Refused,
    /// An answer could not be ended; the connection was reset.
    Aborted,
}

/// What became of a connection.
#[derive(Debug)]
pub enum Outcome<IO, B> {
    /// It ended.
    Ended(Served),
    /// The client was answered 101, or 200 to CONNECT, with this body: what it sends from now on is
    /// no HTTP.
    Switched(Raw<IO>, B),
}

/// What comes next on a connection.
enum Next {
    Request(Head),
    Refuse(Reject),
    Close,
}

/// Serves `io` until the client leaves, `closing` is cancelled and what is under way is done, or the
/// service answers 101, or CONNECT with success.
pub fn serve<IO: Transport, S: Service>(
    io: IO, service: &S, config: &Config<'_>, closing: &CancellationToken,
) -> impl Future<Output = Outcome<IO, S::Body>> {
    // made before it is awaited, for an `async fn` holds its arguments twice
    let conn = Conn::new(io);
    async move {
        let serving = Serving(&conn);
        let last = serve_requests(&conn, service, config, closing).await;
        drop(serving);
        match last {
            Last::Ended(served) => Outcome::Ended(served),
            // what asks for another protocol has no body that somebody could still be reading
            Last::Switched(body) => match conn.into_raw() {
                Some(raw) => Outcome::Switched(raw, body),
                None => Outcome::Ended(Served::Aborted),
            },
        }
    }
}

/// The last exchange of a connection.
enum Last<B> {
    Ended(Served),
    Switched(B),
}

async fn serve_requests<IO: Transport, S: Service>(
    conn: &Arc<Conn<IO>>, service: &S, config: &Config<'_>, closing: &CancellationToken,
) -> Last<S::Body> {
    loop {
        let head = match next(conn, config, closing).await {
            Next::Request(head) => head,
            // boxed here and below, as what is over once the connection rests
            last => return Last::Ended(Box::pin(end(conn, service, last)).await),
        };
        match Box::pin(exchanges(conn, service, head, config, closing)).await {
            Ok(After::Next) => conn.lock().rest(),
            Ok(After::End(last)) => return Last::Ended(Box::pin(end(conn, service, last)).await),
            Ok(After::Switched(body)) => return Last::Switched(body),
            Ok(After::Close(waits)) => {
                // in a drain it waits for nothing but what came already
                let waits = waits || !closing.is_cancelled();
                Box::pin(linger(conn, waits)).await;
                return Last::Ended(Served::Done);
            }
            Err(served) => {
                if served == Served::Aborted {
                    conn.lock().io.abort();
                }
                return Last::Ended(served);
            }
        }
    }
}

/// Requests that follow each other closely, from `head` on: they share their memory and one timer.
async fn exchanges<IO: Transport, S: Service>(
    conn: &Arc<Conn<IO>>, service: &S, mut head: Head, config: &Config<'_>,
    closing: &CancellationToken,
) -> Result<After<S::Body>, Served> {
    let look = PAUSE.min(config.rest) / 2;
    let (mut timer, mut closed) = (pin!(sleep(look)), pin!(closing.cancelled()));
    let mut kept = None;
    loop {
        let after = exchange(conn, service, head, closing).await?;
        kept = kept.or_else(|| config.places.keep());
        if kept.is_none() || !matches!(after, After::Next) {
            return Ok(after);
        }
        let mut is_fresh = true;
        let soon = poll_fn(|cx| {
            if let Poll::Ready(next) = poll_whole(&mut conn.lock(), cx) {
                return Poll::Ready(next);
            }
            // the first look may come right after this exchange, the second finds a pause
            while timer.as_mut().poll(cx).is_ready() {
                if !mem::take(&mut is_fresh) {
                    return Poll::Ready(None);
                }
                timer.as_mut().reset(Instant::now() + look);
            }
            closed.as_mut().poll(cx).map(|()| None)
        });
        match soon.await {
            Some(Next::Request(next)) => head = next,
            Some(last) => return Ok(After::End(last)),
            None => return Ok(After::Next),
        }
    }
}

/// What comes next, if it comes in one piece; `None` leaves it to [`next`].
fn poll_whole<IO: Transport>(state: &mut State<IO>, cx: &mut Context<'_>) -> Poll<Option<Next>> {
    if state.input.is_empty() && !matches!(ready!(state.poll_read(cx)), Ok(1..)) {
        return Poll::Ready(Some(Next::Close));
    }
    Poll::Ready(if state.input.starts_with(b"\r") { None } else { take_head(state, &mut 0) })
}

/// Ends a connection on which no request comes next.
async fn end<IO: Transport, S: Service>(conn: &Conn<IO>, service: &S, last: Next) -> Served {
    let Next::Refuse(reject) = last else {
        shut(conn).await;
        return Served::Done;
    };
    let told = respond(conn, &Asked::nothing(), service.refuse(&reject), false).await;
    linger(conn, true).await;
    if told.is_ok() { Served::Refused } else { Served::Gone }
}

/// A connection as long as it is served: whoever still reads a body from it then, in whatever
/// task, does not keep it open.
struct Serving<'a, IO: Transport>(&'a Conn<IO>);

impl<IO: Transport> Drop for Serving<'_, IO> {
    fn drop(&mut self) {
        self.0.lock().finish();
    }
}

/// What follows an exchange.
enum After<B> {
    /// The next request.
    Next,
    /// Nothing; it says whether something of this request was not read.
    Close(bool),
    /// The client sends nothing more, or what is no request.
    End(Next),
    /// Another protocol, under an answer with this body.
    Switched(B),
}

/// One request and its answer.
async fn exchange<IO: Transport, S: Service>(
    conn: &Arc<Conn<IO>>, service: &S, head: Head, closing: &CancellationToken,
) -> Result<After<S::Body>, Served> {
    let asked = Asked::new(&head.method, head.version, &head.fields);
    let turn = conn.lock().begin(head.framing, head.expects_continue);
    let body = match head.framing {
        Framing::None => RecvBody::empty(),
        Framing::Length(length) => RecvBody::new(Arc::<Conn<IO>>::clone(conn), turn, Some(length)),
        Framing::Chunked => RecvBody::new(Arc::<Conn<IO>>::clone(conn), turn, None),
    };
    // RFC 9112 §9.6: nothing follows it, not even the empty line that some put behind a body
    let is_last = !head.keep_alive && body.is_end() && head.method != Method::CONNECT;
    let Head { method, target, version, fields, keep_alive, .. } = head;
    let request = Request { method, target, version, fields, upgrade: None, body };
    let answer = {
        // pinned first: `select!` would copy all of its state
        let call = pin!(service.call(request));
        tokio::select! {
            biased;
            answer = call => answer,
            () = poll_fn(|cx| conn.lock().poll_gone(cx)) => return Err(Served::Gone),
        }
    };
    if asked.is_left_by(answer.status) {
        return switch(conn, &asked, answer).await.map(After::Switched);
    }
    let malformed = conn.lock().malformed();
    // whatever was made of it: the request itself was none
    let answer = malformed.map_or(answer, |why| service.refuse_called(&Reject::bad(why)));
    let mut says = answer.fields.get_all(name::CONNECTION);
    let closes = says.any(|value| value.eq_ignore_ascii_case(b"close"));
    drop(says);
    // nobody has a hold of the body any more, so what is left of it will stay unread
    let unread = !conn.lock().is_read() && (malformed.is_some() || Arc::strong_count(conn) == 1);
    // what follows a CONNECT that was refused may be meant for its other end
    let keep = keep_alive && !closes && !unread && asked.method != Method::CONNECT;
    let keep = keep && !closing.is_cancelled();
    let kept = respond(conn, &asked, answer, keep).await?;
    let mut state = conn.lock();
    Ok(match (state.finish(), kept) {
        (true, true) => After::Next,
        (true, false) if is_last && state.input.is_empty() => After::End(Next::Close),
        (true, false) => After::Close(false),
        (false, _) => After::Close(true),
    })
}

/// Writes the head of an answer that leaves HTTP; its body.
async fn switch<IO: Transport, B: Body>(
    conn: &Conn<IO>, asked: &Asked, answer: Response<B>,
) -> Result<B, Served> {
    let Response { status, mut fields, body } = answer;
    answer::frame(asked, status, &mut fields, &body);
    {
        let mut state = conn.lock();
        state.answers();
        answer::head(state.output.buffer(), asked, status, &fields, true);
    }
    let flushed = poll_fn(|cx| conn.lock().poll_flush(cx)).await;
    flushed.map(|()| body).map_err(|_| Served::Gone)
}

/// Waits for the head of the next request.
async fn next<IO: Transport>(
    conn: &Conn<IO>, config: &Config<'_>, closing: &CancellationToken,
) -> Next {
    let mut blank = false;
    while is_resting(conn, &mut blank) {
        let first = timeout(config.rest, poll_fn(|cx| conn.lock().poll_read(cx)));
        let first = tokio::select! {
            biased;
            first = first => first,
            () = closing.cancelled() => return Next::Close,
        };
        match first {
            Ok(Ok(1..)) => {}
            Ok(Ok(0) | Err(_)) | Err(_) => return Next::Close,
        }
    }
    let mut looked = 0;
    let whole = poll_fn(|cx| {
        let mut state = conn.lock();
        loop {
            if let Some(next) = take_head(&mut state, &mut looked) {
                return Poll::Ready(next);
            }
            match ready!(state.poll_read(cx)) {
                Ok(1..) => {}
                Ok(0) | Err(_) => return Poll::Ready(Next::Close),
            }
        }
    });
    let slow = Reject { status: StatusCode::REQUEST_TIMEOUT, why: "head took too long" };
    timeout(config.head, whole).await.unwrap_or(Next::Refuse(slow))
}

/// Whether nothing of a request came yet. One empty line before it is of a client that ends bodies
/// with it (RFC 9112 §2.2).
fn is_resting<IO: Transport>(conn: &Conn<IO>, blank: &mut bool) -> bool {
    let mut state = conn.lock();
    if !*blank && state.input.starts_with(b"\r\n") {
        state.input.advance(2);
        *blank = true;
    }
    state.input.is_empty()
}

/// Takes the head off the input, if all of it is there.
fn take_head<IO>(state: &mut State<IO>, looked: &mut usize) -> Option<Next> {
    match head::end(&state.input, *looked) {
        Err(reject) => Some(Next::Refuse(reject)),
        Ok(Some(end)) if end <= HEAD_BYTES_MAX => {
            let head = head::parse(&state.input[..end]);
            state.input.advance(end);
            Some(head.map_or_else(Next::Refuse, Next::Request))
        }
        Ok(None) if state.input.len() < HEAD_BYTES_MAX => {
            *looked = state.input.len().saturating_sub(3);
            None
        }
        Ok(Some(_) | None) => {
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            Some(Next::Refuse(Reject { status, why: "head is larger than 16 KiB" }))
        }
    }
}

/// Writes an answer to its end; whether the connection can go on.
async fn respond<IO: Transport, B>(
    conn: &Conn<IO>, asked: &Asked, answer: Response<B>, keep: bool,
) -> Result<bool, Served>
where
    B: Body,
{
    let Response { status, mut fields, mut body } = answer;
    let ending = answer::frame(asked, status, &mut fields, &body);
    let keep = keep && ending != Ending::Close;
    {
        let mut state = conn.lock();
        state.answers();
        answer::head(state.output.buffer(), asked, status, &fields, keep);
    }
    let mut writer = Writer::new(ending, asked.trailers);
    poll_fn(|cx| {
        loop {
            // the lock is not held here: the body may be read from this very connection
            let mut waits = false;
            while !writer.ended && !conn.lock().output.is_full() {
                let Poll::Ready(part) = body.poll_part(cx) else {
                    waits = true;
                    break;
                };
                if let Err(why) = writer.put(&mut conn.lock().output, part) {
                    tracing::debug!(%why, "answer could not be sent to its end");
                    return Poll::Ready(Err(Served::Aborted));
                }
            }
            let flushed = ready!(conn.lock().poll_flush(cx));
            match flushed {
                Err(_) => return Poll::Ready(Err(Served::Gone)),
                Ok(()) if writer.ended => return Poll::Ready(Ok(keep)),
                // an answer may be silent for long
                Ok(()) if waits => return conn.lock().poll_gone(cx).map(|()| Err(Served::Gone)),
                Ok(()) => {}
            }
        }
    })
    .await
}

/// Says that nothing more comes.
async fn shut<IO: Transport>(conn: &Conn<IO>) -> bool {
    let closing = poll_fn(|cx| Pin::new(&mut conn.lock().io).poll_shutdown(cx));
    timeout(LINGER, closing).await.is_ok_and(|closed| closed.is_ok())
}

/// Closes, and throws away what still comes for a while: closed at once, the kernel would answer
/// it with a reset, and the client might lose the answer (RFC 9112 §9.6). If it `waits` not, only
/// what came already is thrown away.
async fn linger<IO: Transport>(conn: &Conn<IO>, waits: bool) {
    if !shut(conn).await {
        return;
    }
    let mut left = LINGER_BYTES_MAX;
    let reading = poll_fn(|cx| -> Poll<io::Result<()>> {
        let mut state = conn.lock();
        loop {
            state.input.clear();
            match state.poll_read(cx)? {
                Poll::Pending if waits => return Poll::Pending,
                Poll::Pending | Poll::Ready(0) => return Poll::Ready(Ok(())),
                Poll::Ready(len) if len > left => return Poll::Ready(Ok(())),
                Poll::Ready(len) => left -= len,
            }
        }
    });
    if timeout(LINGER, reading).await.is_err() {
        tracing::trace!("client sent on after the last answer");
    }
}
