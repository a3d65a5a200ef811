//! External authorization: asks another service about a request that the rules have allowed.
//!
//! The check is an ordinary mesh call under the callee's identity. It describes the request as the
//! application will receive it, without the body. `on_error = "allow"` covers only an outage of the
//! authorization service, because a client could provoke other failures, such as oversized headers.

mod forward;
mod opa;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use mesh_core::inspect::{is_under_any, path_of};
use mesh_core::name::ServiceName;
use mesh_core::policy::{AuthzProtocol, EndUser, ExternalAuthz};
use mesh_http::RecvBody;
use mesh_http::message::{Body, FieldError, Fields, Part, Request, Response, alias_of, name};
use mesh_net::log_throttle::LogThrottle;
use tokio::time::{Instant, timeout_at};

use super::{InboundContext, InboundResponse};
use crate::body::ProxyBody;
use crate::connection::tracker::InboundRequest;
use crate::error::{AuthFailure, AuthzDenial, ERROR_HEADER, RequestError, request_log_throttle};
use crate::http::headers::{self, Annotations};
use crate::state::model::ServiceConfig;
use crate::worker::Worker;

/// The largest response body that is read from an authorization service.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Counts the checks that led to a request. Policy rejects cycles of authorization services, but a
/// change that is still spreading can form one. A client that sends it can only get itself rejected.
const DEPTH: &str = "mesh-authz-depth";
const DEPTH_MAX: u64 = 2;

/// `authorize`, and the options that hold its further keys.
type HookSettings<'a> = (&'a ExternalAuthz, &'a ServiceConfig);

/// The request that the authorization service is asked about.
struct CheckInput<'a> {
    service: &'a ServiceName,
    /// The caller's SPIFFE ID.
    caller: &'a str,
    method: &'a Method,
    /// The path and query.
    target: &'a str,
    /// The same before a trusted proxy rewrote it.
    original_target: Option<&'a [u8]>,
    fields: &'a Fields,
    user: Option<&'a EndUser>,
    client: Option<IpAddr>,
}

/// The result of a check.
enum CheckResult {
    /// Allowed, with the headers that the service offers for the request.
    Allow(Fields),
    Deny(AuthzDenial),
    /// The service is unreachable, too slow or failing.
    Outage(String),
    /// The check cannot be sent, or its response cannot be used.
    Invalid(String),
}

/// A response whose body is `None` if it was too large, too slow or cut short.
type CheckResponse = Response<Option<Bytes>>;

impl Worker {
    /// Asks `hook` about `request`, and sets the headers that it provides. Returns the cookies that
    /// it has for the client.
    pub(super) async fn authorize_externally(
        self: &Arc<Self>, (hook, settings): HookSettings<'_>, context: &InboundContext<'_>,
        (policy_view, annotations): (&InboundRequest, &Annotations),
        request: &mut Request<ProxyBody>,
    ) -> Result<Option<Box<Fields>>, RequestError> {
        if is_under_any(&settings.unchecked_paths, path_of(&request.target.path_and_query)) {
            request.fields.retain(|name, _| !is_set_by((hook, settings), name));
            return Ok(None);
        }
        let depth = next_depth(&request.fields)?;
        if let Some(host) = policy_view.canonical.authority() {
            request.fields.set(name::HOST, host.as_bytes());
        }
        let input = CheckInput {
            service: context.service,
            caller: &context.peer.uri,
            method: &request.method,
            target: &request.target.path_and_query,
            original_target: annotations.original_target.as_deref(),
            fields: &request.fields,
            user: policy_view.end_user(),
            client: headers::client_address(&request.fields),
        };
        let result = match check_request(hook, &input, depth) {
            Ok(check) => self.send_check((hook, settings), context.service, check).await,
            Err(error) => CheckResult::Invalid(format!("cannot describe the request: {error}")),
        };
        let unavailable =
            |reason| AuthFailure::AuthzUnavailable { service: hook.service.clone(), reason };
        let (label, offered) = match result {
            CheckResult::Allow(offered) => ("allowed", Ok(offered)),
            CheckResult::Deny(mut denial) => {
                if let Some(sign_in) = &settings.sign_in {
                    forward::redirect_to_sign_in(&mut denial, sign_in, &input);
                }
                ("denied", Err(AuthFailure::AuthzDenied(denial.into())))
            }
            CheckResult::Outage(reason) if hook.fail_open => {
                log_failed_open(context.service, &unavailable(reason));
                ("failed_open", Ok(Fields::new()))
            }
            CheckResult::Outage(reason) | CheckResult::Invalid(reason) => {
                ("failed", Err(unavailable(reason)))
            }
        };
        self.recorder.metrics.authz_checked(context.service.as_str(), label);
        let mut offered = offered?;
        set_headers((hook, settings), &offered, &mut request.fields)
            .map_err(|error| unavailable(format!("cannot set its headers: {error}")))?;
        offered.retain(|name, _| name == b"set-cookie");
        Ok((!offered.is_empty()).then(|| offered.into()))
    }

    async fn send_check(
        self: &Arc<Self>, (hook, settings): HookSettings<'_>, callee: &ServiceName,
        check: Request<Bytes>,
    ) -> CheckResult {
        let deadline = Instant::now() + Duration::from_millis(hook.timeout_ms);
        let check = check.map(RecvBody::whole);
        let response = timeout_at(deadline, self.call_as(callee, &hook.service, check)).await;
        let Ok(Response { status, fields, body }) = response else {
            return CheckResult::Outage(format!("no response within {} ms", hook.timeout_ms));
        };
        let body = timeout_at(deadline, read_body(body)).await.ok().flatten();
        interpret((hook, settings), Response { status, fields, body })
    }
}

