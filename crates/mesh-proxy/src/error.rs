//! Every way in which the proxy itself fails a request or connection, and how callers see each one.

mod auth;

use std::net::SocketAddr;

pub(crate) use auth::{AuthFailure, AuthzDenial, is_auth_failure};
use http::StatusCode;
use mesh_core::flow::CALLER_GONE;
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::resource::Protocol;
use mesh_http::Reject;
use mesh_http::http1::SendError;
use mesh_http::message::Fields;
use mesh_link::{Code, LinkError};
use mesh_net::log_throttle::LogThrottle;

/// The header that carries the error code.
pub(crate) const ERROR_HEADER: &str = "mesh-error";

/// The header that names the denying rule or the exceeded rate limit.
pub(crate) const RULE_HEADER: &str = "mesh-rule";

/// The reason the proxy failed a request or connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    /// The request cannot be forwarded unambiguously.
    #[error("request refused: {0}")]
    BadRequest(String),
    /// The HTTP codec rejected the request as malformed or ambiguous.
    #[error("request refused: {0}")]
    Rejected(Reject),
    /// The caller cannot be identified.
    #[error("caller unknown: {0}")]
    CallerUnknown(&'static str),
    /// The caller is not a service on this host.
    #[error(
        "caller is uid {0}, which is not a service on this host; name its unit or user in services.d, or set local_callers = \"node\"; for a test call, run `mesh service exec SERVICE -- COMMAND` as root"
    )]
    CallerNoService(u32),
    /// The port belongs to another service. The uid is that of a caller that is no service.
    #[error(
        "this port belongs to service {0}; for a test call, run `mesh service exec {0} -- COMMAND` as root"
    )]
    PortOfOtherService(String, Option<u32>),
    /// The port belongs to the containers on a bridge network, and the caller is not one of them.
    #[error(
        "this port belongs to the containers of service {0}; call it from a container on its bridge network"
    )]
    PortOfContainers(String),
    /// The callee's access rules deny the request.
    #[error("denied by {rule}: {caller} may not call {service}")]
    Denied {
        /// The deciding rule, or `default`.
        rule: String,
        /// The caller.
        caller: String,
        /// The destination service.
        service: String,
    },
    /// The request exceeds one of the service's rate limits.
    #[error("over {} ({}), try again in {} s", .0.limit, .0.rate, .0.retry_after_secs)]
    RateLimited(Box<RateLimitExceeded>),
    /// The callee's agent rejected a connection because of a rate limit, without further detail.
    #[error("rate limit of {0} exceeded")]
    ConnectionRateLimited(String),
    /// Policy, revocation or identity changed while the request was in flight.
    #[error("access to {0} was withdrawn while the request was in flight")]
    Withdrawn(String),
    /// The Host header names no service.
    #[error("no service in Host {0:?}, expected NAME or NAME.{1}")]
    NoService(String, String),
    /// No external service has the host that a tunnel is for.
    #[error("{0}")]
    NoHost(String),
    /// No routes are known for the service.
    #[error("no routes are known for service {0} yet")]
    NoRoutes(String),
    /// The service has no usable endpoint.
    #[error("no healthy endpoint of {0}")]
    NoEndpoint(String),
    /// The circuit breaker is open because the service is failing.
    #[error("circuit breaker of {0} is open: too many recent requests failed")]
    CircuitOpen(String),
    /// This host has reached its limit of in-flight and pending requests to the service.
    #[error("this host has reached its limit of concurrent requests to {0}")]
    CircuitFull(String),
    /// This host's agent is overloaded.
    #[error("the agent of this host is overloaded")]
    Shed,
    /// The caller's protocol differs from the service's.
    #[error(
        "service {service} speaks {declared}, found {found}: check the name, and its protocol in the policy"
    )]
    Protocol {
        /// The service.
        service: String,
        /// The protocol that the service declares.
        declared: &'static str,
        /// The protocol that the caller used.
        found: &'static str,
    },
    /// The other agent or the application cannot be reached.
    #[error("cannot connect to {0}")]
    Connect(String),
    /// The exchange failed after the request was sent, for this reason.
    #[error("{0}")]
    ExchangeFailed(String),
    /// The request timed out.
    #[error("{what} did not answer within {ms} ms")]
    Timeout {
        /// Who failed to respond.
        what: String,
        /// The timeout in milliseconds.
        ms: u64,
    },
    /// This host has no valid certificate for the caller.
    #[error("no valid certificate for {0}")]
    NoIdentity(String),
    /// The caller disconnected, or the request or its connection was closed. No response is
    /// delivered.
    #[error("the caller disconnected, or its connection was closed, before the response")]
    CallerGone,
    /// Fault injection aborted the request.
    #[error("aborted by fault injection")]
    Fault {
        /// The HTTP status.
        status: u16,
        /// The gRPC status.
        grpc: u16,
    },
    /// The service is not, or no longer, hosted here.
    #[error("service {0} is not hosted here")]
    NotHosted(String),
    /// End-user authentication or external authorization did not admit the request.
    #[error(transparent)]
    Auth(#[from] AuthFailure),
    /// A header rule needs a secret that the caller does not have or may not send.
    #[error("{0}")]
    SecretUnavailable(String),
    /// The gateway rejected a client's request.
    #[error("{reason}")]
    Gateway {
        /// The HTTP status.
        status: StatusCode,
        /// The error code.
        code: &'static str,
        /// The message.
        reason: String,
    },
}

