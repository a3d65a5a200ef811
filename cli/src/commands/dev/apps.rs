//! The sample applications: plain HTTP servers on loopback, which know nothing about the mesh
//! except their upstream ports.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1 as client;
use hyper::server::conn::http1 as server;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::CliError;

/// Maximum response body size that a sample application reads.
const APPS_BODY_MAX: usize = 64 << 10;
/// Connections one sample application serves at a time.
const APPS_CONNECTIONS_MAX: usize = 512;

/// A sample application.
#[derive(Clone, Debug)]
pub(super) struct App {
    /// The name it reports in responses.
    pub(super) name: String,
    /// Its listen address.
    pub(super) listen: SocketAddr,
    /// The upstream listener that it calls before responding, if any.
    pub(super) upstream: Option<SocketAddr>,
}

/// Binds the listener of `app` and returns a future that serves until `stop` is cancelled.
pub(super) async fn bind(
    app: App, stop: CancellationToken,
) -> Result<impl Future<Output = ()>, CliError> {
    let listener = listen(&app.name, app.listen).await?;
    Ok(serve(listener, stop, move |stream| {
        let app = app.clone();
        serve_http(stream, move |request| handle_request(app.clone(), request))
    }))
}

/// Binds `address` for the application `name`.
pub(super) async fn listen(name: &str, address: SocketAddr) -> Result<TcpListener, CliError> {
    TcpListener::bind(address).await.map_err(|error| {
        CliError::Unavailable(format!("cannot listen on {address} for {name}: {error}"))
    })
}

/// Runs `handle` as a task for each connection, until `stop` is cancelled.
pub(super) async fn serve<H, F>(listener: TcpListener, stop: CancellationToken, handle: H)
where
    H: Fn(TcpStream) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < APPS_CONNECTIONS_MAX => accepted,
            Some(_) = connections.join_next(), if connections.len() >= APPS_CONNECTIONS_MAX => continue,
            () = stop.cancelled() => break,
        };
        if let Ok((stream, _)) = accepted {
            connections.spawn(handle(stream));
        }
    }
    connections.shutdown().await;
}

/// Responds to the HTTP/1.1 requests on `stream` with `handle`.
pub(super) async fn serve_http<H, F>(stream: TcpStream, handle: H)
where
    H: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<Full<Bytes>>>,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let response = handle(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let served = server::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(30))
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "connection ended");
    }
}

async fn handle_request(app: App, request: Request<Incoming>) -> Response<Full<Bytes>> {
    if request.uri().path() == "/health" {
        return Response::new(Full::from("ok\n"));
    }
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let caller = header("x-mesh-caller").unwrap_or("nobody");
    let mut text = format!("{} called by {caller}\n", app.name);
    if let Some(address) = app.upstream {
        match get(address, "/", &[]).await {
            Ok((StatusCode::OK, body)) => text.push_str(&body),
            Ok((status, body)) => {
                let mut response = Response::new(Full::from(format!("{text}{body}")));
                *response.status_mut() = status;
                return response;
            }
            Err(error) => {
                let mut response = Response::new(Full::from(format!("{text}{error}\n")));
                *response.status_mut() = StatusCode::BAD_GATEWAY;
                return response;
            }
        }
    }
    Response::new(Full::from(text))
}

/// Sends a GET request for `path` to `address` on a new connection, and returns the status and
/// body.
pub(super) async fn get(
    address: SocketAddr, path: &str, headers: &[(&'static str, &'static str)],
) -> Result<(StatusCode, String), String> {
    send(address, "GET", path, headers).await
}

/// Like [`get`], with any method.
pub(super) async fn send(
    address: SocketAddr, method: &str, path: &str, headers: &[(&'static str, &'static str)],
) -> Result<(StatusCode, String), String> {
    let exchange = async {
        let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        let (mut sender, connection) =
            client::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        let mut request = Request::builder().method(method).uri(path);
        if headers.iter().all(|(name, _)| *name != "host") {
            request = request.header("host", address.to_string());
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::<Bytes>::default()).map_err(|error| error.to_string())?;
        let receive = async {
            let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
            let status = response.status();
            let body = Limited::new(response.into_body(), APPS_BODY_MAX).collect().await;
            let body = body.map_err(|error| error.to_string())?.to_bytes();
            Ok((status, String::from_utf8_lossy(&body).into_owned()))
        };
        tokio::pin!(receive);
        tokio::select! {
            result = &mut receive => result,
            // The connection may close as soon as it has read the whole response.
            _ = connection => receive.await,
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(10), exchange).await;
    result.unwrap_or_else(|_| Err(format!("{address} did not respond within 10 s")))
}
