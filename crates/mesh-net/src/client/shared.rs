//! The state shared by the clones of a client, including the underlying HTTP client.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use arc_swap::ArcSwap;
use mesh_core::trust::Bundle;

use super::ClientError;
use crate::limits::client::{KEEP_ALIVE, KEEP_ALIVE_MAX};
use crate::tls::{Expected, Svid, SvidSource, TrustStore, client_config};

/// The state shared by the clones of a client.
#[derive(Debug)]
pub(super) struct ClientShared {
    pub(super) addresses: ArcSwap<Vec<String>>,
    /// The index of the server that last responded.
    pub(super) preferred: AtomicUsize,
    trust: Arc<TrustStore>,
    expected: Expected,
    identity: Option<Arc<SvidSource>>,
    connect_timeout: Duration,
    http: ArcSwap<HttpClientState>,
}

/// The HTTP client, with the identity and trust bundle it was built from. Its connections are used
/// only while those are current.
#[derive(Debug)]
pub(super) struct HttpClientState {
    svid: Option<Arc<Svid>>,
    bundle: Arc<Bundle>,
    pub(super) client: reqwest::Client,
}

impl ClientShared {
    pub(super) fn new(
        addresses: Vec<String>, trust: Arc<TrustStore>, expected: Expected,
        identity: Option<Arc<SvidSource>>, connect_timeout: Duration,
    ) -> Result<Self, ClientError> {
        let http = make_http(&trust, &expected, identity.as_ref(), connect_timeout)?;
        Ok(Self {
            addresses: ArcSwap::from_pointee(addresses),
            preferred: AtomicUsize::new(0),
            trust,
            expected,
            identity,
            connect_timeout,
            http: ArcSwap::from_pointee(http),
        })
    }

    /// Returns the HTTP client. Rebuilds it, with new connections, if the identity or trust bundle
    /// has changed.
    pub(super) fn http(&self) -> Result<Arc<HttpClientState>, ClientError> {
        let http = self.http.load_full();
        let same_svid = match (&self.identity, &http.svid) {
            (Some(source), Some(svid)) => Arc::ptr_eq(&source.current(), svid),
            _ => true,
        };
        if same_svid && Arc::ptr_eq(&self.trust.bundle(), &http.bundle) {
            return Ok(http);
        }
        let identity = self.identity.as_ref();
        let next =
            Arc::new(make_http(&self.trust, &self.expected, identity, self.connect_timeout)?);
        self.http.store(next.clone());
        Ok(next)
    }
}

fn make_http(
    trust: &Arc<TrustStore>, expected: &Expected, identity: Option<&Arc<SvidSource>>,
    connect_timeout: Duration,
) -> Result<HttpClientState, ClientError> {
    let (svid, bundle) = (identity.map(|source| source.current()), trust.bundle());
    let alpn: [&[u8]; 2] = [b"h2", b"http/1.1"];
    let config = client_config(identity.cloned(), trust.clone(), expected.clone(), &alpn)?;
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(Arc::unwrap_or_clone(config))
        .https_only(true)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .referer(false)
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .http2_keep_alive_timeout(KEEP_ALIVE_MAX)
        .build()
        .map_err(ClientError::Setup)?;
    Ok(HttpClientState { svid, bundle, client })
}