/// Details of the rate limit that a request exceeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RateLimitExceeded {
    /// The id of the limit.
    pub(crate) limit: String,
    /// The allowed rate.
    pub(crate) rate: String,
    /// The number of seconds to wait before retrying.
    pub(crate) retry_after_secs: u64,
    /// The same information as response headers.
    pub(crate) status: RateLimitStatus,
}

/// Returns the throttle for a warning that any request can cause.
pub(crate) const fn request_log_throttle() -> LogThrottle {
    LogThrottle::new(20, std::time::Duration::from_secs(10))
}

/// Logs that a response from `upstream` was rejected. This is a warning, because only the operator can
/// fix the cause.
pub(crate) fn log_rejected_response(upstream: &str, reason: &str) {
    static THROTTLE: LogThrottle = request_log_throttle();
    if THROTTLE.allow().is_some() {
        tracing::warn!("rejected a response of {upstream}: {reason}");
    }
}

/// Why the other agent may have closed a link before accepting it.
const CERTIFICATE_REJECTED: &str = "its agent rejected the TLS handshake; a wrong clock or a revoked certificate can cause that: see `mesh status`";

impl RequestError {
    /// Returns the error for `service`, or its `subset`, having no usable endpoint.
    pub(crate) fn no_endpoint(service: &ServiceName, subset: Option<&SubsetName>) -> Self {
        Self::NoEndpoint(match subset {
            Some(subset) => format!("{service} in subset {subset}"),
            None => service.to_string(),
        })
    }

    /// Returns the error for a request body that exceeds `max_body_size`.
    pub(crate) fn body_too_large() -> Self {
        let reason = "the request's body is larger than max_body_size".to_owned();
        Self::Gateway { status: StatusCode::PAYLOAD_TOO_LARGE, code: "body_too_large", reason }
    }

    /// Returns the error for a request that may not pass a site's login, and the `reason`.
    pub(crate) fn login_required(reason: &str) -> Self {
        let reason = format!("login required: {reason}");
        Self::Gateway { status: StatusCode::UNAUTHORIZED, code: "login_required", reason }
    }

    /// Returns the error for the agent of `service` failing to reach the application, which is
    /// declared to speak `protocol`. The link carries no details, but that agent logs them.
    pub(crate) fn application_unavailable(service: &ServiceName, protocol: Protocol) -> Self {
        let http2 = match protocol {
            Protocol::Http2 | Protocol::Grpc => {
                format!(" and speaks HTTP/2, as protocol = \"{protocol}\" requires")
            }
            Protocol::Tcp | Protocol::Http => String::new(),
        };
        Self::Connect(format!(
            "{service}: its agent cannot reach the application; check that it listens on the port in its service file{http2}"
        ))
    }

    /// Returns the error for the agent of `service` rejecting the caller's certificate.
    pub(crate) fn handshake_rejected(service: &ServiceName) -> Self {
        Self::Connect(format!("{service}: {CERTIFICATE_REJECTED}"))
    }

    /// Returns the error for a link to `service` that ended with `error` before the other agent had
    /// accepted it. In TLS 1.3, a client learns only after its handshake that it was rejected.
    pub(crate) fn link_not_accepted(service: &ServiceName, error: &LinkError) -> Self {
        match error {
            // The first record was an alert, so the other agent has read no request.
            LinkError::Io(std::io::ErrorKind::InvalidData) => Self::handshake_rejected(service),
            _ => Self::ExchangeFailed(format!(
                "the link to {service} ended before it was accepted ({error}); possibly {CERTIFICATE_REJECTED}"
            )),
        }
    }

