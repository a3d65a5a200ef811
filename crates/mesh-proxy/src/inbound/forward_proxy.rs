//! Connects an egress gateway to an external host through a company's HTTP proxy.
//!
//! Such proxies usually allow `CONNECT` only to port 443, so plain HTTP is sent as requests with an
//! absolute URL (RFC 9112 §3.2.2). That URL always has the host that policy has allowed.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use mesh_core::api::Condition;
use mesh_core::name::{SecretName, ServiceName};
use mesh_core::policy::egress::HostPattern;
use mesh_core::remedy::{self, Remedy};
use mesh_http::http1::{self, Sent};
use mesh_http::message::{Request, Response, name};
use mesh_http::{Interim, NoInterim, RecvBody, Reject, Service, Upstream};
use mesh_sys::sync::Unpoisoned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::header_secrets::HeaderSecrets;
use crate::http::headers;
use crate::http::normalize::validate_request;
use crate::upstream::external::{AppConnection, Pipe};
use crate::worker::{Shared, Worker};

const HEAD_BYTES_MAX: usize = 16 << 10;

/// How long `mesh status` shows that a password was refused.
const REFUSAL_SHOWN: Duration = Duration::from_secs(60);

/// The password with which one external service uses a proxy.
#[derive(Clone)]
pub(super) struct ProxyPassword {
    /// The value of `Proxy-Authorization`.
    pub(super) authorization: String,
    service: ServiceName,
    /// The command that replaces it.
    remedy: Remedy,
}

impl ProxyPassword {
    /// Looks up the secret `name`, which holds `USER:PASSWORD`.
    pub(super) fn of(
        service: &ServiceName, secrets: &HeaderSecrets<'_>, name: &SecretName,
    ) -> Result<Self, RequestError> {
        let authorization = format!("Basic {}", STANDARD.encode(secrets.get_file(name)?));
        let remedy = remedy::share_secret(name, secrets.caller, secrets.recipients(name));
        Ok(Self { authorization, service: service.clone(), remedy })
    }

    fn report_refusal(&self, shared: &Shared) {
        let Self { service, remedy, .. } = self;
        let message = format!("the proxy of external service {service} refuses its password");
        let fault =
            Condition::outage("proxy_password", Some(service.clone()), message, remedy.to_string());
        shared.members.report(&format!("proxy of {service}"), REFUSAL_SHOWN, fault);
    }
}

/// Turns `proxy` into a tunnel to `host` (RFC 9110 §9.3.6).
pub(super) async fn open_tunnel(
    shared: &Shared, proxy: &mut TcpStream, host: &HostPattern, password: Option<&ProxyPassword>,
) -> io::Result<()> {
    let header =
        password.map(|password| format!("Proxy-Authorization: {}\r\n", password.authorization));
    let request =
        format!("CONNECT {host} HTTP/1.1\r\nHost: {host}\r\n{}\r\n", header.unwrap_or_default());
    proxy.write_all(request.as_bytes()).await?;
    // The head is short, and what follows it belongs to the tunnel.
    let (mut head, mut bytes_left) = (Vec::new(), HEAD_BYTES_MAX);
    let status = loop {
        bytes_left = (bytes_left.checked_sub(1))
            .ok_or_else(|| io::Error::other("the proxy's response has no end"))?;
        head.push(proxy.read_u8().await?);
        if head.ends_with(b"\n\r\n") || head.ends_with(b"\n\n") {
            let code = head.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
            match code.and_then(|code| StatusCode::from_bytes(code).ok()) {
                Some(status) if status.is_informational() => head.clear(),
                status => break status,
            }
        }
    };
    if let Some(StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED) = status {
        password.iter().for_each(|password| password.report_refusal(shared));
    }
    match status {
        Some(status) if status.is_success() => Ok(()),
        Some(status) => Err(io::Error::other(format!("the proxy responded with {status}"))),
        None => Err(io::Error::other("the proxy does not speak HTTP")),
    }
}

impl Worker {
    /// Returns a connection whose HTTP requests go to `host` through `proxy`.
    pub(super) fn relay_requests(
        &self, proxy: TcpStream, host: &HostPattern, password: Option<ProxyPassword>,
    ) -> io::Result<AppConnection> {
        let relay = RequestRelay {
            address: proxy.peer_addr()?,
            first: Mutex::new(Some(proxy)),
            client: Arc::default(),
            host: host.clone(),
            password,
            shared: Arc::clone(&self.shared),
        };
        let [near, far] = Pipe::pair();
        self.spawn(async move {
            let shared = &relay.shared;
            let places = &http1::FutureCache::default();
            let config =
                http1::Config { rest: shared.limits.rest, head: shared.limits.head, places };
            // It ends with the other end of the pipe.
            http1::serve(far, &relay, &config, &CancellationToken::new()).await;
        });
        Ok(AppConnection::Piped(Box::new(near), Box::new(host.clone())))
    }
}

