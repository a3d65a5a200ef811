//! Classifies failed attempts, to decide whether another server may be tried.

use std::time::Duration;

use http::StatusCode;
use mesh_core::api::ApiError;
use tokio::time::Instant;

use super::error::certificate_alert;
use super::request::{RawResponse, collect};
use super::{ANSWER_BYTES_MAX, ClientError};
use crate::telemetry::Chain;

/// The error code of a server that did not apply a write because it has no leader.
const NO_LEADER: &str = "no_leader";

/// Why an attempt on one server failed, which determines whether it can be retried.
pub(super) enum AttemptFailure {
    /// The request was never sent, so the next server may be tried.
    NotSent(ClientError),
    /// The server has no leader and did not apply the request.
    NoLeader(ClientError),
    /// The request was sent but got no usable response. Only reads may try the next server.
    Lost(ClientError),
    /// The request failed and must not be retried.
    Final(ClientError),
}

impl AttemptFailure {
    pub(super) fn into_error(self) -> ClientError {
        match self {
            Self::NotSent(error)
            | Self::NoLeader(error)
            | Self::Lost(error)
            | Self::Final(error) => error,
        }
    }
}

/// Classifies a transport error.
pub(super) fn classify_transport_error(
    error: &reqwest::Error, address: &str, idempotent: bool,
) -> AttemptFailure {
    let (address, reason) = (address.to_owned(), Chain(error).to_string());
    if error.is_connect() || error.is_builder() {
        // The outer causes only repeat the URL and say that connecting failed.
        let why = reason.rsplit("client error (Connect): ").next().unwrap_or_default().to_owned();
        return AttemptFailure::NotSent(ClientError::Lost { address, why });
    }
    if let Some(reason) = certificate_alert(error) {
        return AttemptFailure::Final(ClientError::Rejected { address, why: reason });
    }
    AttemptFailure::Lost(match idempotent {
        true => ClientError::Lost { address, why: reason },
        false => ClientError::Unknown { address, why: reason },
    })
}

/// Returns the error for a request that timed out.
pub(super) fn timeout_error(address: &str, after: Duration, idempotent: bool) -> ClientError {
    let address = address.to_owned();
    let after = Duration::new(after.as_secs(), after.subsec_millis() * 1_000_000);
    match idempotent {
        true => ClientError::Timeout { address, after },
        false => ClientError::Unknown { address, why: format!("timed out after {after:?}") },
    }
}

/// Returns the error for a write whose response was lost.
pub(super) fn unknown_outcome_error(error: ClientError, address: &str) -> ClientError {
    ClientError::Unknown { address: address.to_owned(), why: Chain(&error).to_string() }
}

/// Classifies a non-2xx response.
pub(super) async fn classify_error_response(
    response: RawResponse, deadline: Instant, idempotent: bool,
) -> AttemptFailure {
    let status = response.response.status();
    let body = tokio::time::timeout_at(deadline, collect(response, ANSWER_BYTES_MAX)).await;
    let body = body.ok().and_then(Result::ok).unwrap_or_default();
    let error = serde_json::from_slice(&body).unwrap_or_else(|_| foreign_error(status, &body));
    let no_leader = status == StatusCode::SERVICE_UNAVAILABLE && error.code == NO_LEADER;
    let error = ClientError::Api { status: status.as_u16(), error };
    match status {
        StatusCode::SERVICE_UNAVAILABLE if no_leader => AttemptFailure::NoLeader(error),
        // Another server may be able to serve a read.
        StatusCode::SERVICE_UNAVAILABLE if idempotent => AttemptFailure::Lost(error),
        _ => AttemptFailure::Final(error),
    }
}

/// Builds an error from a response that is not in the API's format, such as one from a load
/// balancer.
fn foreign_error(status: StatusCode, body: &[u8]) -> ApiError {
    let text = String::from_utf8_lossy(&body[..body.len().min(256)]);
    let message = format!("server responded with {status}: {}", text.trim());
    ApiError { code: format!("http_{}", status.as_u16()), message, field: None, request_id: None }
}