/// Adds the `cookies` of a check to the response.
pub(super) fn add_cookies(cookies: &Fields, response: &mut InboundResponse) {
    let fields = match response {
        InboundResponse::Http(response) => &mut response.fields,
        InboundResponse::Upgraded(response) => &mut response.fields,
    };
    if let Err(error) = cookies.iter().try_for_each(|(name, value)| fields.append(name, value)) {
        tracing::debug!(%error, "cannot add the cookies of the authorization service");
    }
}

/// Removes the client's values of the headers that `hook` sets, before any rule sees them. Those
/// that the hook itself needs as input stay until it has responded.
pub(super) fn remove_forged_headers((hook, settings): HookSettings<'_>, fields: &mut Fields) {
    let is_input = |name: &[u8]| {
        matches!(name, b"authorization" | b"cookie")
            || hook.send_headers.iter().any(|listed| listed.as_bytes() == name)
    };
    fields.retain(|name, _| !is_set_by((hook, settings), name) || is_input(name));
}

/// Replaces the headers that `hook` may set with those that it `offered`.
fn set_headers(
    hook: HookSettings<'_>, offered: &Fields, fields: &mut Fields,
) -> Result<(), FieldError> {
    fields.retain(|name, _| !is_set_by(hook, name));
    for name in header_names(hook) {
        for value in offered.get_all(name) {
            fields.append(name.as_bytes(), value)?;
        }
    }
    Ok(())
}

/// Returns the names in `set_headers`.
fn header_names((hook, settings): HookSettings<'_>) -> impl Iterator<Item = &str> {
    let forwarded = settings.forwarded_by_hook.iter().map(String::as_str);
    hook.set_headers.iter().map(|name| name.as_str()).chain(forwarded)
}

/// Returns whether `name` is in `set_headers`, in any spelling.
fn is_set_by(hook: HookSettings<'_>, name: &[u8]) -> bool {
    let alias = alias_of(name);
    header_names(hook).map(str::as_bytes).any(|listed| {
        alias_of(listed).as_deref().unwrap_or(listed) == alias.as_deref().unwrap_or(name)
    })
}

fn next_depth(fields: &Fields) -> Result<u64, RequestError> {
    let depth = fields.get(DEPTH).and_then(|value| str::from_utf8(value).ok()?.parse().ok());
    match depth.unwrap_or(0) {
        depth @ ..DEPTH_MAX => Ok(depth + 1),
        _ => Err(RequestError::BadRequest(format!(
            "more than {DEPTH_MAX} nested authorization checks; look for a cycle in `authorize` and routes"
        ))),
    }
}

fn check_request(
    hook: &ExternalAuthz, input: &CheckInput<'_>, depth: u64,
) -> Result<Request<Bytes>, FieldError> {
    let mut check = match hook.by {
        AuthzProtocol::Forward => forward::request(hook, input)?,
        AuthzProtocol::Opa => opa::request(hook, input),
    };
    check.fields.set(name::HOST, hook.service.as_str().as_bytes());
    check.fields.set_number(DEPTH, depth);
    if let Some(trace) = input.fields.get("traceparent") {
        check.fields.set("traceparent", trace);
    }
    Ok(check)
}

impl CheckInput<'_> {
    /// Returns the request headers that `hook` receives.
    fn headers_for(&self, hook: &ExternalAuthz) -> impl Iterator<Item = (&str, &[u8])> {
        let listed = &hook.send_headers;
        self.fields
            .pairs()
            .filter(move |(name, _)| listed.is_empty() || listed.iter().any(|one| one == name))
    }

    fn host(&self) -> &[u8] {
        self.fields.get(name::HOST).unwrap_or_default()
    }
}

async fn read_body(mut body: ProxyBody) -> Option<Bytes> {
    let mut bytes = Vec::new();
    while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
        if let Part::Data(data) = part.ok()? {
            if bytes.len() + data.len() > RESPONSE_BYTES_MAX {
                return None;
            }
            bytes.extend_from_slice(&data);
        }
    }
    Some(bytes.into())
}

fn interpret((hook, settings): HookSettings<'_>, response: CheckResponse) -> CheckResult {
    let status = response.status;
    // The message of a mesh error is left out, because the client may be outside the mesh.
    let failure = match response.fields.get(ERROR_HEADER).map(String::from_utf8_lossy) {
        Some(code) if code == "authz_unavailable" => {
            return CheckResult::Invalid("its own authorization check failed".to_owned());
        }
        Some(code) => format!("the call failed with {} ({code})", status.as_u16()),
        None if status.as_u16() >= 500 => responded_with(status),
        None => {
            return match hook.by {
                AuthzProtocol::Forward => forward::interpret(hook, response),
                AuthzProtocol::Opa => opa::interpret((hook, settings), &response),
            };
        }
    };
    if status.is_server_error() {
        CheckResult::Outage(failure)
    } else {
        CheckResult::Invalid(failure)
    }
}

fn responded_with(status: StatusCode) -> String {
    format!("it responded with {}", status.as_u16())
}

fn log_failed_open(service: &ServiceName, failure: &AuthFailure) {
    static THROTTLE: LogThrottle = request_log_throttle();
    if THROTTLE.allow().is_some() {
        tracing::warn!("allowed a request to {service} because on_error = \"allow\": {failure}");
    }
}
