//! The public handles of a link: the client opens streams, and the server accepts them.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mesh_http::message::{Body, Part};
use tokio::time::{Instant, timeout_at};

use crate::body::{BodySink, LinkBody, SendBodyError};
use crate::connection::{Load, Role};
use crate::driver::{Config, Driver, SharedLink, start};
use crate::error::{Code, LinkError};
use crate::half::{RecvHalf, SendHalf, halves};
use crate::head::{Open, Opening, RequestHead, ResponseHead, TcpOpen};
use crate::limits::INLINE_BODY_MAX;
use crate::tcp::LinkStream;

/// Starts the client side of a link on `io`. Spawn the driver, which ends when the link does.
pub fn client<IO>(io: IO, config: Config) -> (LinkClient, Driver<IO>) {
    let (shared, driver) = start(io, Role::Client, config);
    (LinkClient::new(shared), driver)
}

/// Starts the server side of a link on `io`. Spawn the driver, which ends when the link does.
pub fn server<IO>(io: IO, config: Config) -> (LinkServer, Driver<IO>) {
    let (shared, driver) = start(io, Role::Server, config);
    (LinkServer::new(shared), driver)
}

/// The client side of a link. Clones share it. When the last one is dropped, the link accepts no
/// new streams and closes once the open ones have finished.
#[derive(Clone, Debug)]
pub struct LinkClient(Arc<ClientOwner>);

#[derive(Debug)]
struct ClientOwner(Arc<SharedLink>);

impl Drop for ClientOwner {
    fn drop(&mut self) {
        self.0.with(|connection| connection.shutdown());
    }
}

impl LinkClient {
    pub(crate) fn new(shared: Arc<SharedLink>) -> Self {
        Self(Arc::new(ClientOwner(shared)))
    }

    /// Opens an HTTP exchange without waiting. `end` specifies that the request has no body.
    ///
    /// Dropping the response cancels the exchange, and so does dropping the sink before it is
    /// finished.
    ///
    /// # Errors
    /// `LinkError::unprocessed` identifies the errors after which another link may be tried.
    pub fn open_http(
        &self, head: &RequestHead, end: bool,
    ) -> Result<(BodySink, ResponseFuture), LinkError> {
        let (send, recv) = self.open(Opening::Http(head), end)?;
        Ok((BodySink::new(send), ResponseFuture(Some(recv))))
    }

    /// Opens a TCP stream, which is writable immediately. Use `LinkStream::connected` to wait for
    /// the connection.
    ///
    /// # Errors
    /// Same as `open_http`.
    pub fn open_tcp(&self, open: TcpOpen) -> Result<LinkStream, LinkError> {
        let (send, recv) = self.open(Opening::Tcp(&open), false)?;
        Ok(LinkStream::new(BodySink::new(send), LinkBody::new(recv)))
    }

    /// Returns whether the peer has announced minor version 2, and so responds to port probes.
    pub fn accepts_probes(&self) -> bool {
        self.shared().with(|connection| connection.peer_accepts_certificates()) == Some(true)
    }

    /// Returns the number of open streams.
    pub fn in_flight(&self) -> u32 {
        self.shared().with(|connection| connection.active())
    }

    /// Returns whether the link is not draining. A full link may accept streams later.
    pub fn is_open(&self) -> bool {
        self.shared().with(|connection| !connection.draining())
    }

    /// Returns whether the peer has announced support for minor version 1.
    pub fn is_extended(&self) -> bool {
        self.shared().with(|connection| connection.is_extended())
    }

    /// Returns whether the peer's SETTINGS have arrived, which shows that it accepted the link.
    pub fn has_peer_settings(&self) -> bool {
        self.shared().with(|connection| connection.greeted())
    }

    /// Waits until the peer's SETTINGS have arrived or the link has ended. Cancel safe.
    pub async fn wait_for_peer_settings(&self) {
        poll_fn(|cx| self.shared().with(|connection| connection.poll_peer_settings(cx))).await;
    }

    /// Returns whether the peer has left a PING without any reply for `patience`. Unless the peer
    /// was heard a moment ago, this takes a round trip. A link that has ended is not silent.
    pub async fn is_silent(&self, patience: Duration) -> bool {
        let now = Instant::now().into_std();
        let Some(asked_at) = self.shared().with(|connection| connection.ask_for_input(now)) else {
            return false;
        };
        let heard = poll_fn(|cx| self.shared().with(|link| link.poll_input(asked_at, cx)));
        timeout_at(Instant::from_std(asked_at) + patience, heard).await.is_err()
    }

