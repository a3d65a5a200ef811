//! The admin listener, which serves readiness, metrics, config and status to this host only.
//!
//! Every local user can connect. Responses therefore hold no header values, and users share the
//! connection limit fairly.

pub mod socket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_net::fair_pool::FairPool;
use mesh_net::log_throttle::LogThrottle;
use mesh_net::metrics::{self, Format, MetricsEncodeError, MetricsResponse};
use mesh_net::peer::local_user;
use mesh_net::report;
use mesh_proxy::Exemplars;
use mesh_proxy::state::config_store::ConfigStore;
use mesh_sys::sync::Unpoisoned;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::app_metrics::AppMetrics;
use crate::metrics::ControlMetrics;
use crate::status::StatusRegistry;

const CONNECTIONS_MAX: usize = 64;
/// The number of responses that are rendered at once, each on a thread of the blocking pool.
const RENDERS_MAX: usize = 4;
const CONNECTION: Duration = Duration::from_secs(300);
const HEAD: Duration = Duration::from_secs(10);
const HEAD_BYTES_MAX: usize = 32 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state from which admin requests and remote queries are served.
pub(crate) struct Admin {
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    pub(crate) metrics: ControlMetrics,
    pub(crate) registry: Mutex<Registry>,
    /// Trace exemplars for the registry's request metrics.
    pub(crate) exemplars: Arc<Exemplars>,
    /// Application and process metrics, which are appended to those of the registry.
    pub(crate) apps: Arc<AppMetrics>,
}

