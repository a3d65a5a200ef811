//! Sends API requests, with server selection, retries and deadlines.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, header};
use mesh_core::api::{ApiError, LEADER_HEADER, REVISION_HEADER};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::revision::Revision;
use mesh_core::stream::LEVEL_HEADER;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::builder::check_addresses;
use super::error::certificate_alert;
use super::failover::{
    AttemptFailure, classify_error_response, classify_transport_error, timeout_error,
    unknown_outcome_error,
};
use super::shared::ClientShared;
use super::{ANSWER_BYTES_MAX, ClientError};
use crate::limits::client::{LEADER_PAUSE, READ_SHARE_MIN};
use crate::telemetry::Chain;

/// A server that takes this long to reject a write has been waiting for a leader.
const LEADER_WAIT_MIN: Duration = Duration::from_secs(1);

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Reads from any server, even one that is partitioned from the others.
    Stale,
    /// Reads the server's local state, provided that it knows a leader.
    #[default]
    Default,
    /// Reads everything that was written before the read began.
    Consistent,
}

/// The parameters of a blocking query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The server responds once its state is newer than this revision.
    pub index: Revision,
    /// The maximum time that the server waits.
    pub wait: Duration,
}

/// Options for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The consistency mode.
    pub consistency: Consistency,
    /// Whether to wait for a change.
    pub wait: Option<Wait>,
}

impl ReadOptions {
    /// Returns options for a read that sees all earlier writes.
    pub fn consistent() -> Self {
        Self { consistency: Consistency::Consistent, wait: None }
    }

    /// Returns options for a read that a partitioned server may serve.
    pub fn stale() -> Self {
        Self { consistency: Consistency::Stale, wait: None }
    }

    fn query(&self) -> Vec<(&'static str, String)> {
        let mut query = Vec::new();
        match self.consistency {
            Consistency::Stale => query.push(("stale", String::new())),
            Consistency::Default => {}
            Consistency::Consistent => query.push(("consistent", String::new())),
        }
        if let Some(Wait { index, wait }) = self.wait {
            query.push(("index", index.to_string()));
            query.push(("wait", format!("{}ms", wait.as_millis())));
        }
        query
    }
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response<T> {
    /// The decoded body.
    pub value: T,
    /// The revision that was read, or `Revision::ZERO` for routes that do not read the state.
    pub revision: Revision,
    /// Whether the server knew a leader. If not, the value may be stale.
    pub known_leader: bool,
}

/// A client for the servers' API. Clones share connections. The `client` module describes failover
/// and retries.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) shared: Arc<ClientShared>,
    /// The `Authorization` header, which is marked as sensitive.
    pub(super) authorization: Option<HeaderValue>,
    pub(super) call_timeout: Duration,
}

/// An API request that is not yet bound to a server.
#[derive(Clone, Debug)]
pub(super) struct ApiRequest {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) body: Option<(&'static str, Bytes)>,
    /// Whether the request is safe to retry.
    pub(super) idempotent: bool,
    /// How long the server may block before responding.
    pub(super) wait: Duration,
    /// Whether to state the feature level, so that the response may have newer fields.
    pub(super) extended: bool,
}

/// A response whose body has not been read yet, with the server's address.
#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) address: String,
    pub(super) response: reqwest::Response,
}

