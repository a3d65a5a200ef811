//! The shop's applications. Each waits, fails and calls its upstreams as its operations specify.
//!
//! The TCP services do not speak their namesakes' protocols. They read one line and write one.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::behavior::{self, Operation};
use crate::commands::dev::sample::SampleApp;
use crate::commands::dev::{apps, gateway};

/// Maximum length of a TCP command or reply, in bytes.
const LINE_MAX: u64 = 256;
/// Timeout for a TCP command and its reply.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// One application of the shop, at its host's address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Instance {
    /// Its service, port and upstreams.
    pub(super) app: SampleApp,
    /// The address of its own listener and of its upstream listeners.
    pub(super) ip: IpAddr,
}

impl Instance {
    /// Returns its listen address.
    pub(super) fn address(self) -> SocketAddr {
        SocketAddr::new(self.ip, self.app.port)
    }

    /// Serves one connection until it ends.
    pub(super) async fn serve_connection(self, stream: TcpStream) {
        if !behavior::is_tcp(self.app.service) {
            apps::serve_http(stream, move |request| self.handle_request(request)).await;
        } else if let Ok(Err(error)) =
            tokio::time::timeout(TCP_TIMEOUT, self.handle_command(stream)).await
        {
            tracing::debug!(app = self.app.instance, %error, "connection ended");
        }
    }

    /// Calls `operation` through this instance's upstream listener, or as a customer through the
    /// gateway.
    pub(super) async fn call(self, operation: &'static Operation) -> Result<(), String> {
        let service = operation.service;
        let (port, headers): (_, &[_]) = if self.app.service == gateway::SERVICE {
            (self.app.port, &[("host", gateway::HOST)])
        } else {
            let upstream = self.app.upstreams.iter().find(|(name, _)| *name == service);
            (upstream.ok_or_else(|| format!("{service} is not an upstream"))?.1, &[])
        };
        let address = SocketAddr::new(self.ip, port);
        if behavior::is_tcp(service) {
            let reply = tokio::time::timeout(TCP_TIMEOUT, send_command(address, operation.method));
            return match reply.await {
                Ok(Ok(reply)) if reply == "OK\n" => Ok(()),
                Ok(Ok(reply)) => Err(format!("{service} replied {reply:?}")),
                Ok(Err(error)) => Err(format!("{service}: {error}")),
                Err(_) => Err(format!("{service} did not reply within {TCP_TIMEOUT:?}")),
            };
        }
        let path = operation.path_for(1000 + (random() * 9000.0) as u32);
        let (status, body) = apps::send(address, operation.method, &path, headers).await?;
        if status.is_success() {
            return Ok(());
        }
        Err(format!("{service} returned {status}: {}", body.trim()))
    }

    async fn handle_request(self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let operation = behavior::find(self.app.service, request.method().as_str(), path);
        let (status, text) = match (operation, path == "/health") {
            (Some(operation), _) => self.perform(operation).await,
            (None, true) if behavior::is_healthy(&self.app) => (StatusCode::OK, "ok".to_owned()),
            (None, true) => (StatusCode::SERVICE_UNAVAILABLE, "the disk is full".to_owned()),
            (None, false) => (StatusCode::NOT_FOUND, "not found".to_owned()),
        };
        let body = format!("{} (v{}): {text}\n", self.app.instance, self.app.version);
        let mut response = Response::new(Full::from(body));
        *response.status_mut() = status;
        response
    }

    async fn handle_command(self, mut stream: TcpStream) -> std::io::Result<()> {
        let command = read_line(&mut stream).await?;
        // A health check closes the connection without sending a command.
        if command.is_empty() {
            return Ok(());
        }
        let reply = match behavior::find(self.app.service, command.trim(), "") {
            Some(operation) => self.perform(operation).await.1,
            None => "unknown command".to_owned(),
        };
        let line = format!("{reply}\n");
        stream.write_all(line.as_bytes()).await?;
        // Like a real database, it leaves closing to the client.
        read_line(&mut stream).await.map(drop)
    }

    /// Does the work of `operation`, and returns the status and text of its response.
    async fn perform(self, operation: &'static Operation) -> (StatusCode, String) {
        let fault = behavior::fault(&self.app);
        tokio::time::sleep(operation.latency(fault, random())).await;
        if happens(fault.error_percent) {
            return (fault.status, "simulated failure".to_owned());
        }
        for call in operation.calls {
            if happens(call.percent)
                && let Err(error) = self.call(call.to).await
            {
                return (StatusCode::BAD_GATEWAY, error);
            }
        }
        (StatusCode::OK, "OK".to_owned())
    }
}

/// Returns a random number that is at least 0 and less than 1.
pub(super) fn random() -> f64 {
    // Every `RandomState` has different keys.
    let bits = RandomState::new().hash_one(0_u8) as u32;
    f64::from(bits) / (f64::from(u32::MAX) + 1.0)
}

fn happens(percent: u32) -> bool {
    random() * 100.0 < f64::from(percent)
}

async fn send_command(address: SocketAddr, command: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let line = format!("{command}\n");
    stream.write_all(line.as_bytes()).await?;
    read_line(&mut stream).await
}

async fn read_line(stream: &mut TcpStream) -> std::io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_MAX)).read_line(&mut line).await?;
    Ok(line)
}