/// Serves requests until `shutdown`. Owns the connection tasks.
pub(crate) async fn serve(listener: TcpListener, admin: Arc<Admin>, shutdown: CancellationToken) {
    let slots = FairPool::new("connections to the admin listener", CONNECTIONS_MAX);
    let renders = Arc::new(Semaphore::new(RENDERS_MAX));
    let accept_errors = LogThrottle::per_minute(1);
    let mut connections = JoinSet::new();
    loop {
        // Cancel safe: accept and join_next take one item or none.
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    let slot = slots.admit(local_user(&stream));
                    let serving = serve_connection(stream, admin.clone(), renders.clone());
                    connections.spawn(async move { slot.run(serving).await });
                }
                Err(error) => {
                    if let Some(suppressed) = accept_errors.allow() {
                        tracing::warn!(suppressed, "cannot accept on the admin listener: {error}");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

async fn serve_connection(stream: TcpStream, admin: Arc<Admin>, renders: Arc<Semaphore>) {
    let service = service_fn(|request: Request<Incoming>| {
        let (admin, request) = (admin.clone(), request.map(drop));
        let renders = renders.clone();
        async move {
            let permit = renders.acquire_owned().await;
            // Use the blocking pool: merging many applications' metrics takes a while, and this
            // runtime also serves DNS. The task holds the permit, because it outlives a client that
            // disconnects.
            let response = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                admin.respond(&request)
            });
            let failed = |reason| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{reason}\n"));
            Ok::<_, Infallible>(response.await.unwrap_or_else(failed))
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    if let Ok(Err(reason)) = timeout(CONNECTION, connection).await {
        tracing::debug!("admin connection: {reason}");
    }
}

impl Admin {
    fn respond<B>(&self, request: &Request<B>) -> Response<Full<Bytes>> {
        if !is_local(request.headers()) {
            // This prevents DNS rebinding, in which a web page gets its own name resolved to
            // loopback.
            let error = "the Host header must be localhost or a loopback address\n";
            return text(StatusCode::MISDIRECTED_REQUEST, error.to_owned());
        }
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "expected GET\n".to_owned());
        }
        match request.uri().path() {
            "/ready" => match self.status_registry.status().ready() {
                Ok(()) => text(StatusCode::OK, "ready\n".to_owned()),
                Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
            },
            "/metrics" => self.metrics(request.headers()),
            "/status" => json(serde_json::to_string_pretty(&self.status_registry.status())),
            "/config" => json(report::json(&*self.config_store.load())),
            _ => {
                let known = "expected /ready, /metrics, /status or /config\n";
                text(StatusCode::NOT_FOUND, known.to_owned())
            }
        }
    }

    fn metrics(&self, headers: &HeaderMap) -> Response<Full<Bytes>> {
        let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        match self.render_metrics(accept.unwrap_or_default()) {
            Ok(page) => with_type(StatusCode::OK, page.kind, page.body),
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    /// Renders the current metrics in the format that `accept` prefers, by default Prometheus text.
    ///
    /// # Errors
    /// Fails if the metrics cannot be encoded.
    pub(crate) fn render_metrics(
        &self, accept: &str,
    ) -> Result<MetricsResponse, MetricsEncodeError> {
        let format = Format::negotiate(accept, Format::Text);
        // Serialize scrapes, because each one rewrites the status gauges before encoding.
        let registry = self.registry.lock().unpoisoned();
        self.metrics.show(&self.status_registry.status());
        let mut page = metrics::encode(&registry, format)?;
        drop(registry);
        page.body = match format {
            Format::Text => page.body,
            Format::OpenMetrics => self.exemplars.add_to(page.text().unwrap_or_default()).into(),
            Format::Protobuf => self.exemplars.add_to_protobuf(&page.body),
        };
        self.apps.append_to(&mut page.body, format)?;
        Ok(page)
    }
}

/// Returns whether there is exactly one Host header and it names loopback, with any port.
pub(crate) fn is_local(headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter();
    let (Some(host), None) = (hosts.next(), hosts.next()) else { return false };
    let Ok(host) = host.to_str() else { return false };
    if let Ok(address) = host.parse::<SocketAddr>() {
        return address.ip().is_loopback();
    }
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        Some(_) | None => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn json(encoded: serde_json::Result<String>) -> Response<Full<Bytes>> {
    match encoded {
        Ok(body) => {
            with_type(StatusCode::OK, "application/json", mesh_net::escape::json(&body) + "\n")
        }
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    with_type(status, "text/plain; charset=utf-8", body)
}

fn with_type(
    status: StatusCode, content_type: &'static str, body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use http_body_util::BodyExt;
    use mesh_core::name::ServiceName;
    use mesh_core::policy::{Field, Origin, RouteActions, RouteMatch};
    use mesh_core::resource::{CompiledRoute, ServiceRoutes};
    use mesh_core::revision::Revision;
    use mesh_core::time::UnixMillis;
    use mesh_proxy::testing::empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn admin() -> Admin {
        let mut registry = Registry::default();
        Admin {
            config_store: ConfigStore::new(empty()),
            status_registry: Arc::new(StatusRegistry::new(
                "web-7".parse().unwrap(),
                1,
                UnixMillis(1),
            )),
            metrics: ControlMetrics::register(&mut registry),
            registry: registry.into(),
            exemplars: Arc::default(),
            apps: AppMetrics::new("web-7".to_owned()),
        }
    }

    async fn get(admin: &Admin, path: &str) -> (StatusCode, String) {
        let request = Request::get(path).header("host", "localhost:7302").body(()).unwrap();
        let response = admin.respond(&request);
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn ready_follows_agent_status() {
        let admin = admin();
        let (status, reason) = get(&admin, "/ready").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(reason.starts_with("no active config"), "{reason}");
        admin.status_registry.update(|status| {
            status.revision = Revision::new(1, 1);
            status.listening = true;
        });
        assert_eq!(get(&admin, "/ready").await.0, StatusCode::OK);
    }

    #[tokio::test]
    async fn endpoints_serve_expected_content() {
        let admin = admin();
        let (_, status) = get(&admin, "/status").await;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        assert_eq!(status["node"], "web-7");
        assert_eq!(status["stale_since"], 1);
        let (_, config) = get(&admin, "/config").await;
        let config: serde_json::Value = serde_json::from_str(&config).unwrap();
        assert_eq!(config["host"]["node"], "web-7");
        let (_, metrics) = get(&admin, "/metrics").await;
        assert!(metrics.ends_with("# EOF\n") && metrics.contains("mesh_agent_connected 0"));
        assert_eq!(get(&admin, "/other").await.0, StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn config_has_header_names_but_no_values() {
        let (mut snapshot, mut steering) = (empty(), RouteActions::default());
        steering.headers.request.set.push(Field::new("x-tenant", "made-up-key").unwrap());
        let route = CompiledRoute {
            index: 0,
            matches: RouteMatch::default(),
            backends: Vec::new(),
            timeout_ms: 1,
            resilience: Default::default(),
            steering,
            origin: Origin::default(),
        };
        let service: ServiceName = "orders".parse().unwrap();
        let routes = ServiceRoutes {
            id: snapshot.host.service_id(&service),
            service: service.clone(),
            revision: snapshot.revision,
            protocol: None,
            timeout_ms: 1,
            connect_timeout_ms: 1,
            balance: Default::default(),
            resilience: Default::default(),
            fault: None,
            trace: None,
            path_allows: Default::default(),
            origin: None,
            version: 1,
            routes: vec![route],
            outside: None,
        };
        snapshot.routes.insert(service, Arc::new(routes));
        let admin = Admin { config_store: ConfigStore::new(snapshot), ..admin() };
        let (_, config) = get(&admin, "/config").await;
        assert!(config.contains("x-tenant") && !config.contains("made-up-key"), "{config}");
    }

    #[tokio::test]
    async fn idle_connections_do_not_lock_out_a_scraper() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1024).unwrap();
        let (address, shutdown) = (listener.local_addr().unwrap(), CancellationToken::new());
        let serving = tokio::spawn(serve(listener, Arc::new(admin()), shutdown.clone()));
        let mut idle = Vec::new();
        for _ in 0..3 * CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let mut scraper = TcpStream::connect(address).await.unwrap();
        scraper.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let mut status_line = [0; 12];
        timeout(HEAD, scraper.read_exact(&mut status_line)).await.unwrap().unwrap();
        assert_eq!(&status_line, b"HTTP/1.1 200");
        shutdown.cancel();
        serving.await.unwrap();
    }

    #[test]
    fn metrics_are_openmetrics_only_on_request() {
        for (accept, kind, suffix) in [
            ("*/*", "text/plain", "_total"),
            ("application/openmetrics-text", "application/openm", ""),
        ] {
            let page = admin().render_metrics(accept).unwrap();
            let text = page.text().unwrap();
            assert!(page.kind.starts_with(kind), "{}", page.kind);
            for name in ["mesh_agent_streams_opened", "process_cpu_seconds"] {
                assert!(text.contains(&format!("# TYPE {name}{suffix} counter\n")), "{text}");
            }
            assert_eq!(text.find("# EOF\n"), Some(text.len() - 6), "{text}");
        }
    }

    #[test]
    fn only_loopback_host_headers_are_accepted() {
        let admin = admin();
        let cases = [
            (Some("localhost"), true),
            (Some("LOCALHOST:7302"), true),
            (Some("127.0.0.1:7302"), true),
            (Some("[::1]:7302"), true),
            (Some("[::1]"), true),
            (Some("evil.example"), false),
            (Some("127.0.0.1.evil.example:7302"), false),
            (Some("localhost.evil.example"), false),
            (Some("10.0.0.7:7302"), false),
            (Some(""), false),
            (None, false),
        ];
        for (host, want) in cases {
            let mut request = Request::get("/ready").body(()).unwrap();
            if let Some(host) = host {
                request.headers_mut().insert(header::HOST, host.parse().unwrap());
            }
            let refused = admin.respond(&request).status() == StatusCode::MISDIRECTED_REQUEST;
            assert_eq!(!refused, want, "{host:?}");
        }
        let two = Request::get("/ready").header("host", "localhost").header("host", "localhost");
        let refused = admin.respond(&two.body(()).unwrap()).status();
        assert_eq!(refused, StatusCode::MISDIRECTED_REQUEST);
        let post = Request::post("/ready").header("host", "localhost").body(()).unwrap();
        assert_eq!(admin.respond(&post).status(), StatusCode::METHOD_NOT_ALLOWED);
    }
}
