//! The dashboard for teams: the `[ui]` listener of `meshd`, with the operator's certificate.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{Request, Response, header};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::stream::LEVEL_HEADER;
use mesh_net::tasks::Stop;
use mesh_net::tls::{CertificateFiles, LoadedCertificate};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tower::ServiceExt;

use super::backend::{ApiBackend, ApiCall, DashboardCall};
use super::guard::AllowedHosts;
use super::handler::Dashboard;
use super::links::LinkCodes;
use super::listen;
use super::rejection::Rejection;
use super::session::Sessions;
use crate::api::{self, Peer, Server};
use crate::bind::{ListenError, bind};
use crate::config::DashboardConfig;
use crate::http_limits::{H2, HTTP1};

/// The bound `[ui]` listener, ready to serve.
pub(crate) struct SharedDashboard {
    config: DashboardConfig,
    listener: TcpListener,
    files: CertificateFiles,
    certificate: LoadedCertificate,
}

impl SharedDashboard {
    /// Loads the certificate and binds the port.
    ///
    /// # Errors
    /// `ListenError` if either fails.
    pub(crate) async fn bind(config: DashboardConfig) -> Result<Self, ListenError> {
        let files =
            CertificateFiles::new(config.certificate.clone(), config.key.clone(), &[H2, HTTP1]);
        let certificate = files.load().await.map_err(ListenError::DashboardCertificate)?;
        let listener = bind("ui", config.listen)?;
        Ok(Self { config, listener, files, certificate })
    }

    /// Returns the listener's address, with the actual port if port 0 was configured.
    pub(crate) fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap_or(self.config.listen)
    }

    /// Serves until `stop`. The session key is derived from the active key-encryption key, so a session
    /// works on every server and across restarts.
    pub(crate) async fn serve(self, server: Arc<Server>, mut stop: Stop) -> Result<(), Infallible> {
        let Self { config, listener, files, certificate } = self;
        let credentials = Arc::clone(&server.credentials);
        let dashboard = Arc::new(Dashboard {
            backend: Box::new(InProcessApi(api::router(&server))),
            hosts: AllowedHosts::Named(config.hosts),
            read_only: config.read_only,
            sessions: Sessions::following(move || (*credentials.active_kek().bytes()).into()),
            links: LinkCodes::default(),
        });
        let (sender, current) = watch::channel(certificate.acceptor);
        tokio::select! {
            () = listen::serve(dashboard, listener, Some(current), stop.requested()) => {}
            _ = files.watch(certificate.digest, sender) => {}
        }
        Ok(())
    }
}

/// Passes requests to this server's API router, which applies its usual checks and limits. A
/// request without a token is anonymous.
struct InProcessApi(Router);

impl ApiBackend for InProcessApi {
    fn execute(&self, call: ApiCall) -> BoxFuture<'static, Response<Body>> {
        self.execute_route(call.into())
    }

    fn execute_route(&self, call: DashboardCall) -> BoxFuture<'static, Response<Body>> {
        let mut request = Request::builder()
            .method(call.route.spec().method)
            .uri(call.target)
            .header(LEVEL_HEADER, FEATURE_LEVEL)
            .extension(Peer { address: call.client, identity: None });
        if let Some(token) = &call.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.reveal()));
        }
        let (router, request) = (self.0.clone(), request.body(call.body));
        Box::pin(async move {
            let Ok(request) = request else { return Rejection::NoRoute.into_response() };
            let Ok(response) = router.oneshot(request).await;
            response
        })
    }
}
