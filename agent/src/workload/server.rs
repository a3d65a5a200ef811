//! Serves the Workload API as gRPC on a Unix socket, to which any local user may connect.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http::StatusCode;
use mesh_http::message::{Body, Fields, Part, Request, Response, name};
use mesh_http::{RecvBody, Reject, Service, http1, http2};
use mesh_net::fair_pool::FairPool;
use mesh_proxy::attest::UnixClient;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::api::{Method, Status, WorkloadApi};

/// At this limit, the user with the most connections loses its oldest.
const CONNECTIONS_MAX: usize = 1024;
const STREAMS_PER_CONNECTION_MAX: usize = 100;
const REQUEST_BYTES_MAX: usize = 64 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How often a stream identifies its client again, and looks for a change.
const REFRESH_EVERY: Duration = Duration::from_secs(1);

/// The characters that `grpc-message` escapes, besides those that are not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Serves until `stop`. Streams then end, and their clients connect to the next process.
pub(crate) async fn serve(listener: UnixListener, api: WorkloadApi, stop: CancellationToken) {
    let (api, mut connections) = (Arc::new(api), JoinSet::new());
    let slots = FairPool::new("connections to the Workload API", CONNECTIONS_MAX);
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        while connections.try_join_next().is_some() {}
        let Ok((uid, stream)) =
            accepted.and_then(|(stream, _)| Ok((stream.peer_cred()?.uid(), stream)))
        else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (slot, serving) =
            (slots.admit(uid), serve_connection(stream, Arc::clone(&api), stop.clone()));
        connections.spawn(async move { slot.run(serving).await });
    }
    let _late = timeout(CLOSE_WITHIN, connections.join_all()).await;
}

async fn serve_connection(stream: UnixStream, api: Arc<WorkloadApi>, stop: CancellationToken) {
    let callers = Arc::clone(&api.callers);
    let attested = spawn_blocking(move || (callers.unix_client(&stream), stream)).await;
    let Ok((Ok(client), stream)) = attested else { return };
    let config =
        http1::Config { rest: IDLE_TIMEOUT, head: REQUEST_TIMEOUT, places: &Default::default() };
    http2::serve(stream, &Connection { api, client, stop: stop.clone() }, &config, &stop).await;
}

#[derive(Clone)]
struct Connection {
    api: Arc<WorkloadApi>,
    client: UnixClient,
    stop: CancellationToken,
}

impl Connection {
    async fn start(&self, request: Request<RecvBody>) -> Result<GrpcBody, Status> {
        if request.target.path_and_query.starts_with("/envoy.service.secret.") {
            let advice = "the agent serves the Workload API, not Envoy's SDS: give Envoy the files \
                          of `mesh agent certificate`";
            return Err(Status::unimplemented(advice));
        }
        // The specification requires it, so that no proxy can be made to call this API by mistake.
        if request.fields.get("workload.spiffe.io") != Some(b"true") {
            return Err(Status::invalid("the metadata workload.spiffe.io must be true"));
        }
        let method = Method::at(&request.target.path_and_query)
            .ok_or_else(|| Status::unimplemented("unknown method"))?;
        let message = timeout(REQUEST_TIMEOUT, read_message(request.body))
            .await
            .map_err(Status::invalid)??;
        let (service, first) = self.api.respond(&self.client, method, &message).await?;
        if method == Method::FetchX509Svid {
            tracing::info!(%service, uid = self.client.uid, "a process follows the private key through the Workload API");
        }
        let head = stream::iter([frame(&first)]);
        let rest = stream::unfold(Some((self.clone(), first)), move |state| async move {
            let (connection, last) = state?;
            Some(match connection.next_message(method, &last).await {
                Ok(next) => (frame(&next), Some((connection, next))),
                Err(status) => (Part::Trailers(status_fields(&status)), None),
            })
        });
        Ok(GrpcBody(Some(head.chain(rest).boxed())))
    }

    /// Waits for a message that differs from `last`, or for the end of the call.
    async fn next_message(&self, method: Method, last: &[u8]) -> Result<Vec<u8>, Status> {
        while method.is_stream() {
            let stopped =
                || Status::unavailable("the agent is stopping or being replaced".to_owned());
            self.stop.run_until_cancelled(sleep(REFRESH_EVERY)).await.ok_or_else(stopped)?;
            let (_, next) = self.api.respond(&self.client, method, &[]).await?;
            if next != last {
                return Ok(next);
            }
        }
        Err(Status::OK)
    }
}

impl Service for Connection {
    type Body = GrpcBody;

    async fn call(&self, request: Request<RecvBody>) -> Response<GrpcBody> {
        self.start(request)
            .await
            .map_or_else(|status| failure(&status), |body| response(Fields::new(), body))
    }

    fn max_streams(&self) -> usize {
        STREAMS_PER_CONNECTION_MAX
    }

    fn refuse(&self, reject: &Reject) -> Response<GrpcBody> {
        failure(&Status::invalid(reject.why))
    }
}

/// Reads the one message of a call.
async fn read_message(mut body: RecvBody) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    loop {
        if let Some(([flag, length @ ..], rest)) = bytes.split_first_chunk::<5>() {
            let length = u32::from_be_bytes(*length) as usize;
            if *flag != 0 {
                return Err(Status::unimplemented("requests cannot be compressed"));
            } else if length > REQUEST_BYTES_MAX {
                return Err(Status::invalid(format!(
                    "the request is larger than {REQUEST_BYTES_MAX} bytes"
                )));
            } else if let Some(message) = rest.get(..length) {
                return Ok(message.to_vec());
            }
        }
        match poll_fn(|cx| body.poll_part(cx)).await {
            Some(Ok(Part::Data(data))) => bytes.extend_from_slice(&data),
            _ => return Err(Status::invalid("the request has no complete message")),
        }
    }
}

fn frame(message: &[u8]) -> Part {
    Part::Data([&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into())
}

fn status_fields(status: &Status) -> Fields {
    let mut fields = Fields::new();
    fields.set_number("grpc-status", status.code.into());
    if !status.message.is_empty() {
        let message = String::from_iter(status.message.chars().take(1024));
        fields.set(
            "grpc-message",
            utf8_percent_encode(message.trim(), ESCAPED).to_string().as_bytes(),
        );
    }
    fields
}

fn failure(status: &Status) -> Response<GrpcBody> {
    response(status_fields(status), GrpcBody(None))
}

fn response(mut fields: Fields, body: GrpcBody) -> Response<GrpcBody> {
    fields.set(name::CONTENT_TYPE, b"application/grpc");
    Response { status: StatusCode::OK, fields, body }
}

/// Messages and a status, or `None` if the status is in the headers.
struct GrpcBody(Option<BoxStream<'static, Part>>);

impl Body for GrpcBody {
    type Error = Infallible;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, Infallible>>> {
        let Some(parts) = &mut self.0 else { return Poll::Ready(None) };
        let part = std::task::ready!(parts.poll_next_unpin(cx));
        self.0.take_if(|_| !matches!(part, Some(Part::Data(_))));
        Poll::Ready(part.map(Ok))
    }

    fn is_end(&self) -> bool {
        self.0.is_none()
    }

    fn length(&self) -> Option<u64> {
        None
    }
}
