//! [`Client`]: calls to applications over connections that are kept, without a task for each.

mod download;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use http::{Method, StatusCode};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use self::download::{Answering, Download};
use super::answer::{self, Ending};
use super::conn::State;
use super::head;
use super::raw::Raw;
use super::reply::{self, Reply};
use super::upgrade::Upgrade;
use super::writer::Writer;
use crate::edge::framing::settle_length;
use crate::edge::limits::{APP_CONNECT, APP_IDLE, APP_IDLE_MAX, HEAD_BYTES_MAX, INFORMED_MAX};
use crate::edge::{RecvBody, Transport};
use crate::message::{Body, Fields, Request, Response, name};

impl Transport for TcpStream {
    fn abort(&self) {
        if let Err(error) = self.set_zero_linger() {
            tracing::debug!(%error, "connection is closed without a reset");
        }
    }
}

/// The connections to applications on this host, kept while idle.
#[derive(Debug)]
pub struct Client<IO = TcpStream>(Mutex<HashMap<SocketAddr, Vec<Idle<IO>>>>);

struct Idle<IO> {
    /// Boxed, for it goes from hand to hand.
    state: Box<State<IO>>,
    since: Instant,
}

/// What an application made of a request.
#[derive(Debug)]
pub enum Sent<IO = TcpStream> {
    /// It answered.
    Answered(Response<RecvBody>),
    /// It answered 101: the connection leaves HTTP for the protocol that was asked for.
    Switched(Response<Raw<IO>>),
}

impl<IO> Sent<IO> {
    /// The status of the answer.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Answered(response) => response.status,
            Self::Switched(response) => response.status,
        }
    }

    /// The answer, if it is one of HTTP.
    pub fn answer(&self) -> Option<&Response<RecvBody>> {
        match self {
            Self::Answered(response) => Some(response),
            Self::Switched(_) => None,
        }
    }
}

impl<IO: Transport> Sent<IO> {
    /// The same over what `change` makes of its transport.
    pub fn over<T>(self, change: impl FnOnce(IO) -> T) -> Sent<T> {
        match self {
            Self::Answered(response) => Sent::Answered(response),
            Self::Switched(response) => Sent::Switched(response.map(|raw| raw.map(change))),
        }
    }
}

