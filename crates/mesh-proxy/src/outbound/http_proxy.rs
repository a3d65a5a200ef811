//! Serves a client that has the agent in `HTTP_PROXY`, and asks for an external host by its URL.
//!
//! For a TCP service, the request travels in the stream that `CONNECT` would open, so the same rules,
//! gateways and address checks apply. A client may name another host in each request.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use mesh_core::name::ServiceName;
use mesh_core::path::host_and_port;
use mesh_core::policy::egress::HostPattern;
use mesh_http::http1::{self, Raw, SendError, Sent};
use mesh_http::message::{Request, Response, Target, name};
use mesh_http::{Interim, Transport, Upstream};
use mesh_sys::sync::Unpoisoned;

use super::normalized::NormalizedRequest;
use super::request_info::RequestInfo;
use super::{CallerIdentity, Destination, LocalConnection, stream, tunnel};
use crate::body::ProxyBody;
use crate::connection::close_signal::CloseSignal;
use crate::error::RequestError;
use crate::http::headers;
use crate::upstream::external::{AppConnection, Pipe};
use crate::worker::Worker;

/// What the host of a proxied request stands for.
pub(super) enum ProxiedHost {
    /// A service with an HTTP protocol, which takes the request like any other.
    Http(ServiceName),
    Tcp(ServiceName, Box<HostPattern>),
}

/// The idle stream to the host of a connection's last request.
#[derive(Default)]
pub(super) struct LastStream(Mutex<Option<Arc<HostClient>>>);

struct HostClient {
    service: ServiceName,
    host: Box<HostPattern>,
    client: Arc<http1::Client<AppConnection>>,
    /// The stream, once the host has switched it to another protocol.
    switched: Mutex<Option<Raw<AppConnection>>>,
}

/// Finds the external service that has `authority`.
pub(super) async fn find(
    worker: &Worker, source: &CallerIdentity, authority: &str,
) -> Result<ProxiedHost, RequestError> {
    let host = (host_and_port(authority).ok())
        .and_then(|(name, port)| HostPattern::host(&name, port.map_or(80, u16::from)).ok())
        .ok_or_else(|| RequestError::BadRequest("the URL has no valid host".to_owned()))?;
    let found = worker.service_of_tunnel(source, &host).await;
    let index = worker.shared.config.current().host_index().unwrap_or_default();
    // An exact host wins over a wildcard, which would skip its HTTP rules.
    let binding = index.binding_origin(&host, |service| worker.declares(Some(source), service));
    let Some(service) = binding.or(index.originating(&host).filter(|_| found.is_err())) else {
        return Ok(ProxiedHost::Tcp(found?, Box::new(host)));
    };
    let (_, routes) = worker.wait_for_routes(service).await?;
    if routes.outside.as_ref().is_some_and(|external| external.hosts.len() > 1) {
        return Err(RequestError::NoHost(format!(
            "{service} balances requests over its hosts: call http://{service}.mesh, give {host} a \
             service of its own, or set protocol = \"tcp\""
        )));
    }
    Ok(ProxiedHost::Http(service.clone()))
}

impl LocalConnection {
    /// Sends the request `sent` to `host` of the TCP `service`.
    pub(super) async fn send_in_stream(
        &self, service: ServiceName, host: Box<HostPattern>, sent: &NormalizedRequest,
        body: ProxyBody, interim: &dyn Interim, info: &mut RequestInfo,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let to = &*self.last_stream.client_for(service, host);
        let name = to.host.to_string();
        let mut fields = sent.head.fields.clone();
        headers::from_caller(&mut fields);
        fields.set(name::HOST, sent.head.authority.as_deref().unwrap_or_default().as_bytes());
        if !sent.head.upgrade.is_empty() {
            fields.set(name::CONNECTION, b"upgrade");
            fields.set(name::UPGRADE, sent.head.upgrade.as_bytes());
        }
        let target = Target { authority: None, path_and_query: sent.target().to_owned() };
        let method = sent.head.method.clone();
        let request = Request {
            method,
            target,
            version: http::Version::HTTP_11,
            fields,
            body,
            upgrade: None,
        };
        info.service = Some(to.service.clone());
        let mut refusal = None;
        let connect = async {
            self.open_stream(to, info).await.map_err(|error| {
                refusal = Some(error);
                SendError::Closed
            })
        };
        let interim = &headers::FromApp(interim);
        let nowhere = Upstream::at(SocketAddr::from(([0; 4], 0)));
        let upstream = Upstream { interim, preserve_case: true, ..nowhere };
        let sent = to.client.send_to(upstream, request, move || connect).await;
        match sent.map_err(|error| {
            refusal.unwrap_or_else(|| RequestError::from_send_error(&name, &error))
        })? {
            Sent::Answered(mut response) => {
                headers::from_app(&mut response.fields);
                Ok(response.map(ProxyBody::from_app))
            }
            Sent::Switched(response) => Ok(response.map(|stream| {
                *to.switched.lock().unpoisoned() = Some(stream);
                ProxyBody::empty()
            })),
        }
    }

    async fn open_stream(
        &self, to: &HostClient, info: &mut RequestInfo,
    ) -> Result<AppConnection, RequestError> {
        let source = self.source.as_ref().map_err(Clone::clone)?;
        let address = self.target_mode.intercepted().map(|first| first.address);
        let destination =
            Destination { host: Some(to.host.clone()), address, ..to.service.clone().into() };
        let body = tunnel::dial(&self.worker, source, destination, true, info).await?;
        let [near, far] = Pipe::pair();
        let worker = Arc::clone(&self.worker);
        let caller = source.name.to_string();
        self.worker.spawn(async move {
            if let Some(upgraded) = body.into_switched() {
                // It ends with the other end of the pipe, which the client's connection owns.
                stream::relay_upgraded(&worker, far, upgraded, caller, &CloseSignal::default())
                    .await;
            }
        });
        Ok(AppConnection::Piped(Box::new(near), to.host.clone()))
    }
}

/// Relays between a `caller` and its `host` after an upgrade. The stream's own task records it.
pub(super) async fn relay_switched(
    mut caller: impl Transport, mut host: Raw<AppConnection>, close: &CloseSignal,
) {
    let has_ended = tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut caller, &mut host) => copied.is_ok(),
        () = close.closed() => false,
    };
    if !has_ended {
        caller.abort();
    }
}

impl LastStream {
    pub(super) fn take_switched(&self) -> Option<Raw<AppConnection>> {
        self.0.lock().unpoisoned().as_ref()?.switched.lock().unpoisoned().take()
    }

    fn client_for(&self, service: ServiceName, host: Box<HostPattern>) -> Arc<HostClient> {
        let mut last = self.0.lock().unpoisoned();
        last.take_if(|last| last.service != service || last.host != host);
        let new = || {
            Arc::new(HostClient {
                service,
                host,
                client: Arc::default(),
                switched: Mutex::default(),
            })
        };
        Arc::clone(last.get_or_insert_with(new))
    }
}