/// Returns whether `response` is the proxy's own. Tinyproxy answers a wrong password with 401, and
/// adds `Via` only to what it has forwarded.
fn refuses_password<B>(Response { status, fields, .. }: &Response<B>) -> bool {
    let is_of_tinyproxy =
        fields.get("server").is_some_and(|server| server.starts_with(b"tinyproxy"));
    *status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        || *status == StatusCode::UNAUTHORIZED && is_of_tinyproxy && !fields.contains("via")
}

struct RequestRelay {
    address: SocketAddr,
    /// The connection that has shown the proxy to be reachable.
    first: Mutex<Option<TcpStream>>,
    client: Arc<http1::Client>,
    host: HostPattern,
    password: Option<ProxyPassword>,
    shared: Arc<Shared>,
}

impl RequestRelay {
    async fn forward(
        &self, mut request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let sent = validate_request(&mut request, None)?;
        let authority = self.host.to_string();
        let authority = authority.strip_suffix(":80").unwrap_or(&authority);
        request.target.path_and_query =
            format!("http://{authority}{}", sent.target.trim_start_matches('*'));
        headers::from_caller(&mut request.fields);
        headers::pass_expectation(&mut request.fields, request.version, "", interim);
        request.fields.set(name::HOST, authority.as_bytes());
        if let Some(password) = &self.password {
            // The proxy would echo the request, with the password.
            request.fields.remove("max-forwards");
            request.fields.set("proxy-authorization", password.authorization.as_bytes());
        }
        let connect = move || async move {
            let first = self.first.lock().unpoisoned().take();
            match first {
                Some(stream) => Ok(stream),
                None => http1::connect(self.address).await,
            }
        };
        let interim = &headers::FromApp(interim);
        let upstream = Upstream { interim, ..Upstream::at(self.address) };
        let sent =
            self.client.send_to(upstream, request.map(ProxyBody::from_caller), connect).await;
        let proxy = || format!("the proxy at {}", self.address);
        let mut response =
            match sent.map_err(|error| RequestError::from_send_error(&proxy(), &error))? {
                Sent::Answered(response) if !refuses_password(&response) => response,
                refusal => {
                    let text = format!("{}, which responded with {}", proxy(), refusal.status());
                    // The stream itself has not failed, so nothing else would report it.
                    match &self.password {
                        Some(password) => password.report_refusal(&self.shared),
                        None => {
                            tracing::error!("cannot send requests through {text}: set proxy.secret")
                        }
                    }
                    // The client's next connection gets the password that is current then.
                    let mut response = RequestError::Connect(text).response();
                    response.fields.set(name::CONNECTION, b"close");
                    return Ok(response);
                }
            };
        headers::from_app(&mut response.fields);
        // Squid's error pages repeat the request's headers.
        if self.password.is_some() && response.fields.contains("x-squid-error") {
            let text = format!("{} responded with {}\n", proxy(), response.status);
            return Ok(Response::new(response.status, ProxyBody::from_bytes(text)));
        }
        Ok(response.map(ProxyBody::from_app))
    }
}

impl Service for RequestRelay {
    type Body = ProxyBody;

    fn call(&self, request: Request<RecvBody>) -> impl Future<Output = Response<ProxyBody>> + Send {
        self.call_with(request, &NoInterim)
    }

    async fn call_with(
        &self, request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Response<ProxyBody> {
        self.forward(request, interim).await.unwrap_or_else(|error| error.response())
    }

    fn refuse(&self, reject: &Reject) -> Response<ProxyBody> {
        RequestError::Rejected(reject.clone()).response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_401_of_tinyproxy_refuses_the_password() {
        let tinyproxy = ("server", "tinyproxy/1.11.1");
        for (fields, expected) in [
            (vec![tinyproxy], true),
            (vec![tinyproxy, ("via", "1.1 proxy")], false),
            (vec![("server", "nginx")], false),
        ] {
            let mut response = Response::new(StatusCode::UNAUTHORIZED, ());
            response.fields = fields.into_iter().collect();
            assert_eq!(refuses_password(&response), expected);
        }
    }
}
