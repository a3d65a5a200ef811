//! An HTTP/2 client for applications, which multiplexes requests over pooled connections.

mod request;

use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use http::Method;
use mesh_sys::sync::Unpoisoned;
use request::{ClientRequest, StreamAttempt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::conn::{H2Conn, LocalLimits, Role};
use super::driver::H2Driver;
use super::timeouts::ConnTimeouts;
use crate::http1::{SendError, connect};
use crate::limits::{
    APP_ATTEMPTS_MAX, APP_CONNECTIONS_ALL_MAX, APP_CONNECTIONS_MAX, APP_H2_IDLE_TIMEOUT,
    APP_HANDSHAKE_TIMEOUT, APP_HEADERS_TIMEOUT, APP_STREAM_WAIT,
};
use crate::message::{Body, Fields, Request, Response, Target};
use crate::{PoolKey, RecvBody, Transport, Upstream};

/// Spawns a connection's task. The provider owns the tasks and awaits them.
type Spawn = Box<dyn Fn(Pin<Box<dyn Future<Output = ()> + Send>>) + Send + Sync>;

/// A pending connection attempt.
pub type Connecting<'a, IO> = Pin<Box<dyn Future<Output = Result<IO, SendError>> + Send + 'a>>;

/// A function that opens a connection.
type Connect<'a, IO> = dyn Fn() -> Connecting<'a, IO> + Sync + 'a;

/// An HTTP/2 client with a pool of connections to applications on this host. It opens one
/// connection per application, and more when the stream limit is reached. On drop, the connections
/// close once their streams have finished.
pub struct Client {
    apps: Arc<Mutex<HashMap<PoolKey, Arc<AppPool>>>>,
    spawn: Spawn,
    /// Whether requests use the `https` scheme.
    is_secure: bool,
}

/// The connections of one [`PoolKey`].
struct AppPool {
    key: PoolKey,
    conns: Mutex<Vec<Arc<H2Conn>>>,
    /// The holder of this lock may connect, and concurrent requests share the result. A cancelled
    /// request leaves its pending connection to the next one, so that a hung application is not
    /// dialled repeatedly.
    connecting: tokio::sync::Mutex<Option<PendingHandshake>>,
    /// Notified when a stream or a connection slot becomes available.
    capacity_freed: Arc<Notify>,
    /// Counts failed connection attempts.
    connect_failures: AtomicU64,
}

/// A connection that is waiting for the application's initial SETTINGS.
struct PendingHandshake {
    conn: Arc<H2Conn>,
    /// The handshake deadline, which all waiters share.
    deadline: Instant,
}

impl Client {
    /// Creates a client. `spawn` must run each future to completion.
    pub fn new(
        spawn: impl Fn(Pin<Box<dyn Future<Output = ()> + Send>>) + Send + Sync + 'static,
    ) -> Self {
        Self { apps: Arc::default(), spawn: Box::new(spawn), is_secure: false }
    }

    /// Marks all of the client's connections as using TLS.
    #[must_use]
    pub fn over_tls(mut self) -> Self {
        self.is_secure = true;
        self
    }

    /// Sends `request` to the application on `address`. A request that the application definitely
    /// did not process is retried, as long as none of its body was sent.
    ///
    /// # Errors
    /// Returns `SendError`, and specifically `SendError::Connect` if the application saw nothing of
    /// the request.
    pub async fn send<B>(
        &self, address: SocketAddr, request: Request<B>,
    ) -> Result<Response<RecvBody>, SendError>
    where
        B: Body + Send + 'static,
    {
        let connect = move || Box::pin(connect(address)) as Connecting<'_, TcpStream>;
        self.send_by(address, request, &connect).await
    }

    /// Like `send`, but calls `connect` if no connection to `address` has capacity.
    ///
    /// # Errors
    /// Same as `send`.
    pub async fn send_by<B, IO>(
        &self, address: SocketAddr, request: Request<B>, connect: &Connect<'_, IO>,
    ) -> Result<Response<RecvBody>, SendError>
    where
        B: Body + Send + 'static,
        IO: Transport,
    {
        self.send_to(Upstream::at(address), request, connect).await
    }

    /// Like `send_by`, with the options in `upstream`.
    pub async fn send_to<B, IO>(
        &self, upstream: Upstream<'_>, request: Request<B>, connect: &Connect<'_, IO>,
    ) -> Result<Response<RecvBody>, SendError>
    where
        B: Body + Send + 'static,
        IO: Transport,
    {
        let address = upstream.key.address;
        let mut client_request = ClientRequest::new(request, self.is_secure);
        let mut deadline = None;
        for _ in 0..APP_ATTEMPTS_MAX {
            let open_stream = self.app(&upstream.key).open(&mut client_request);
            let stream = match open_stream {
                Some(stream) => stream,
                None => {
                    let deadline =
                        *deadline.get_or_insert_with(|| Instant::now() + APP_STREAM_WAIT);
                    // Boxed, because most requests find a free stream.
                    let opening = Box::pin(timeout_at(
                        deadline,
                        self.open(&upstream, &mut client_request, connect),
                    ));
                    opening.await.map_err(|_| {
                        not_sent(address, "timed out waiting for a free HTTP/2 stream")
                    })??
                }
            };
            if upstream.single_use {
                self.close(&upstream.key);
            }
            match client_request.await_response(stream, upstream.interim).await {
                StreamAttempt::Response(response) => return Ok(response),
                StreamAttempt::Retryable(retry) => client_request = *retry,
                StreamAttempt::Failed(error) => return Err(error),
                StreamAttempt::NotRetryable => {
                    return Err(not_sent(address, "it refused the request"));
                }
            }
        }
        Err(not_sent(address, "it refused the request repeatedly"))
    }

    /// Closes the connections of `key` once their open streams have finished.
    pub fn close(&self, key: &PoolKey) {
        let app = self.apps.lock().unpoisoned().get(key).cloned();
        app.iter().for_each(|app| app.close());
    }

    /// Removes the entries left by requests that were cancelled before they had a connection.
    pub fn prune(&self) {
        let mut apps = self.apps.lock().unpoisoned();
        apps.retain(|_, app| Arc::strong_count(app) > 1 || !app.lock().is_empty());
    }

    /// Opens a stream, on a new connection if necessary.
    async fn open<B, IO>(
        &self, upstream: &Upstream<'_>, request: &mut ClientRequest<B>, connect: &Connect<'_, IO>,
    ) -> Result<(Arc<H2Conn>, u32), SendError>
    where
        B: Body + Send + 'static,
        IO: Transport,
    {
        let (app, address) = (self.app(&upstream.key), upstream.key.address);
        let limits =
            LocalLimits { header_bytes: upstream.max_header_bytes, ..LocalLimits::default() };
        loop {
            let capacity_freed = app.capacity_freed.notified();
            let mut capacity_freed = std::pin::pin!(capacity_freed);
            capacity_freed.as_mut().enable();
            if let Some(stream) = app.open(request) {
                return Ok(stream);
            }
            let connect_failures = app.connect_failures.load(Ordering::Relaxed);
            let mut pending = app.connecting.lock().await;
            // Another request may have connected meanwhile.
            if let Some(stream) = app.open(request) {
                return Ok(stream);
            }
            if app.connect_failures.load(Ordering::Relaxed) != connect_failures {
                // Fail now, or every waiter would repeat the failed attempt in sequence.
                return Err(not_sent(address, "a concurrent connection attempt failed"));
            }
            // A connection that closed while no request was waiting is no evidence about the next
            // one.
            pending.take_if(|pending| !app.is_open(&pending.conn));
            if pending.is_some() || app.has_room() {
                let result = self.await_handshake(&mut pending, limits, &app, connect).await;
                if result.is_err() {
                    app.connect_failures.fetch_add(1, Ordering::Relaxed);
                    forget_if_unused(&self.apps, &app);
                }
                result?;
            } else {
                drop(pending);
                capacity_freed.await;
            }
        }
    }

    fn app(&self, key: &PoolKey) -> Arc<AppPool> {
        let mut apps = self.apps.lock().unpoisoned();
        if let Some(app) = apps.get(key) {
            return Arc::clone(app);
        }
        Arc::clone(apps.entry(key.clone()).or_insert(Arc::new(AppPool::new(key.clone()))))
    }

    /// Waits for the application's initial SETTINGS, on the pending connection in `pending` or on a
    /// new one.
    async fn await_handshake<IO: Transport>(
        &self, pending: &mut Option<PendingHandshake>, limits: LocalLimits, app: &Arc<AppPool>,
        connect: &Connect<'_, IO>,
    ) -> Result<(), SendError> {
        let (conn, deadline) = match pending {
            Some(PendingHandshake { conn, deadline }) => (Arc::clone(conn), *deadline),
            None => {
                let conn = self.spawn_connection(connect().await?, limits, app);
                let deadline = Instant::now() + APP_HANDSHAKE_TIMEOUT;
                *pending = Some(PendingHandshake { conn: Arc::clone(&conn), deadline });
                (conn, deadline)
            }
        };
        let has_settings = async {
            loop {
                let mut capacity_freed = std::pin::pin!(app.capacity_freed.notified());
                capacity_freed.as_mut().enable();
                let (has_settings, has_ended) = {
                    let state = conn.lock();
                    (state.has_peer_settings(), state.over().is_some())
                };
                if has_settings || has_ended {
                    return has_settings;
                }
                capacity_freed.await;
            }
        };
        let has_settings = timeout_at(deadline, has_settings).await.unwrap_or(false);
        *pending = None;
        if has_settings {
            return Ok(());
        }
        conn.with(super::conn::H2State::go_away);
        Err(not_sent(app.key.address, "it did not complete the HTTP/2 handshake"))
    }

    /// Spawns the task that drives a connection until it closes.
    fn spawn_connection(
        &self, stream: impl Transport, limits: LocalLimits, app: &Arc<AppPool>,
    ) -> Arc<H2Conn> {
        let timeouts = ConnTimeouts { idle: APP_H2_IDLE_TIMEOUT, head: APP_HEADERS_TIMEOUT };
        let mut driver = H2Driver::new(stream, Role::Client, timeouts, limits);
        let conn = Arc::clone(&driver.conn);
        conn.lock().capacity_freed = Some(Arc::clone(&app.capacity_freed));
        app.lock().push(Arc::clone(&conn));
        let (apps, app, running) = (Arc::clone(&self.apps), Arc::clone(app), Arc::clone(&conn));
        (self.spawn)(Box::pin(async move {
            let ended = poll_fn(|cx| driver.poll(cx, |_| {})).await;
            tracing::trace!(?ended, "connection to an application ended");
            app.lock().retain(|other| !Arc::ptr_eq(other, &running));
            app.capacity_freed.notify_waiters();
            forget_if_unused(&apps, &app);
        }));
        conn
    }
}

/// Removes `app` from `apps` if it has no connection, and only the caller and the map hold it.
fn forget_if_unused(apps: &Mutex<HashMap<PoolKey, Arc<AppPool>>>, app: &Arc<AppPool>) {
    let mut apps = apps.lock().unpoisoned();
    let is_unused = |known: &Arc<AppPool>| known.lock().is_empty() && Arc::strong_count(known) <= 2;
    if apps.get(&app.key).is_some_and(is_unused) {
        apps.remove(&app.key);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let apps = self.apps.lock().unpoisoned();
        apps.values().for_each(|app| app.close());
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let apps = self.apps.lock().unpoisoned();
        f.debug_struct("Client").field("apps", &apps.keys()).finish_non_exhaustive()
    }
}

impl AppPool {
    fn new(key: PoolKey) -> Self {
        Self {
            key,
            conns: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            capacity_freed: Arc::new(Notify::new()),
            connect_failures: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Arc<H2Conn>>> {
        self.conns.lock().unpoisoned()
    }

    fn close(&self) {
        self.lock().iter().for_each(|conn| conn.with(super::conn::H2State::go_away));
    }

    /// Returns whether `conn` is still open.
    fn is_open(&self, conn: &Arc<H2Conn>) -> bool {
        let runs = |other: &Arc<H2Conn>| Arc::ptr_eq(other, conn) && conn.lock().over().is_none();
        self.lock().iter().any(runs)
    }

    /// Returns whether another connection may be opened.
    fn has_room(&self) -> bool {
        let conns = self.lock();
        // Draining connections accept no requests and may last a long time, so they count
        // separately.
        let open = conns.iter().filter(|conn| !conn.lock().is_going_away()).count();
        open < APP_CONNECTIONS_MAX && conns.len() < APP_CONNECTIONS_ALL_MAX
    }

    /// Opens a stream on the first connection that has capacity.
    fn open<B>(&self, request: &mut ClientRequest<B>) -> Option<(Arc<H2Conn>, u32)>
    where
        B: Body + Send + 'static,
    {
        let conns = self.lock();
        let opened = |conn: &Arc<H2Conn>| {
            let open =
                |state: &mut super::conn::H2State| state.has_room().then(|| request.open(state));
            conn.with(open).map(|id| (Arc::clone(conn), id))
        };
        conns.iter().find_map(opened)
    }
}

/// Returns the error for a request that the application never saw.
fn not_sent(address: SocketAddr, reason: &'static str) -> SendError {
    let source = std::io::Error::new(std::io::ErrorKind::ConnectionRefused, reason);
    SendError::Connect { address, source }
}

/// Encodes a request's header block, which is the same on every connection.
fn head_of(method: &Method, target: &Target, fields: &Fields, is_secure: bool) -> Bytes {
    // The margin is for the other pseudo-headers.
    let mut head = BytesMut::with_capacity(fields.size() + target.path_and_query.len() + 64);
    super::head::put_request(&mut head, (method, is_secure), target, fields);
    head.freeze()
}
