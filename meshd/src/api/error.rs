//! Maps every API error to an HTTP status and a stable error code.

use axum::http::StatusCode;
use mesh_core::api_routes::ApiRouteSpec;
use mesh_core::command::Rejected;
use mesh_core::feature::Unsupported;
use mesh_core::name::RequestId;
use mesh_net::log_throttle::LogThrottle;
use mesh_raft::{BackupError, ProposeError, ReadError};

use crate::ca::{CsrError, IssueError, StageError};
use crate::credentials::IssuerError;

/// The number of characters of a request's path or query that an error repeats.
const EXCERPT_CHARS_MAX: usize = 200;

/// The class of an API error, which determines its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The request is invalid.
    Invalid,
    /// The caller is not authenticated.
    Unauthenticated,
    /// The caller is authenticated but lacks permission.
    Forbidden,
    /// The resource does not exist.
    NotFound,
    /// The path does not support this method.
    MethodNotAllowed,
    /// The request body did not arrive in time.
    RequestTimeout,
    /// The request conflicts with the current state.
    Conflict,
    /// The request exceeds a size limit.
    TooLarge,
    /// The caller exceeded a rate limit.
    TooManyRequests,
    /// The request had no effect and can be retried later.
    Unavailable,
    /// The request may have taken effect. The caller should read the state before retrying.
    OutcomeUnknown,
    /// An internal server error.
    Internal,
}

impl FailureKind {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Conflict => StatusCode::CONFLICT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// The error that an API request failed with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    /// A stable, machine-readable error code.
    pub(super) code: &'static str,
    /// A human-readable message.
    pub(super) message: String,
    /// The invalid request field, if the error concerns a single field.
    pub(super) field: Option<String>,
    /// Seconds to wait before retrying, if known.
    pub(super) retry_after: Option<u64>,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, code: &'static str, message: impl Into<String>) -> Self {
        Self { kind, code, message: message.into(), field: None, retry_after: None }
    }

    /// Sets the number of seconds to wait before retrying.
    pub(super) fn retry_after(self, seconds: u64) -> Self {
        Self { retry_after: Some(seconds), ..self }
    }

    /// Creates an error for an invalid request field.
    pub(super) fn field(field: &str, message: impl Into<String>) -> Self {
        let field = Some(field.to_owned());
        Self { field, ..Self::new(FailureKind::Invalid, "invalid", message) }
    }

    pub(super) fn not_found(resource: &str, name: impl std::fmt::Display) -> Self {
        let mut text = format!("{resource} \"{name}\" does not exist");
        text += match resource {
            "node" => ": `mesh node list` lists all",
            "server" => ": `mesh server list` lists all",
            "service" => ": `mesh services` lists all",
            "site" => ": `mesh gateway site list` lists all",
            _ => "",
        };
        Self::new(FailureKind::NotFound, "not_found", text)
    }

    /// Logs an internal error and returns a response that reveals no details.
    pub(super) fn internal(error: &(dyn std::error::Error + 'static)) -> Self {
        let error = mesh_net::telemetry::Chain(error);
        tracing::error!(%error, "a request failed");
        let message = "internal server error; search the server's log for the request id";
        Self::new(FailureKind::Internal, "internal", message)
    }

    pub(super) fn not_initialised() -> Self {
        Self::from(Rejected::NotInitialised)
    }

    /// Logs the failure. Callers can cause refusals at will, so those beyond a few per minute are
    /// only counted, and logged at debug level. Each kind has its own allowance, so that strangers
    /// cannot hide the denials of known callers.
    pub(super) fn log(&self, spec: &ApiRouteSpec, request_id: &RequestId) {
        static RATE_LIMITED: LogThrottle = LogThrottle::per_minute(1);
        static UNAUTHENTICATED: LogThrottle = LogThrottle::per_minute(20);
        static FORBIDDEN: LogThrottle = LogThrottle::per_minute(20);
        static UNAVAILABLE: LogThrottle = LogThrottle::per_minute(20);
        let Self { kind, code, message: reason, field: _, retry_after: _ } = self;
        let (route, request_id) = (spec.path, request_id.as_str());
        let allowed = match kind {
            FailureKind::Internal => {
                tracing::error!(route, request_id, code, why = reason, "a request failed");
                return;
            }
            // A leader or an agent went away. That is reported by itself, and is no error of this server.
            FailureKind::OutcomeUnknown => {
                tracing::warn!(route, request_id, code, why = reason, "a request failed");
                return;
            }
            FailureKind::TooManyRequests => RATE_LIMITED.allow(),
            FailureKind::Unauthenticated => UNAUTHENTICATED.allow(),
            FailureKind::Forbidden => FORBIDDEN.allow(),
            FailureKind::Unavailable => UNAVAILABLE.allow(),
            FailureKind::Invalid
            | FailureKind::NotFound
            | FailureKind::MethodNotAllowed
            | FailureKind::RequestTimeout
            | FailureKind::Conflict
            | FailureKind::TooLarge => None,
        };
        if let Some(suppressed) = allowed {
            tracing::info!(
                route,
                request_id,
                code,
                why = reason,
                suppressed,
                "a request was refused"
            );
        } else {
            tracing::debug!(route, request_id, code, why = reason, "a request was refused");
        }
    }
}