    /// Returns the error for `upstream` closing the connection instead of responding.
    pub(crate) fn closed_before_response(upstream: &str) -> Self {
        Self::ExchangeFailed(format!(
            "{upstream} closed the connection before sending response headers"
        ))
    }

    /// Logs and returns the error for a response from `upstream` that the proxy does not forward.
    pub(crate) fn rejected_response(upstream: &str, reason: &str) -> Self {
        log_rejected_response(upstream, reason);
        Self::ExchangeFailed(format!("rejected the response of {upstream}: {reason}"))
    }

    /// Converts the `error` of an exchange with `upstream`, an application or an external service.
    pub(crate) fn from_send_error(upstream: &str, error: &SendError) -> Self {
        tracing::debug!(%error, "exchange with {upstream} failed");
        match error {
            SendError::Connect { address, source } => {
                static THROTTLE: LogThrottle = request_log_throttle();
                // The caller's agent is told no more than that the application is unavailable.
                if THROTTLE.allow().is_some() {
                    tracing::warn!("cannot connect to {upstream} on {address}: {source}");
                }
                Self::Connect(format!("{upstream} on {address}: {source}"))
            }
            SendError::Closed => Self::closed_before_response(upstream),
            SendError::Request(reason) => {
                Self::ExchangeFailed(format!("the request to {upstream} was cut short: {reason}"))
            }
            SendError::Answer(reason) => Self::rejected_response(upstream, reason),
            other => Self::ExchangeFailed(format!("the request to {upstream} failed: {other}")),
        }
    }

    /// Returns the stable code used in metrics, logs and the `mesh-error` header.
    pub(crate) fn code(&self) -> &'static str {
        match self {
            Self::BadRequest(_) | Self::Rejected(_) => "bad_request",
            Self::CallerUnknown(_) => "caller_unknown",
            Self::CallerNoService(_) => "caller_no_service",
            Self::PortOfOtherService(..) | Self::PortOfContainers(_) => "port_of_other",
            Self::Denied { .. } => "denied",
            Self::RateLimited(_) | Self::ConnectionRateLimited(_) => "limited",
            Self::Withdrawn(_) => "withdrawn",
            Self::NoService(..) | Self::NoHost(_) => "no_service",
            Self::NoRoutes(_) => "no_routes",
            Self::NoEndpoint(_) => "no_endpoint",
            Self::CircuitOpen(_) => "circuit_open",
            Self::CircuitFull(_) => "circuit_full",
            Self::Shed => "shed",
            Self::Protocol { .. } => "protocol",
            Self::Connect(_) => "connect",
            Self::ExchangeFailed(_) => "broken",
            Self::Timeout { .. } => "timeout",
            Self::NoIdentity(_) => "no_identity",
            Self::CallerGone => CALLER_GONE,
            Self::Fault { .. } => "fault",
            Self::NotHosted(_) => "not_hosted",
            Self::Auth(failure) => failure.code(),
            Self::SecretUnavailable(_) => "secret_unavailable",
            Self::Gateway { code, .. } => code,
        }
    }

    /// Returns whether the application definitely never saw the request. The caller's agent may
    /// then try another endpoint, and counts the result.
    pub(crate) fn is_not_sent(&self) -> bool {
        matches!(self, Self::NotHosted(_) | Self::NoEndpoint(_) | Self::Connect(_))
    }

    /// Returns whether the callee's agent rejected the connection, and has therefore counted it.
    pub(crate) fn is_counted_by_callee(&self) -> bool {
        matches!(self.link_code(), Code::DENIED | Code::LIMITED)
    }

    /// Returns the HTTP status.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::Rejected(reject) => reject.status,
            Self::CallerUnknown(_)
            | Self::CallerNoService(_)
            | Self::PortOfOtherService(..)
            | Self::PortOfContainers(_)
            | Self::Denied { .. }
            | Self::Withdrawn(_) => StatusCode::FORBIDDEN,
            Self::RateLimited(_) | Self::ConnectionRateLimited(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::NoService(..) | Self::NoHost(_) => StatusCode::NOT_FOUND,
            Self::NoRoutes(_)
            | Self::NoEndpoint(_)
            | Self::CircuitOpen(_)
            | Self::CircuitFull(_)
            | Self::Shed
            | Self::NoIdentity(_)
            | Self::SecretUnavailable(_)
            | Self::NotHosted(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Auth(failure) => failure.status(),
            Self::Gateway { status, .. } => *status,
            Self::Protocol { .. } | Self::Connect(_) | Self::ExchangeFailed(_) => {
                StatusCode::BAD_GATEWAY
            }
            Self::Timeout { .. } => StatusCode::GATEWAY_TIMEOUT,
            // 499 is not registered, but nginx and later proxies use it for this case.
            Self::CallerGone => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
            Self::Fault { status, .. } => {
                StatusCode::from_u16(*status).unwrap_or(StatusCode::SERVICE_UNAVAILABLE)
            }
        }
    }

    /// Returns the link reset code, for TCP streams.
    pub(crate) fn link_code(&self) -> Code {
        match self {
            Self::Denied { .. } | Self::Withdrawn(_) | Self::Protocol { .. } | Self::Auth(_) => {
                Code::DENIED
            }
            Self::RateLimited(_) | Self::ConnectionRateLimited(_) => Code::LIMITED,
            Self::NotHosted(_) | Self::NoEndpoint(_) => Code::REFUSED,
            Self::Shed => Code::OVERLOADED,
            Self::Timeout { .. } => Code::TIMEOUT,
            Self::BadRequest(_)
            | Self::Rejected(_)
            | Self::CallerUnknown(_)
            | Self::CallerNoService(_)
            | Self::PortOfOtherService(..)
            | Self::PortOfContainers(_)
            | Self::NoService(..)
            | Self::NoHost(_)
            | Self::NoRoutes(_)
            | Self::CircuitOpen(_)
            | Self::CircuitFull(_)
            | Self::Connect(_)
            | Self::ExchangeFailed(_)
            | Self::NoIdentity(_)
            | Self::CallerGone
            | Self::SecretUnavailable(_)
            | Self::Gateway { .. }
            | Self::Fault { .. } => Code::UNAVAILABLE,
        }
    }
}