impl Client {
    /// Returns a clone of the client with a different request timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { call_timeout: timeout, ..self.clone() }
    }

    /// Returns the server addresses, in order.
    pub fn addresses(&self) -> Arc<Vec<String>> {
        self.shared.addresses.load_full()
    }

    /// Replaces the server addresses for all clones.
    ///
    /// # Errors
    /// Returns `ClientError::Address` or `ClientError::Addresses`, and keeps the old addresses.
    pub fn set_addresses(&self, addresses: Vec<String>) -> Result<(), ClientError> {
        let addresses = check_addresses(addresses)?;
        // Keep the preferred server if it is still in the list.
        let preferred = self.preferred();
        let index = addresses.iter().position(|address| *address == preferred).unwrap_or(0);
        self.shared.addresses.store(Arc::new(addresses));
        self.shared.preferred.store(index, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the server that is tried first, which is the last one that responded.
    pub fn preferred(&self) -> String {
        let addresses = self.shared.addresses.load();
        let preferred = self.shared.preferred.load(Ordering::Relaxed) % addresses.len();
        addresses[preferred].clone()
    }

    /// Makes the next server the preferred one.
    pub fn prefer_next(&self) {
        self.shared.preferred.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes the server at `address` the preferred one, if it is in the list.
    pub fn prefer(&self, address: &str) {
        let addresses = self.shared.addresses.load();
        if let Some(index) = addresses.iter().position(|known| known == address) {
            self.shared.preferred.store(index, Ordering::Relaxed);
        }
    }

    /// Sends `request` and decodes the JSON response.
    pub(super) async fn read<T: DeserializeOwned>(
        &self, request: ApiRequest,
    ) -> Result<Response<T>, ClientError> {
        let (headers, address, body) = self.bytes(request, ANSWER_BYTES_MAX).await?;
        let malformed =
            |reason: String| ClientError::Malformed { address: address.clone(), why: reason };
        let value = serde_json::from_slice(&body).map_err(|e| malformed(e.to_string()))?;
        let revision = match headers.get(REVISION_HEADER).map(HeaderValue::to_str) {
            None => Revision::ZERO,
            Some(text) => text
                .ok()
                .and_then(|text| text.parse().ok())
                .ok_or_else(|| malformed(format!("{REVISION_HEADER} is not a valid revision")))?,
        };
        let known_leader = headers.get(LEADER_HEADER).is_some_and(|value| value == "true");
        Ok(Response { value, revision, known_leader })
    }

    /// Sends `request` and reads the whole response body, up to `max` bytes.
    pub(super) async fn bytes(
        &self, request: ApiRequest, max: usize,
    ) -> Result<(HeaderMap, String, Bytes), ClientError> {
        let deadline = Instant::now() + self.call_timeout + request.wait;
        let idempotent = request.idempotent;
        let mut reply = self.send(request, deadline).await?;
        let headers = std::mem::take(reply.response.headers_mut());
        let address = reply.address.clone();
        let collected = tokio::time::timeout_at(deadline, collect(reply, max)).await;
        let body = collected.unwrap_or_else(|_| {
            let (address, after) = (address.clone(), self.call_timeout);
            Err(ClientError::Timeout { address, after })
        });
        // The write got a 2xx status, so it was applied and only the response body is missing.
        let body =
            body.map_err(
                |error| if idempotent { error } else { unknown_outcome_error(error, &address) },
            )?;
        Ok((headers, address, body))
    }

    /// Sends `request` until a server responds with 2xx or it can no longer be retried.
    pub(super) async fn send(
        &self, request: ApiRequest, deadline: Instant,
    ) -> Result<RawResponse, ClientError> {
        let mut leaderless = None;
        loop {
            let error = match self.try_each_server(&request, deadline, &mut leaderless).await {
                Ok(reply) => return Ok(reply),
                Err(AttemptFailure::NoLeader(error)) => error,
                Err(
                    AttemptFailure::NotSent(error)
                    | AttemptFailure::Lost(error)
                    | AttemptFailure::Final(error),
                ) => {
                    return Err(error);
                }
            };
            if Instant::now() + LEADER_PAUSE >= deadline {
                return Err(error);
            }
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    /// Tries each server at most once, starting with the preferred one.
    ///
    /// `leaderless` is the response of a server that waited for a leader in vain. From then on, a
    /// write only goes to a server that is ready. Otherwise the deadline would pass during the next
    /// such wait, and a write that was certainly not applied would have an unknown outcome.
    async fn try_each_server(
        &self, request: &ApiRequest, deadline: Instant, leaderless: &mut Option<ApiError>,
    ) -> Result<RawResponse, AttemptFailure> {
        let addresses = self.shared.addresses.load_full();
        let first = self.shared.preferred.load(Ordering::Relaxed);
        let mut tried = Vec::new();
        let mut last_failure = None;
        for step in 0..addresses.len() {
            let index = (first + step) % addresses.len();
            let address = &addresses[index];
            if let Some(error) = leaderless.clone() {
                let probe = ApiRequest::ready();
                let until = attempt_deadline(&probe, deadline, addresses.len() - step);
                if self.attempt(&probe, address, until).await.is_err() {
                    let error = ClientError::Api { status: 503, error };
                    last_failure = Some(AttemptFailure::NoLeader(error));
                    continue;
                }
            }
            let until = attempt_deadline(request, deadline, addresses.len() - step);
            let started = Instant::now();
            match self.attempt(request, address, until).await {
                Ok(reply) => {
                    self.shared.preferred.store(index, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(AttemptFailure::NotSent(ClientError::Lost { why, .. })) => {
                    tried.push(format!("{address}: {why}"))
                }
                Err(AttemptFailure::NotSent(error)) => {
                    tried.push(format!("{address}: {}", Chain(&error)))
                }
                Err(AttemptFailure::Lost(error)) if request.idempotent => {
                    last_failure = Some(AttemptFailure::Lost(error))
                }
                Err(AttemptFailure::NoLeader(error)) => {
                    if !request.idempotent && started.elapsed() >= LEADER_WAIT_MIN {
                        *leaderless = error.api().cloned();
                    }
                    last_failure = Some(AttemptFailure::NoLeader(error))
                }
                Err(other) => return Err(other),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(last_failure.unwrap_or(AttemptFailure::NotSent(ClientError::Unreachable { tried })))
    }

    /// Sends the request to one server.
    async fn attempt(
        &self, api_request: &ApiRequest, address: &str, deadline: Instant,
    ) -> Result<RawResponse, AttemptFailure> {
        let http = self.shared.http().map_err(AttemptFailure::Final)?;
        let url = format!("https://{address}{}", api_request.path);
        let mut request = http.client.request(api_request.method.clone(), url);
        if !api_request.query.is_empty() {
            request = request.query(&api_request.query);
        }
        if let Some(value) = &self.authorization {
            request = request.header(header::AUTHORIZATION, value.clone());
        }
        if api_request.extended {
            request = request.header(LEVEL_HEADER, FEATURE_LEVEL);
        }
        if let Some((content_type, body)) = &api_request.body {
            request = request.header(header::CONTENT_TYPE, *content_type).body(body.clone());
        }
        let started = Instant::now();
        let response = match tokio::time::timeout_at(deadline, request.send()).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(classify_transport_error(&error, address, api_request.idempotent));
            }
            Err(_) => {
                return Err(AttemptFailure::Lost(timeout_error(
                    address,
                    started.elapsed(),
                    api_request.idempotent,
                )));
            }
        };
        let reply = RawResponse { address: address.to_owned(), response };
        if reply.response.status().is_success() {
            return Ok(reply);
        }
        Err(classify_error_response(reply, deadline, api_request.idempotent).await)
    }

    /// Opens the full-duplex request of the agent stream on the first server that is ready.
    pub(super) async fn open(
        &self, path: &str, level: Option<u32>, body: impl FnOnce() -> reqwest::Body,
    ) -> Result<RawResponse, ClientError> {
        let deadline = Instant::now() + self.call_timeout;
        // A streaming body can be sent only once, so find a reachable server first.
        let address = self.send(ApiRequest::ready(), deadline).await?.address;
        let http = self.shared.http()?;
        let url = format!("https://{address}{path}");
        let request =
            http.client.post(url).header(header::CONTENT_TYPE, super::duplex::STREAM_CONTENT_TYPE);
        let request = match level {
            Some(level) => request.header(LEVEL_HEADER, level),
            None => request,
        };
        let sent = tokio::time::timeout_at(deadline, request.body(body()).send()).await;
        let response = match sent {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(classify_transport_error(&error, &address, true).into_error());
            }
            Err(_) => return Err(timeout_error(&address, self.call_timeout, true)),
        };
        let reply = RawResponse { address, response };
        if reply.response.status().is_success() {
            return Ok(reply);
        }
        Err(classify_error_response(reply, deadline, true).await.into_error())
    }
}

/// Returns the deadline for one server when `servers_left` servers remain. A read that hangs must leave
/// time for the others, while writes and blocking queries get all the remaining time.
fn attempt_deadline(request: &ApiRequest, deadline: Instant, servers_left: usize) -> Instant {
    if !request.idempotent || !request.wait.is_zero() {
        return deadline;
    }
    let now = Instant::now();
    let parts = u32::try_from(servers_left).unwrap_or(u32::MAX).max(1);
    let part = (deadline - now.min(deadline)) / parts;
    deadline.min(now + part.max(READ_SHARE_MIN))
}

/// Reads a body of at most `max` bytes.
pub(super) async fn collect(mut reply: RawResponse, max: usize) -> Result<Bytes, ClientError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = next_chunk(&mut reply).await? {
        if body.len() + chunk.len() > max {
            return Err(ClientError::TooLarge { address: reply.address, max });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

/// Returns the next chunk of a body, or `None` at its end. Cancel safe: unread bytes stay in the
/// response.
pub(super) async fn next_chunk(reply: &mut RawResponse) -> Result<Option<Bytes>, ClientError> {
    reply.response.chunk().await.map_err(|error| {
        let (address, reason) = (reply.address.clone(), Chain(&error).to_string());
        match certificate_alert(&error) {
            Some(reason) => ClientError::Rejected { address, why: reason },
            None => ClientError::Lost { address, why: reason },
        }
    })
}

impl ApiRequest {
    /// Returns the request that checks whether a server is ready and knows a leader.
    fn ready() -> Self {
        Self {
            method: Method::GET,
            path: "/v1/ready".to_owned(),
            query: Vec::new(),
            body: None,
            idempotent: true,
            wait: Duration::ZERO,
            extended: false,
        }
    }

    /// Returns the query parameters and the wait time for a read with `options`.
    pub(super) fn query_of(options: &ReadOptions) -> (Vec<(&'static str, String)>, Duration) {
        (options.query(), options.wait.map_or(Duration::ZERO, |wait| wait.wait))
    }
}
