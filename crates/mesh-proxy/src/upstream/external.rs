//! Connections to external services. Their hosts are verified, and learn nothing about the mesh.
//! Requests have already been authorized as for any callee, and the outbound side has chosen the
//! address.

mod local_address;
mod name_cache;
mod pipe;
mod resolver;
mod server_name;
mod tls;

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use hashbrown::HashMap;
pub(crate) use local_address::is_local_address;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::HostPattern;
use mesh_core::resource::ExternalHost;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::{PoolKey, Transport, http1, http2};
use mesh_sys::sync::Unpoisoned;
pub(crate) use pipe::Pipe;
pub(crate) use resolver::{CacheLookup, ExternalResolver};
pub(crate) use server_name::{GuardedStream, begins_hello};
pub(crate) use tls::{ClientCertificate, ExternalTrust};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::client::TlsStream;

use crate::state::model::External;

/// A connection to a local application or an external host.
#[derive(Debug)]
pub(crate) enum AppConnection {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Guarded(Box<GuardedStream>),
    /// Plain HTTP for this host, which another task passes on.
    Piped(Box<Pipe>, Box<HostPattern>),
}

impl AppConnection {
    /// Returns the external host, if the client speaks to it itself.
    pub(crate) fn host(&self) -> Option<&HostPattern> {
        match self {
            Self::Guarded(guarded) => Some(&guarded.host),
            Self::Piped(_, host) => Some(host),
            Self::Plain(_) | Self::Tls(_) => None,
        }
    }
}

/// One worker's connection pools for external services.
#[derive(Debug, Default)]
pub(crate) struct ExternalClients(Mutex<HashMap<ServiceName, Arc<ExternalPools>>>);

#[derive(Debug)]
pub(crate) struct ExternalPools {
    /// The settings that the pools were created with. They are not reused once the settings change.
    definition: Arc<External>,
    /// For each caller, the digest of the secrets with which its connections were opened.
    credentials: Mutex<HashMap<Arc<str>, u64>>,
    pub(crate) http1: Arc<http1::Client<AppConnection>>,
    pub(crate) http2: http2::Client,
}

impl ExternalPools {
    /// Returns whether all connections of `caller` have the secrets with this `digest`.
    fn accepts(&self, (caller, digest): (&Arc<str>, u64)) -> bool {
        let mut all = self.credentials.lock().unpoisoned();
        *all.entry(Arc::clone(caller)).or_insert(digest) == digest
    }
}

impl ExternalClients {
    /// Returns the pools of `service`. `credentials` is the caller and the digest of its secrets.
    pub(crate) fn clients(
        &self, service: &ServiceName, external: &Arc<External>,
        credentials: Option<(&Arc<str>, u64)>, runtime: &Handle,
    ) -> Arc<ExternalPools> {
        let mut all = self.0.lock().unpoisoned();
        let same = |existing: &&Arc<ExternalPools>| {
            is_same_definition(&existing.definition.hosts, &external.hosts)
                && existing.definition.connects_like(external)
                && credentials.is_none_or(|credentials| existing.accepts(credentials))
        };
        if let Some(existing) = all.get(service).filter(same) {
            return Arc::clone(existing);
        }
        let runtime = runtime.clone();
        let http2 = http2::Client::new(move |work| drop(runtime.spawn(work)));
        let clients = Arc::new(ExternalPools {
            definition: Arc::clone(external),
            credentials: Mutex::new(
                credentials
                    .map(|(caller, digest)| (Arc::clone(caller), digest))
                    .into_iter()
                    .collect(),
            ),
            http1: Arc::default(),
            http2: if external.tls.is_some() { http2.over_tls() } else { http2 },
        });
        all.insert(service.clone(), Arc::clone(&clients));
        clients
    }

    /// Closes the idle connections of `key` to `service`.
    pub(crate) fn close(&self, service: &ServiceName, key: &PoolKey) {
        if let Some(clients) = self.0.lock().unpoisoned().get(service) {
            clients.http1.close(key);
            clients.http2.close(key);
        }
    }

    /// Closes idle connections, and forgets services that are no longer external.
    pub(crate) fn prune(&self, snapshot: &ProxySnapshot) {
        let mut all = self.0.lock().unpoisoned();
        all.retain(|service, clients| {
            clients.http1.prune();
            clients.http2.prune();
            snapshot.outside(service).is_some()
        });
    }
}

/// Returns whether two lists of hosts differ at most in their discovered endpoints.
fn is_same_definition(old: &[ExternalHost], new: &[ExternalHost]) -> bool {
    fn definition(host: &ExternalHost) -> (&str, u16, bool) {
        (host.name(), host.port(), host.is_remote_only())
    }
    old.iter().map(definition).eq(new.iter().map(definition))
}

impl Transport for AppConnection {
    fn abort(&self) {
        match self {
            Self::Plain(stream) => stream.abort(),
            Self::Tls(stream) => stream.get_ref().0.abort(),
            Self::Guarded(guarded) => guarded.stream.abort(),
            Self::Piped(pipe, _) => pipe.abort(),
        }
    }

    fn plain_socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            Self::Tls(_) | Self::Piped(..) => None,
            Self::Guarded(guarded) => Some(&guarded.stream),
        }
    }

    fn set_silent(&self, is_silent: bool) {
        if let Self::Plain(stream) = self {
            stream.set_silent(is_silent);
        }
    }

    fn probe_silence(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.probe_silence(),
            Self::Tls(stream) => stream.get_ref().0.probe_silence(),
            Self::Guarded(guarded) => guarded.stream.probe_silence(),
            Self::Piped(..) => false,
        }
    }

    fn cancel_abort(&self) {
        match self {
            Self::Plain(stream) => stream.cancel_abort(),
            Self::Tls(stream) => stream.get_ref().0.cancel_abort(),
            Self::Guarded(guarded) => guarded.stream.cancel_abort(),
            Self::Piped(pipe, _) => pipe.cancel_abort(),
        }
    }
}

impl AsyncRead for AppConnection {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Piped(stream, _) => Pin::new(stream).poll_read(cx, buf),
            Self::Guarded(guarded) => Pin::new(&mut guarded.stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for AppConnection {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Piped(stream, _) => Pin::new(stream).poll_write(cx, buf),
            Self::Guarded(guarded) => guarded.poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Piped(stream, _) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Guarded(guarded) => guarded
                .poll_write(cx, slices.iter().find(|one| !one.is_empty()).map_or(&[], |one| one)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
            Self::Guarded(_) | Self::Piped(..) => false,
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Piped(stream, _) => Pin::new(stream).poll_flush(cx),
            Self::Guarded(guarded) => Pin::new(&mut guarded.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Piped(stream, _) => Pin::new(stream).poll_shutdown(cx),
            Self::Guarded(guarded) => Pin::new(&mut guarded.stream).poll_shutdown(cx),
        }
    }
}
