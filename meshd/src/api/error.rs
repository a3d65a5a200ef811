//! Maps every API error to an HTTP status and a stable error code.

use axum::http::StatusCode;
use mesh_core::api::RouteSpec;
use mesh_core::command::Rejected;
use mesh_core::name::RequestId;
use mesh_raft::{BackupError, ProposeError, ReadError};

use crate::ca::{CsrError, IssueError, StageError};
use crate::credentials::NoIssuer;

/// The class of an API error, which determines its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The request is invalid.
    Invalid,
    /// The caller is not authenticated.
    Unauthenticated,
    /// The caller is authenticated but lacks permission.
    Forbidden,
    /// The resource does not exist.
    NotFound,
    /// The path does not support this method.
    Method,
    /// The request body did not arrive in time.
    Slow,
    /// The request conflicts with the current state.
    Conflict,
    /// The request exceeds a size limit.
    TooLarge,
    /// The caller exceeded a rate limit.
    TooMany,
    /// The request had no effect and can be retried later.
    Unavailable,
    /// The request may have taken effect. The caller should read the state before retrying.
    Unknown,
    /// An internal server error.
    Internal,
}

impl Kind {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Slow => StatusCode::REQUEST_TIMEOUT,
            Self::Conflict => StatusCode::CONFLICT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooMany => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unknown => StatusCode::GATEWAY_TIMEOUT,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// The error that an API request failed with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) kind: Kind,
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
    pub(super) fn new(kind: Kind, code: &'static str, message: impl Into<String>) -> Self {
        Self { kind, code, message: message.into(), field: None, retry_after: None }
    }

    /// Sets the number of seconds to wait before retrying.
    pub(super) fn retry_after(self, seconds: u64) -> Self {
        Self { retry_after: Some(seconds), ..self }
    }

    /// Creates an error for an invalid request field.
    pub(super) fn field(field: &str, message: impl Into<String>) -> Self {
        let field = Some(field.to_owned());
        Self { field, ..Self::new(Kind::Invalid, "invalid", message) }
    }

    pub(super) fn not_found(what: &str, name: impl std::fmt::Display) -> Self {
        let mut text = format!("{what} \"{name}\" does not exist");
        if matches!(what, "node" | "server" | "service") {
            text.push_str(&format!(": `mesh {what}s` lists all"));
        }
        Self::new(Kind::NotFound, "not_found", text)
    }

    /// Logs an internal error and returns a response that reveals no details.
    pub(super) fn internal(error: &(dyn std::error::Error + 'static)) -> Self {
        let error = mesh_net::telemetry::Chain(error);
        tracing::error!(%error, "a request failed");
        let message = "the server failed; its log says why, by the request id";
        Self::new(Kind::Internal, "internal", message)
    }

    pub(super) fn not_initialised() -> Self {
        Self::from(Rejected::NotInitialised)
    }

    pub(super) fn log(&self, spec: &RouteSpec, request_id: &RequestId) {
        let Self { kind, code, message: why, field: _, retry_after: _ } = self;
        let (route, request_id) = (spec.path, request_id.as_str());
        match kind {
            Kind::Unknown | Kind::Internal => {
                tracing::error!(route, request_id, code, why, "a request failed");
            }
            Kind::Unauthenticated | Kind::Forbidden | Kind::TooMany | Kind::Unavailable => {
                tracing::info!(route, request_id, code, why, "a request was refused");
            }
            Kind::Invalid
            | Kind::NotFound
            | Kind::Method
            | Kind::Slow
            | Kind::Conflict
            | Kind::TooLarge => {
                tracing::debug!(route, request_id, code, why, "a request was refused");
            }
        }
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let (kind, code) = match error {
            ProposeError::NoLeader(_) | ProposeError::Unavailable(_) => {
                (Kind::Unavailable, "no_leader")
            }
            ProposeError::TooLarge { .. } => (Kind::TooLarge, "too_large"),
            ProposeError::Rejected(why) => return why.into(),
            // `Unknown`, and the safe assumption for any variant added later.
            _ => (Kind::Unknown, "outcome_unknown"),
        };
        Self::new(kind, code, error.to_string())
    }
}

impl From<Rejected> for Failure {
    fn from(why: Rejected) -> Self {
        let (kind, code) = match &why {
            Rejected::Initialised(_) => (Kind::Conflict, "initialised"),
            Rejected::NotInitialised => (Kind::Unavailable, "not_initialised"),
            Rejected::NotFound { .. } => (Kind::NotFound, "not_found"),
            Rejected::Exists { .. } => (Kind::Conflict, "exists"),
            Rejected::TokenInvalid => (Kind::Unauthenticated, "token_invalid"),
            Rejected::TokenExpired(_) => (Kind::Forbidden, "token_expired"),
            Rejected::TokenUsed(_) => (Kind::Forbidden, "token_used"),
            Rejected::TokenScope { .. } => (Kind::Forbidden, "token_scope"),
            Rejected::NodePolicy { .. } => (Kind::Forbidden, "node_policy"),
            Rejected::Instance(_) => (Kind::Invalid, "invalid"),
            Rejected::Conflict { .. } => (Kind::Conflict, "conflict"),
            Rejected::OnTrial { .. } => (Kind::Conflict, "on_trial"),
            Rejected::Policy(_) => (Kind::Invalid, "policy_invalid"),
            Rejected::TooMany { .. } => (Kind::Conflict, "too_many"),
            Rejected::Restore(_) => (Kind::Invalid, "restore"),
            Rejected::Rotation(_) => (Kind::Conflict, "ca_rotation"),
            Rejected::Forbidden { .. } => (Kind::Forbidden, "forbidden"),
            Rejected::FeatureLevel { .. } | Rejected::ServerBehind { .. } => {
                (Kind::Conflict, "feature_level")
            }
        };
        Self::new(kind, code, why.to_string())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        let code = match error {
            ReadError::Behind(_) => "behind",
            _ => "no_leader",
        };
        Self::new(Kind::Unavailable, code, error.to_string())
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
            StageError::NoRequest => Self::new(Kind::Conflict, "ca_rotation", error.to_string()),
            // The fault lies with the imported certificate, or with what the mesh could issue from
            // it.
            StageError::Trial { .. } => {
                Self::new(Kind::Conflict, "ca_rotation", mesh_net::tls::describe(&error))
            }
            StageError::Ca(_) | StageError::Issue(_) => Self::internal(&error),
        }
    }
}

impl From<NoIssuer> for Failure {
    fn from(error: NoIssuer) -> Self {
        match error {
            NoIssuer::NotInitialised => Self::not_initialised(),
            NoIssuer::Ca(error) => Self::internal(&error),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let text = mesh_net::tls::describe(&error);
        match error {
            BackupError::TooLarge { .. } => Self::new(Kind::TooLarge, "too_large", text),
            _ => Self::new(Kind::Invalid, "restore", text),
        }
    }
}

impl From<tokio::task::JoinError> for Failure {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(&error)
    }
}