/// Returns as much of a client's `text` as an error may repeat.
pub(super) fn excerpt(text: &str) -> String {
    let mut excerpt: String = text.chars().take(EXCERPT_CHARS_MAX).collect();
    if excerpt.len() < text.len() {
        excerpt.push_str("...");
    }
    excerpt
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let (kind, code) = match error {
            ProposeError::NoLeader(_) | ProposeError::Unavailable(_) => {
                (FailureKind::Unavailable, "no_leader")
            }
            ProposeError::TooLarge { .. } => (FailureKind::TooLarge, "too_large"),
            ProposeError::Rejected(reason) => return reason.into(),
            // `OutcomeUnknown`, and the safe assumption for any variant added later.
            _ => (FailureKind::OutcomeUnknown, "outcome_unknown"),
        };
        Self::new(kind, code, error.to_string())
    }
}

impl From<Unsupported> for Failure {
    fn from(error: Unsupported) -> Self {
        Self::new(FailureKind::Conflict, "feature_level", error.to_string())
    }
}

impl From<Rejected> for Failure {
    fn from(rejection: Rejected) -> Self {
        let (kind, code) = match &rejection {
            Rejected::Initialised(_) => (FailureKind::Conflict, "initialised"),
            Rejected::NotInitialised => (FailureKind::Unavailable, "not_initialised"),
            Rejected::NotFound { .. } => (FailureKind::NotFound, "not_found"),
            Rejected::Exists { .. } => (FailureKind::Conflict, "exists"),
            Rejected::TokenInvalid => (FailureKind::Unauthenticated, "token_invalid"),
            Rejected::TokenExpired(_) => (FailureKind::Forbidden, "token_expired"),
            Rejected::JoinDenied(_) => (FailureKind::Forbidden, "join_denied"),
            Rejected::TokenUsed(_) => (FailureKind::Forbidden, "token_used"),
            Rejected::TokenScope { .. } => (FailureKind::Forbidden, "token_scope"),
            Rejected::NodePolicy { .. } => (FailureKind::Forbidden, "node_policy"),
            Rejected::Instance(_) => (FailureKind::Invalid, "invalid"),
            Rejected::Conflict { .. } | Rejected::Rollout(_) | Rejected::SecretVersion { .. } => {
                (FailureKind::Conflict, "conflict")
            }
            Rejected::OnTrial { .. } => (FailureKind::Conflict, "on_trial"),
            Rejected::Policy(_) => (FailureKind::Invalid, "policy_invalid"),
            Rejected::TooMany { .. } => (FailureKind::Conflict, "too_many"),
            Rejected::Restore(_) => (FailureKind::Invalid, "restore"),
            Rejected::Rotation(_) => (FailureKind::Conflict, "ca_rotation"),
            Rejected::Forbidden { .. } => (FailureKind::Forbidden, "forbidden"),
            Rejected::FeatureLevel { .. } | Rejected::ServerBehind { .. } => {
                (FailureKind::Conflict, "feature_level")
            }
        };
        Self::new(kind, code, rejection.to_string())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        let code = match error {
            ReadError::Behind(_) => "behind",
            _ => "no_leader",
        };
        Self::new(FailureKind::Unavailable, code, error.to_string())
    }
}

impl From<CsrError> for Failure {
    fn from(error: CsrError) -> Self {
        Self::field("csr_pem", error.to_string())
    }
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Self {
        Self::internal(&error)
    }
}

impl From<StageError> for Failure {
    fn from(error: StageError) -> Self {
        match error {
            StageError::NotInitialised => Self::not_initialised(),
            StageError::Import(_) => Self::field("cert_pem", error.to_string()),
            StageError::NoRequest => {
                Self::new(FailureKind::Conflict, "ca_rotation", error.to_string())
            }
            // The fault lies with the imported certificate, or with what the mesh could issue from
            // it.
            StageError::Trial { .. } => {
                Self::new(FailureKind::Conflict, "ca_rotation", mesh_net::tls::describe(&error))
            }
            StageError::Ca(_) | StageError::Issue(_) => Self::internal(&error),
        }
    }
}

impl From<IssuerError> for Failure {
    fn from(error: IssuerError) -> Self {
        match error {
            IssuerError::NotInitialised => Self::not_initialised(),
            IssuerError::Ca(error) => {
                let text =
                    format!("this server cannot load the CA: {}", mesh_net::tls::describe(&error));
                Self::new(FailureKind::Unavailable, "kek_missing", text)
            }
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let text = mesh_net::tls::describe(&error);
        match error {
            BackupError::TooLarge { .. } => Self::new(FailureKind::TooLarge, "too_large", text),
            _ => Self::new(FailureKind::Invalid, "restore", text),
        }
    }
}

impl From<tokio::task::JoinError> for Failure {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(&error)
    }
}