    /// Returns the link's load.
    pub fn load(&self) -> Load {
        self.shared().with(|connection| connection.load())
    }

    /// Waits until the link accepts no new streams, whichever side decided that. Only one task may
    /// wait at a time. Cancel safe.
    pub async fn draining(&self) {
        poll_fn(|cx| self.shared().with(|connection| connection.poll_draining(cx))).await;
    }

    /// Stops opening streams. The link closes once the open ones have finished. To limit the wait,
    /// put a deadline on the driver.
    pub fn close_gracefully(&self) {
        self.shared().with(|connection| connection.shutdown());
    }

    fn open(&self, open: Opening<'_>, end: bool) -> Result<(SendHalf, RecvHalf), LinkError> {
        let id = self.shared().with(|connection| connection.open(open, end))?;
        Ok(halves(self.shared(), id))
    }

    fn shared(&self) -> &Arc<SharedLink> {
        &self.0.0
    }
}

/// The server side of a link. Clones share it. When the last one is dropped, new streams are
/// refused and the link closes once the open ones have finished.
#[derive(Clone, Debug)]
pub struct LinkServer(Arc<ServerOwner>);

#[derive(Debug)]
struct ServerOwner(Arc<SharedLink>);

impl Drop for ServerOwner {
    fn drop(&mut self) {
        self.0.with(|connection| {
            connection.refuse_all();
            connection.shutdown();
        });
    }
}

impl LinkServer {
    pub(crate) fn new(shared: Arc<SharedLink>) -> Self {
        Self(Arc::new(ServerOwner(shared)))
    }

    /// Returns the next stream, or `None` once the link has drained or failed. Only one task may
    /// wait at a time. Cancel safe.
    pub async fn accept(&self) -> Option<Incoming> {
        let shared = &self.0.0;
        let (id, open) = poll_fn(|cx| shared.with(|connection| connection.poll_accept(cx))).await?;
        let (send, recv) = halves(shared, id);
        let responder = Responder { half: Some(send) };
        Some(Incoming { open, body: LinkBody::new(recv), responder })
    }

    /// Returns the number of open streams.
    pub fn in_flight(&self) -> u32 {
        self.0.0.with(|connection| connection.active())
    }

    /// Asks the client to open no more streams. The link closes once the open ones have finished.
    ///
    /// Keep accepting, because streams that crossed the GOAWAY in transit are still served. To
    /// limit the wait, put a deadline on the driver.
    pub fn close_gracefully(&self) {
        self.0.0.with(|connection| connection.shutdown());
    }

    /// Refuses all further streams, also of a client that ignores `close_gracefully`.
    pub fn refuse_new_streams(&self) {
        self.0.0.with(|connection| connection.refuse_all());
    }
}

/// A stream that the peer opened. Dropping the responder without responding resets it.
#[derive(Debug)]
pub struct Incoming {
    /// The stream's kind and request head.
    pub open: Open,
    /// The request body. Dropping it discards further data.
    pub body: LinkBody,
    /// Sends the response.
    pub responder: Responder,
}

impl Incoming {
    /// Accepts a TCP stream and notifies the caller that the instance is connected.
    ///
    /// # Errors
    /// Fails if the stream has failed or already has a response.
    pub fn accept_tcp(mut self) -> Result<LinkStream, LinkError> {
        let sink = self.responder.respond(&ResponseHead::connected(), false)?;
        Ok(LinkStream::new(sink, self.body))
    }
}

/// Sends the response on one stream.
#[derive(Debug)]
pub struct Responder {
    half: Option<SendHalf>,
}

impl Responder {
    /// Sends an interim (1xx) head.
    ///
    /// # Errors
    /// Fails if the stream has failed or the final head was sent.
    pub fn inform(&self, head: &ResponseHead) -> Result<(), LinkError> {
        if !head.informational() {
            return Err(LinkError::Misuse("not an informational head"));
        }
        let half = self.half.as_ref().ok_or(ALREADY_RESPONDED)?;
        half.shared.with(|connection| connection.send_head(half.id, head, false))
    }

    /// Returns whether the peer supports minor version 1.
    pub fn is_extended(&self) -> bool {
        let half = self.half.as_ref();
        half.is_some_and(|half| half.shared.with(|connection| connection.is_extended()))
    }

