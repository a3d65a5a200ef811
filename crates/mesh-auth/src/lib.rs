//! End-user authentication: bearer tokens, API keys and OpenID Connect login.
//!
//! A gateway calls [`AuthRuntime::login_with_options`], which turns a session cookie into a signed
//! assertion.
//! The callee's agent calls [`AuthRuntime::authenticate_with_options`], which turns an assertion, a
//! JWT or an API key into the user that rules decide on.
//!
//! No credential appears in an error, a log line or `Debug` output. A cached result is used only
//! with the configuration that produced it.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests cover the released twins"))]

mod assertion;
mod cache;
mod claims;
mod credential;
mod discovery;
mod error;
mod fetch;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod jwks;
mod jwt;
mod jwt_svid;
mod login;
mod machine;
mod oauth;
mod operator;
mod password;
mod provider;
mod runtime;
#[cfg(test)]
mod tests;
mod verify;

pub use credential::{
    API_KEY_HEADER, ASSERTION_HEADER, has_credential, remove_assertion, remove_credentials,
};
pub use error::{AuthError, LoginError};
pub use fetch::{FetchError, OutboundProxy};
pub use jwt::unverified_claims;
pub use jwt_svid::verify_jwt_svid;
pub use login::{
    CALLBACK_PATH, LOGOUT_PATH, LoginKeys, LoginRequest, LoginStep, Session, login_link,
    remove_domain_cookies,
};
pub use machine::{MachineError, MachineVerifier};
pub use operator::{OperatorSignIn, SignInError};
pub use password::{PasswordEntry, PasswordError, PasswordFile};
pub use runtime::AuthRuntime;
pub use verify::Verified;
