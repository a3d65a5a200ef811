//! [`Refusal`]: every way in which the proxy itself ends a call, and how callers see it.

use std::net::SocketAddr;

use http::StatusCode;
use mesh_core::flow::CALLER_GONE;
use mesh_http::Reject;
use mesh_http::http1::SendError;
use mesh_http::message::{Fields, Response, is_value, name};
use mesh_link::{Code, LinkError};

use crate::log_throttle::Throttle;

/// Header that names the refusal's code.
pub(crate) const ERROR_HEADER: &str = "mesh-error";

/// Header that names the rule that denied, or the limit.
pub(crate) const RULE_HEADER: &str = "mesh-rule";

/// Why the proxy ended a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// The request cannot be forwarded unambiguously.
    #[error("request refused: {0}")]
    BadRequest(String),
    /// It is no request that has one reading.
    #[error("request refused: {0}")]
    Rejected(Reject),
    /// No telling who calls.
    #[error("caller unknown: {0}")]
    CallerUnknown(&'static str),
    /// The caller is no service of this host.
    #[error(
        "caller is uid {0}, which is no service of this host; name its unit or user in services.d, or set local_callers = \"node\""
    )]
    CallerNoService(u32),
    /// The port belongs to another service.
    #[error("this port belongs to service {0}")]
    PortOfOther(String),
    /// The callee's rules deny it.
    #[error("denied by {rule}: {caller} may not call {service}")]
    Denied {
        /// The deciding rule, or `default`.
        rule: String,
        /// Who called.
        caller: String,
        /// Whom.
        service: String,
    },
    /// It is over a limit of the service.
    #[error("over {} ({}), try again in {} s", .0.limit, .0.rate, .0.seconds)]
    Over(Box<Over>),
    /// So says the callee's agent of a connection, and no more.
    #[error("over a limit of {0}")]
    Limited(String),
    /// Policy, revocation or identity changed while the call was under way.
    #[error("access to {0} was withdrawn while the call was under way")]
    Withdrawn(String),
    /// The Host names no service.
    #[error("no service in Host {0:?}, expected NAME or NAME.{1}")]
    NoService(String, String),
    /// Nothing is known of the service.
    #[error("nothing is known of service {0} yet")]
    NoRoutes(String),
    /// It has no endpoint that may be used.
    #[error("no healthy endpoint of {0}")]
    NoEndpoint(String),
    /// It fails, and is left alone for a while.
    #[error("circuit of {0} is open: most calls failed lately")]
    CircuitOpen(String),
    /// As many calls are under way and wait as policy lets one host make.
    #[error("as many calls of this host to {0} are under way as policy allows")]
    CircuitFull(String),
    /// This host's agent has more to do than it bears.
    #[error("the agent of this host is overloaded")]
    Shed,
    /// The service is not what the caller speaks.
    #[error("service {service} speaks {declared}, found {found}")]
    Protocol {
        /// The service.
        service: String,
        /// What it declares.
        declared: &'static str,
        /// What came.
        found: &'static str,
    },
    /// The other agent, or the application, cannot be reached.
    #[error("cannot connect to {0}")]
    Connect(String),
    /// The exchange failed after the request was sent, for this reason.
    #[error("{0}")]
    Broken(String),
    /// It took too long.
    #[error("{what} did not answer within {ms} ms")]
    Timeout {
        /// Who.
        what: String,
        /// How long it had.
        ms: u64,
    },
    /// This host has no valid certificate for the caller.
    #[error("no valid certificate for {0}")]
    NoIdentity(String),
    /// Nobody is told: who would be has left, or the call or its connection was ended.
    #[error("its caller left, or its connection was closed, before it was answered")]
    CallerGone,
    /// Policy has it fail.
    #[error("it fails on purpose: a fault of policy")]
    Fault {
        /// The status of HTTP.
        status: u16,
        /// The status of gRPC.
        grpc: u16,
    },
    /// The service is not, or no longer, hosted here.
    #[error("service {0} is not hosted here")]
    NotHosted(String),
}

