//! The failures of end-user authentication and of external authorization.

use std::fmt;

use bytes::Bytes;
use http::StatusCode;
use mesh_core::name::ServiceName;
use mesh_http::message::Fields;

use super::ERROR_HEADER;

/// Why the callee's agent did not admit an end user's request. No message quotes a credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthFailure {
    /// A rule requires a user, and the request has no credential that the service accepts.
    #[error("{0} requires an end user: send a bearer token or an API key, or log in")]
    MissingCredential(ServiceName),
    /// The credential is not valid.
    #[error("{0}")]
    BadCredential(String),
    /// The keys that verify the credential are not available.
    #[error("{0}")]
    KeysUnavailable(String),
    /// The external authorization service rejected the request.
    #[error("denied by authorization service {}: {}", .0.service, .0.reason)]
    AuthzDenied(Box<AuthzDenial>),
    /// The external authorization service gave no decision.
    #[error("authorization service {service} gave no decision: {reason}")]
    AuthzUnavailable { service: ServiceName, reason: String },
}

/// A rejection by an external authorization service.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct AuthzDenial {
    pub(crate) service: ServiceName,
    pub(crate) reason: String,
    pub(crate) status: StatusCode,
    /// The headers and body that a forward-auth service has for the client.
    pub(crate) reply: Option<(Fields, Bytes)>,
}

/// Omits the reply, which may set cookies.
impl fmt::Debug for AuthzDenial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthzDenial").field("reason", &self.reason).finish_non_exhaustive()
    }
}

impl AuthFailure {
    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::MissingCredential(_) | Self::BadCredential(_) => "unauthenticated",
            Self::KeysUnavailable(_) => "keys_unavailable",
            Self::AuthzDenied(_) => "authz_denied",
            Self::AuthzUnavailable { .. } => "authz_unavailable",
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::MissingCredential(_) | Self::BadCredential(_) => StatusCode::UNAUTHORIZED,
            Self::AuthzDenied(denial) => denial.status,
            Self::KeysUnavailable(_) | Self::AuthzUnavailable { .. } => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }

    /// Returns the value of `WWW-Authenticate` (RFC 6750 §3).
    pub(crate) fn challenge(&self) -> Option<String> {
        match self {
            Self::MissingCredential(service) => Some(format!("Bearer realm=\"{service}\"")),
            Self::BadCredential(_) => Some("Bearer error=\"invalid_token\"".to_owned()),
            Self::KeysUnavailable(_) | Self::AuthzDenied(_) | Self::AuthzUnavailable { .. } => None,
        }
    }
}

/// Returns whether `fields` belong to the response for an `AuthFailure`, which says nothing about
/// the health of the endpoint.
pub(crate) fn is_auth_failure(fields: &Fields) -> bool {
    matches!(
        fields.get(ERROR_HEADER),
        Some(b"unauthenticated" | b"keys_unavailable" | b"authz_denied" | b"authz_unavailable")
    )
}