/// Why an application did not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// It saw nothing of the request.
    #[error("cannot connect to the application on {address}")]
    Connect {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// It closed the connection before it answered.
    #[error("the application closed the connection before it answered")]
    Closed,
    /// The request's body broke off.
    #[error("the request broke off: {0}")]
    Request(String),
    /// What it sent is no answer that has one reading.
    #[error("the application's answer is malformed: {0}")]
    Answer(&'static str),
}

impl<IO> Default for Client<IO> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl Client {
    /// Sends `request`, in origin form, to the application on `address`. A kept connection that
    /// turns out to be closed is replaced, unless the application may have acted on the request. One
    /// with the field `upgrade` may be answered 101, no other.
    ///
    /// # Errors
    /// [`SendError`]
    pub fn send<B>(
        self: &Arc<Self>, address: SocketAddr, request: Request<B>,
    ) -> impl Future<Output = Result<Sent, SendError>>
    where
        B: Body + Send + 'static,
    {
        // no `async fn`, which holds its arguments twice
        self.send_by(address, request, async move || connect(address).await)
    }
}

impl<IO: Transport> Client<IO> {
    /// [`Client::send`] over a connection that `connect` makes where none to `address` is kept.
    ///
    /// # Errors
    /// [`SendError`]
    pub async fn send_by<B>(
        self: &Arc<Self>, address: SocketAddr, request: Request<B>,
        connect: impl AsyncFnOnce() -> Result<IO, SendError>,
    ) -> Result<Sent<IO>, SendError>
    where
        B: Body + Send + 'static,
    {
        let Request { method, target, mut fields, upgrade, body, .. } = request;
        let ending = frame(&method, &mut fields, &body);
        let repeatable = body.is_end() && method.is_idempotent();
        let mut call = Call {
            client: Arc::clone(self),
            address,
            upgrade,
            method,
            target: target.path_and_query,
            fields,
            upload: Upload { body, writer: Writer::new(ending, true), broken: false, begun: false },
        };
        if let Some(state) = self.take(address) {
            call = match call.exchange(state).await {
                Err((SendError::Closed, Some(call))) if repeatable || call.is_whole() => call,
                outcome => return outcome.map_err(|(why, _)| why),
            };
        }
        // boxed, for most calls find a connection
        let stream = Box::pin(connect()).await?;
        call.exchange(Box::new(State::new(stream))).await.map_err(|(why, _)| why)
    }

    fn take(&self, address: SocketAddr) -> Option<Box<State<IO>>> {
        let mut apps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let idle = apps.get_mut(&address)?;
        while let Some(Idle { mut state, since }) = idle.pop() {
            // bytes that nobody asked for, or the end: nothing may be sent on it
            let quiet = state.poll_read(&mut Context::from_waker(Waker::noop())).is_pending();
            if quiet && since.elapsed() < APP_IDLE {
                return Some(state);
            }
        }
        None
    }

    fn put(&self, address: SocketAddr, mut state: Box<State<IO>>) {
        if !state.is_at_rest() {
            return;
        }
        state.rest();
        let mut apps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let idle = apps.entry(address).or_default();
        if idle.len() < APP_IDLE_MAX {
            idle.push(Idle { state, since: Instant::now() });
        }
    }

    /// Closes what was idle for too long, and forgets applications that have nothing else.
    pub fn prune(&self) {
        let mut apps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        apps.retain(|_, idle| {
            idle.retain(|one| one.since.elapsed() < APP_IDLE);
            !idle.is_empty()
        });
    }
}

/// Connects to the application on `address`.
///
/// # Errors
/// [`SendError::Connect`]
pub async fn connect(address: SocketAddr) -> Result<TcpStream, SendError> {
    let failed = |source| SendError::Connect { address, source };
    let connecting = timeout(APP_CONNECT, TcpStream::connect(address)).await;
    let stream = connecting.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?;
    let stream = stream.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    Ok(stream)
}

/// How the body of a request ends, and a head that says so.
fn frame(method: &Method, fields: &mut Fields, body: &impl Body) -> Ending {
    fields.remove(name::TRANSFER_ENCODING);
    if let Some(length) = settle_length(fields) {
        return Ending::Length(length);
    }
    if !body.is_end() {
        // said in so many words, or a GET would lose its body
        fields.set(name::TRANSFER_ENCODING, b"chunked");
        return Ending::Chunked;
    }
    // RFC 9110 §8.6: methods that mean something by a body say when there is none
    if [Method::POST, Method::PUT, Method::PATCH].contains(method) {
        fields.set(name::CONTENT_LENGTH, b"0");
    }
    Ending::None
}

fn put_head(out: &mut BytesMut, method: &Method, target: &str, fields: &Fields) {
    out.reserve(target.len() + fields.block().len() + 2 * fields.len() + 64);
    out.put_slice(method.as_str().as_bytes());
    out.put_u8(b' ');
    out.put_slice(target.as_bytes());
    out.put_slice(b" HTTP/1.1\r\n");
    answer::put_fields(out, fields);
    out.put_slice(b"\r\n");
}

/// A request on its way.
struct Call<B, IO> {
    client: Arc<Client<IO>>,
    address: SocketAddr,
    method: Method,
    /// What it asks for.
    upgrade: Option<Upgrade>,
    target: String,
    fields: Fields,
    upload: Upload<B>,
}

/// The body of a request, as far as it was not sent yet.
struct Upload<B> {
    body: B,
    writer: Writer,
    /// The application takes no more of it; it may answer all the same.
    broken: bool,
    /// Something of it was read.
    begun: bool,
}

impl<B, IO> Call<B, IO>
where
    B: Body + Send + 'static,
    IO: Transport,
{
    /// Whether the application lacked a body that is still all here: it cannot have acted.
    fn is_whole(&self) -> bool {
        !self.upload.begun && !self.upload.writer.ended
    }

    /// Sends the request on `state` and waits for the answer's head. Gives the call back if
    /// nothing of an answer came.
    async fn exchange(
        mut self, mut state: Box<State<IO>>,
    ) -> Result<Sent<IO>, (SendError, Option<Self>)> {
        // one that was tried on a closed connection begins anew
        self.upload.broken = false;
        put_head(state.output.buffer(), &self.method, &self.target, &self.fields);
        let (mut looked, mut informed) = (0, 0);
        let replied = poll_fn(|cx| {
            if let Poll::Ready(Err(why)) = self.upload.poll(&mut state, cx) {
                return Poll::Ready(Err(SendError::Request(why)));
            }
            loop {
                match take_reply(&mut state.input, &mut looked, &self.method) {
                    Err(why) => return Poll::Ready(Err(SendError::Answer(why))),
                    Ok(Some(reply)) if is_preliminary(reply.status) => {
                        (looked, informed) = (0, informed + 1);
                        if informed > INFORMED_MAX {
                            let why = "more than 8 preliminary answers";
                            return Poll::Ready(Err(SendError::Answer(why)));
                        }
                        continue;
                    }
                    Ok(Some(reply)) => return Poll::Ready(Ok(reply)),
                    Ok(None) => {}
                }
                match ready!(state.poll_read(cx)) {
                    Ok(1..) => {}
                    Ok(0) | Err(_) => return Poll::Ready(Err(SendError::Closed)),
                }
            }
        });
        match replied.await {
            Ok(reply) if reply.status == StatusCode::SWITCHING_PROTOCOLS => {
                self.switched(*state, reply).map(Sent::Switched).map_err(|why| (why, None))
            }
            Ok(reply) => Ok(Sent::Answered(self.answered(state, reply))),
            Err(SendError::Closed) if state.input.is_empty() && informed == 0 => {
                Err((SendError::Closed, Some(self)))
            }
            Err(why) => Err((why, None)),
        }
    }

    /// The connection as the application sees it now, if it was asked to.
    fn switched(self, state: State<IO>, reply: Reply) -> Result<Response<Raw<IO>>, SendError> {
        let asked = self.upgrade.is_some_and(|upgrade| upgrade.is_taken(&reply.fields));
        if !asked || !state.output.is_empty() {
            return Err(SendError::Answer("101 without having been asked to"));
        }
        Ok(Response { status: reply.status, fields: reply.fields, body: state.into_raw() })
    }

    fn answered(self, mut state: Box<State<IO>>, reply: Reply) -> Response<RecvBody> {
        state.receives(reply.ending);
        let length = match reply.ending {
            Ending::Length(length) => Some(length),
            Ending::None => Some(0),
            Ending::Chunked | Ending::Close => None,
        };
        let whole = if length == Some(0) { Some(Bytes::new()) } else { state.take_whole() };
        let download = Download::new(state, self, reply.keep_alive);
        let body = match whole {
            Some(whole) => {
                download.finish_now();
                RecvBody::whole(whole)
            }
            None => RecvBody::new(Arc::new(Answering::new(download)), 0, length),
        };
        Response { status: reply.status, fields: reply.fields, body }
    }
}

/// An answer that another one follows. 101 is the last: what follows it is no HTTP.
fn is_preliminary(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

/// Takes an answer's head off the input, if all of it is there.
fn take_reply(
    input: &mut BytesMut, looked: &mut usize, method: &Method,
) -> Result<Option<Reply>, &'static str> {
    match head::end(input, *looked).map_err(|reject| reject.why)? {
        Some(end) if end <= HEAD_BYTES_MAX => reply::parse(&input.split_to(end), method).map(Some),
        None if input.len() < HEAD_BYTES_MAX => {
            *looked = input.len().saturating_sub(3);
            Ok(None)
        }
        Some(_) | None => Err("head is larger than 16 KiB"),
    }
}

impl<B> Upload<B>
where
    B: Body,
{
    /// Sends what can be sent; ready once all of it was.
    fn poll<IO: Transport>(
        &mut self, state: &mut State<IO>, cx: &mut Context<'_>,
    ) -> Poll<Result<(), String>> {
        loop {
            let mut waits = false;
            while !self.broken && !self.writer.ended && !state.output.is_full() {
                let Poll::Ready(part) = self.body.poll_part(cx) else {
                    waits = true;
                    break;
                };
                self.begun = true;
                self.writer.put(&mut state.output, part)?;
            }
            if self.broken {
                return Poll::Pending;
            }
            match ready!(state.poll_flush(cx)) {
                // it may have answered before it closed
                Err(_) => self.broken = true,
                Ok(()) if self.writer.ended => return Poll::Ready(Ok(())),
                Ok(()) if waits => return Poll::Pending,
                Ok(()) => {}
            }
        }
    }
}

impl<IO> std::fmt::Debug for Idle<IO> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Idle").field("since", &self.since).finish_non_exhaustive()
    }
}