/// Which limit a call is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Over {
    /// Its id.
    pub(crate) limit: String,
    /// How often calls may come.
    pub(crate) rate: String,
    /// When to try again.
    pub(crate) seconds: u64,
    /// The same, for programs.
    pub(crate) standing: Standing,
}

/// Logs that a response of `who` was rejected. The operator has to see why: nobody else is at fault.
pub(crate) fn log_rejected_response(who: &str, why: &str) {
    static THROTTLE: Throttle = Throttle::new();
    if THROTTLE.allows() {
        tracing::warn!("rejected a response of {who}: {why}");
    }
}

impl Refusal {
    /// `who` closed the connection instead of responding.
    pub(crate) fn broke_off(who: &str) -> Self {
        Self::Broken(format!("{who} broke off before it answered"))
    }

    /// The proxy does not forward the response of `who`.
    pub(crate) fn rejected_response(who: &str, why: &str) -> Self {
        log_rejected_response(who, why);
        Self::Broken(format!("rejected the response of {who}: {why}"))
    }

    /// The exchange with `who`, an application or an external service, ended with `error`.
    pub(crate) fn of_exchange(who: &str, error: &SendError) -> Self {
        tracing::debug!(%error, "exchange with {who} failed");
        match error {
            SendError::Connect { address, source } => {
                Self::Connect(format!("{who} on {address}: {source}"))
            }
            SendError::Closed => Self::broke_off(who),
            SendError::Request(why) => {
                Self::Broken(format!("the request to {who} was cut short: {why}"))
            }
            SendError::Answer(why) => Self::rejected_response(who, why),
        }
    }

    /// Stable, for metrics, logs and the `mesh-error` header.
    pub(crate) fn code(&self) -> &'static str {
        match self {
            Self::BadRequest(_) | Self::Rejected(_) => "bad_request",
            Self::CallerUnknown(_) => "caller_unknown",
            Self::CallerNoService(_) => "caller_no_service",
            Self::PortOfOther(_) => "port_of_other",
            Self::Denied { .. } => "denied",
            Self::Over(_) | Self::Limited(_) => "limited",
            Self::Withdrawn(_) => "withdrawn",
            Self::NoService(..) => "no_service",
            Self::NoRoutes(_) => "no_routes",
            Self::NoEndpoint(_) => "no_endpoint",
            Self::CircuitOpen(_) => "circuit_open",
            Self::CircuitFull(_) => "circuit_full",
            Self::Shed => "shed",
            Self::Protocol { .. } => "protocol",
            Self::Connect(_) => "connect",
            Self::Broken(_) => "broken",
            Self::Timeout { .. } => "timeout",
            Self::NoIdentity(_) => "no_identity",
            Self::CallerGone => CALLER_GONE,
            Self::Fault { .. } => "fault",
            Self::NotHosted(_) => "not_hosted",
        }
    }

    /// Whether the application surely never saw the call: its caller's agent may ask another one, and
    /// counts what comes of it.
    pub(crate) fn is_unseen(&self) -> bool {
        matches!(self, Self::NotHosted(_) | Self::NoEndpoint(_) | Self::Connect(_))
    }

    /// Whether a connection was refused by the callee's agent, which counts it.
    pub(crate) fn is_told(&self) -> bool {
        matches!(self.link_code(), Code::DENIED | Code::LIMITED)
    }

    /// As an HTTP status.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::Rejected(reject) => reject.status,
            Self::CallerUnknown(_)
            | Self::CallerNoService(_)
            | Self::PortOfOther(_)
            | Self::Denied { .. }
            | Self::Withdrawn(_) => StatusCode::FORBIDDEN,
            Self::Over(_) | Self::Limited(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::NoService(..) => StatusCode::NOT_FOUND,
            Self::NoRoutes(_)
            | Self::NoEndpoint(_)
            | Self::CircuitOpen(_)
            | Self::CircuitFull(_)
            | Self::Shed
            | Self::NoIdentity(_)
            | Self::NotHosted(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Protocol { .. } | Self::Connect(_) | Self::Broken(_) => StatusCode::BAD_GATEWAY,
            Self::Timeout { .. } => StatusCode::GATEWAY_TIMEOUT,
            // of no registry, but so counted by nginx and those who came after
            Self::CallerGone => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
            Self::Fault { status, .. } => {
                StatusCode::from_u16(*status).unwrap_or(StatusCode::SERVICE_UNAVAILABLE)
            }
        }
    }

    /// As the code of a link's reset, for TCP streams.
    pub(crate) fn link_code(&self) -> Code {
        match self {
            Self::Denied { .. } | Self::Withdrawn(_) | Self::Protocol { .. } => Code::DENIED,
            Self::Over(_) | Self::Limited(_) => Code::LIMITED,
            Self::NotHosted(_) | Self::NoEndpoint(_) => Code::REFUSED,
            Self::Shed => Code::OVERLOADED,
            Self::Timeout { .. } => Code::TIMEOUT,
            Self::BadRequest(_)
            | Self::Rejected(_)
            | Self::CallerUnknown(_)
            | Self::CallerNoService(_)
            | Self::PortOfOther(_)
            | Self::NoService(..)
            | Self::NoRoutes(_)
            | Self::CircuitOpen(_)
            | Self::CircuitFull(_)
            | Self::Connect(_)
            | Self::Broken(_)
            | Self::NoIdentity(_)
            | Self::CallerGone
            | Self::Fault { .. } => Code::UNAVAILABLE,
        }
    }
}

