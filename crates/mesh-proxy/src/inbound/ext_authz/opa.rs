//! Open Policy Agent's data API. OPA responds to an undefined rule or a mistyped path with 200 and
//! `{}`, so only an explicit `true` allows.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Method, StatusCode};
use mesh_core::policy::ExternalAuthz;
use mesh_http::message::{Fields, Request, Target, is_value, name};
use serde_json::{Value, json};

use super::{
    CheckInput, CheckResponse, CheckResult, HookSettings, RESPONSE_BYTES_MAX, header_names,
    responded_with,
};
use crate::error::AuthzDenial;

pub(super) fn request(hook: &ExternalAuthz, input: &CheckInput<'_>) -> Request<Bytes> {
    let mut headers = BTreeMap::<&str, String>::new();
    for (name, value) in input.headers_for(hook) {
        let value = String::from_utf8_lossy(value);
        let separator = if name == "cookie" { "; " } else { ", " };
        headers
            .entry(name)
            .and_modify(|joined| joined.extend([separator, &value]))
            .or_insert_with(|| value.to_string());
    }
    let (path, query) = input.target.split_once('?').unwrap_or((input.target, ""));
    let mut document = json!({
        "service": input.service,
        "caller": input.caller,
        "method": input.method.as_str(),
        "host": String::from_utf8_lossy(input.host()),
        "path": path,
        "query": query,
        "headers": headers,
    });
    // These are left out instead of being null, which Rego treats as true.
    if let Some(user) = input.user {
        document["user"] = json!(user);
    }
    if let Some(client) = input.client {
        document["client"] = json!(client);
    }
    let body = Bytes::from(format!("{{\"input\":{document}}}"));
    let mut check = Request::new(Method::POST, Target::path(&hook.path), body);
    check.fields.set(name::CONTENT_TYPE, b"application/json");
    check.fields.set_number(name::CONTENT_LENGTH, check.body.len() as u64);
    check
}

/// Accepts a result that is a boolean, or an object with `allow` and optionally `headers`. The
/// object may also have the shape of OPA's Envoy plugin: `allowed`, `http_status` and `body`.
pub(super) fn interpret(
    (hook, settings): HookSettings<'_>, response: &CheckResponse,
) -> CheckResult {
    if response.status != StatusCode::OK {
        return CheckResult::Invalid(responded_with(response.status));
    }
    let body = response.body.as_deref().unwrap_or_default();
    let Ok(document) = serde_json::from_slice::<Value>(body) else {
        return CheckResult::Invalid(format!(
            "its response is not a JSON document of at most {RESPONSE_BYTES_MAX} bytes"
        ));
    };
    // Indexing a `Value` gives null for anything that is missing.
    let result = &document["result"];
    let decision = result.get("allow").or(result.get("allowed"));
    let reason = match if result.is_object() { decision.unwrap_or(&Value::Null) } else { result } {
        Value::Bool(true) => return offered_headers((hook, settings), &result["headers"]),
        Value::Bool(false) => "the decision is false",
        Value::Null => "the decision is undefined; no rule matched, or `path` names none",
        _ => "the decision is not a boolean",
    };
    let status = result["http_status"].as_u64().filter(|status| (300..500).contains(status));
    let status = status.and_then(|status| StatusCode::from_u16(status as u16).ok());
    CheckResult::Deny(AuthzDenial {
        service: hook.service.clone(),
        reason: reason.to_owned(),
        status: status.unwrap_or(StatusCode::FORBIDDEN),
        reply: status.map(|_| reply_of(result)),
    })
}

/// Returns the headers and the body that a denial has for the client.
fn reply_of(result: &Value) -> (Fields, Bytes) {
    let mut fields = Fields::new();
    for (name, value) in result["headers"].as_object().into_iter().flatten() {
        let value = value.as_str().map(str::as_bytes).filter(|value| is_value(value));
        if value.is_none_or(|value| fields.append(name.as_bytes(), value.trim_ascii()).is_err()) {
            tracing::debug!(name, "a header of OPA's denial is not valid");
        }
    }
    crate::http::headers::from_app(&mut fields);
    fields.remove(name::CONTENT_LENGTH);
    (fields, result["body"].as_str().unwrap_or_default().to_owned().into())
}

fn offered_headers(hook: HookSettings<'_>, headers: &Value) -> CheckResult {
    let mut offered = Fields::new();
    for (name, value) in headers.as_object().into_iter().flatten() {
        if !header_names(hook).any(|listed| listed.eq_ignore_ascii_case(name)) {
            continue;
        }
        let value = value.as_str().map(str::as_bytes).filter(|value| is_value(value));
        if value.is_none_or(|value| offered.append(name.as_bytes(), value.trim_ascii()).is_err()) {
            return CheckResult::Invalid(format!(
                "header {name} in its result is not a string without control characters"
            ));
        }
    }
    CheckResult::Allow(offered)
}