/// The rate-limit headers for the limit that a caller is closest to exceeding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RateLimitStatus {
    /// `ratelimit-policy`: the quota and its window.
    pub(crate) policy: String,
    /// `ratelimit`: the remaining quota, and the seconds until more quota is available.
    pub(crate) state: String,
}

impl RateLimitStatus {
    /// Appends the rate-limit headers. Any that the application set are kept, because the fields
    /// are lists (draft-ietf-httpapi-ratelimit-headers).
    pub(crate) fn add_rate_limit_headers(&self, fields: &mut Fields) {
        for (name, value) in [("ratelimit-policy", &self.policy), ("ratelimit", &self.state)] {
            if let Err(error) = fields.append(name.as_bytes(), value.as_bytes()) {
                tracing::debug!(%error, name, "cannot add a rate-limit header to the response");
            }
        }
    }
}
/// The reason a body ended prematurely.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// Reading from the local caller failed.
    #[error("the caller's body failed: {0}")]
    Caller(mesh_http::BodyError),
    /// Reading from the application failed.
    #[error("the application's body failed: {0}")]
    App(mesh_http::BodyError),
    /// Reading from the other agent failed.
    #[error("the link failed: {0}")]
    Link(LinkError),
    /// The body's length differs from the declared length.
    #[error("body from the other agent does not match its declared length")]
    Length,
    /// The request's body exceeds `max_body_size`.
    #[error("the body is larger than max_body_size")]
    TooLarge,
    /// Policy, revocation or identity changed.
    #[error("call is no longer allowed")]
    Withdrawn,
    /// The request has been retried on another connection.
    #[error("request was retried on another connection")]
    Retried,
    /// The idle timeout expired.
    #[error("idle timeout expired")]
    IdleTimeout,
    /// The maximum duration was exceeded.
    #[error("maximum request duration exceeded")]
    MaxDuration,
    /// The file that buffers the body cannot be read.
    #[error("cannot read a buffered body: {0}")]
    Spool(std::io::ErrorKind),
}

impl BodyError {
    pub(crate) fn from_app(error: mesh_http::BodyError) -> Self {
        if let mesh_http::BodyError::Malformed(reason) = error {
            log_rejected_response("an application", reason);
        }
        Self::App(error)
    }
}

/// Why the proxy did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    /// A fixed listener could not be bound.
    #[error(
        "cannot listen on {address} for {purpose}; is another process on it? change {key} in agent.toml or stop that process"
    )]
    Bind {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The purpose of the listener.
        purpose: &'static str,
        /// The key of agent.toml that sets it.
        key: &'static str,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// A worker could not be started.
    #[error("cannot start a proxy worker thread")]
    Worker(#[source] std::io::Error),
    /// The TLS side could not be set up.
    #[error("cannot set up TLS for the inbound listener")]
    Tls(#[source] mesh_net::tls::TlsError),
}