/// What a caller is told of the limit that it is closest to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    /// `ratelimit-policy`: how often calls may come.
    pub(crate) policy: String,
    /// `ratelimit`: the remaining quota, and the seconds until more quota is available.
    pub(crate) state: String,
}

impl Standing {
    /// Adds what is told, beside what the application tells of limits of its own: the fields are
    /// lists (draft-ietf-httpapi-ratelimit-headers).
    pub(crate) fn tell(&self, fields: &mut Fields) {
        for (name, value) in [("ratelimit-policy", &self.policy), ("ratelimit", &self.state)] {
            if let Err(error) = fields.append(name.as_bytes(), value.as_bytes()) {
                tracing::debug!(%error, name, "an answer has no room for it");
            }
        }
    }
}
/// Why a body ended before its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// The local caller's side.
    #[error("the caller's body failed: {0}")]
    Caller(mesh_http::BodyError),
    /// The application's side.
    #[error("the application's body failed: {0}")]
    App(mesh_http::BodyError),
    /// The other agent's side.
    #[error("the link failed: {0}")]
    Link(LinkError),
    /// Another length than declared.
    #[error("body of the other agent is not of its declared length")]
    Length,
    /// Policy, revocation or identity changed.
    #[error("call is no longer allowed")]
    Withdrawn,
    /// The request is under way on another connection.
    #[error("request was sent again elsewhere")]
    SentAgain,
    /// Nothing moved for too long.
    #[error("nothing moved for as long as policy lets an exchange rest")]
    Idle,
    /// It moved for too long.
    #[error("exchange lasted as long as policy lets it")]
    Over,
}

impl BodyError {
    pub(crate) fn of_app(error: mesh_http::BodyError) -> Self {
        if let mesh_http::BodyError::Malformed(why) = error {
            log_rejected_response("an application", why);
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
        /// The address.
        address: SocketAddr,
        /// For what.
        purpose: &'static str,
        /// The key of agent.toml that sets it.
        key: &'static str,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// A worker could not be started.
    #[error("cannot start a worker of the proxy")]
    Worker(#[source] std::io::Error),
    /// The TLS side could not be set up.
    #[error("cannot set up TLS for the inbound listener")]
    Tls(#[source] mesh_net::tls::TlsError),
}