    /// Sends the final head and returns the body's sink, which is already finished if `end` is set.
    ///
    /// # Errors
    /// Fails if the stream has failed, or if the peer would reject the head, in which case another
    /// head may be tried.
    pub fn respond(&mut self, head: &ResponseHead, end: bool) -> Result<BodySink, LinkError> {
        if head.informational() {
            return Err(LinkError::Misuse("not a final head"));
        }
        let half = self.half.as_ref().ok_or(ALREADY_RESPONDED)?;
        half.shared.with(|connection| connection.send_head(half.id, head, end))?;
        self.half.take().map(BodySink::new).ok_or(ALREADY_RESPONDED)
    }

    /// Responds with `head` and all of `body`. A single-part body that is ready is sent together
    /// with the head.
    ///
    /// # Errors
    /// Same as `respond` and `BodySink::send_body`.
    pub async fn send<B: Body>(
        mut self, head: &ResponseHead, body: B,
    ) -> Result<(), SendBodyError<B::Error>> {
        self.try_send(head, body).await
    }

    /// Like `send`, but another head may be tried if the peer would reject this one.
    pub async fn try_send<B: Body>(
        &mut self, head: &ResponseHead, mut body: B,
    ) -> Result<(), SendBodyError<B::Error>> {
        if body.is_end() {
            return self.respond(head, true).map(drop).map_err(SendBodyError::Link);
        }
        let first = poll_fn(|cx| Poll::Ready(body.poll_part(cx))).await;
        match first {
            Poll::Ready(Some(Ok(Part::Data(data))))
                if data.len() <= INLINE_BODY_MAX && body.is_end() =>
            {
                self.send_whole(head, data).map_err(SendBodyError::Link)
            }
            first => {
                let sink = self.respond(head, false).map_err(SendBodyError::Link)?;
                sink.send_rest(first, body).await
            }
        }
    }

    fn send_whole(&mut self, head: &ResponseHead, data: Bytes) -> Result<(), LinkError> {
        let half = self.half.as_ref().ok_or(ALREADY_RESPONDED)?;
        half.shared.with(|connection| {
            connection.send_head(half.id, head, false)?;
            connection.send_data(half.id, data, true)
        })
    }

    /// Resets the stream without a response.
    pub fn reset(&mut self, code: Code) {
        if let Some(half) = self.half.take() {
            half.reset(code);
        }
    }

    /// Waits until the caller has cancelled the stream, or the link is gone. Cancel safe.
    pub async fn cancelled(&mut self) -> LinkError {
        poll_fn(|cx| self.poll_cancelled(cx)).await
    }

    /// Like `cancelled`, for a shared responder.
    pub fn poll_cancelled(&self, cx: &Context<'_>) -> Poll<LinkError> {
        self.half.as_ref().map_or(Poll::Ready(ALREADY_RESPONDED), |half| half.poll_failed(cx))
    }
}

/// A pending response, which resolves to its final head and body. Dropping it cancels the exchange.
#[derive(Debug)]
pub struct ResponseFuture(Option<RecvHalf>);

impl ResponseFuture {
    /// Returns the next head, including interim ones. Call `into_body` after the final one. Cancel
    /// safe.
    ///
    /// # Errors
    /// Returns the reason why the stream ended, or `LinkError::Misuse` after the final head.
    pub async fn head(&mut self) -> Result<ResponseHead, LinkError> {
        poll_fn(|cx| self.poll_head(cx)).await
    }

    /// Returns the body, once the final head was taken with `head`.
    pub fn into_body(mut self) -> Option<LinkBody> {
        self.0.take().map(LinkBody::new)
    }

    fn poll_head(&mut self, cx: &Context<'_>) -> Poll<Result<ResponseHead, LinkError>> {
        let Some(half) = &self.0 else { return Poll::Ready(Err(ALREADY_RESPONDED)) };
        half.shared.with(|connection| connection.poll_head(half.id, cx))
    }
}

impl ResponseFuture {
    /// Like polling the future, but passes each interim head to `on_interim`.
    pub fn poll_final(
        &mut self, cx: &Context<'_>, mut on_interim: impl FnMut(ResponseHead),
    ) -> Poll<Result<(ResponseHead, LinkBody), LinkError>> {
        loop {
            let head = std::task::ready!(self.poll_head(cx))?;
            if head.informational() {
                on_interim(head);
                continue;
            }
            let half = self.0.take().ok_or(ALREADY_RESPONDED)?;
            return Poll::Ready(Ok((head, LinkBody::new(half))));
        }
    }
}

impl Future for ResponseFuture {
    type Output = Result<(ResponseHead, LinkBody), LinkError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_final(cx, drop)
    }
}

const ALREADY_RESPONDED: LinkError = LinkError::Misuse("stream already has a response");
