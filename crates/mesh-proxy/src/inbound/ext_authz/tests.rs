//! Tests of check requests and of how their responses are interpreted.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;

fn hook(by: AuthzProtocol) -> ExternalAuthz {
    ExternalAuthz {
        service: "authz".parse().unwrap(),
        by,
        path: "/check".to_owned(),
        timeout_ms: 200,
        fail_open: true,
        send_headers: Vec::new(),
        set_headers: serde_json::from_str(r#"["x-role", "authorization"]"#).unwrap(),
    }
}

fn fields(pairs: &[(&str, &str)]) -> Fields {
    pairs.iter().copied().collect()
}

fn verdict(by: AuthzProtocol, status: u16, code: Option<&str>, body: Option<&str>) -> &'static str {
    let body = body.map(|body| Bytes::from(body.to_owned()));
    let mut response = Response::new(StatusCode::from_u16(status).unwrap(), body);
    response.fields = code.map(|code| (ERROR_HEADER, code)).into_iter().collect();
    match interpret((&hook(by), &ServiceConfig::default()), response) {
        CheckResult::Allow(_) => "allow",
        CheckResult::Deny(_) => "deny",
        CheckResult::Outage(_) => "outage",
        CheckResult::Invalid(_) => "invalid",
    }
}

#[test]
fn opa_allows_only_an_explicit_true() {
    let cases = [
        (r#"{"result": true}"#, "allow"),
        (r#"{"result": {"allow": true, "headers": {"X-Role": "a", "other": 1}}}"#, "allow"),
        (r#"{"result": {"allow": true, "headers": {"x-role": "a\r\nb: c"}}}"#, "invalid"),
        (r#"{"result": {"allow": true, "headers": {"x-role": 1}}}"#, "invalid"),
        (r#"{"result": {"allowed": true}}"#, "allow"),
        (r#"{"result": {"allow": false, "allowed": true, "http_status": 200}}"#, "deny"),
        (r#"{"result": false}"#, "deny"),
        (r#"{"result": "true"}"#, "deny"),
        (r#"{"result": [true]}"#, "deny"),
        (r#"{"result": {}}"#, "deny"),
        ("{}", "deny"),
        ("true", "deny"),
        ("<html>", "invalid"),
    ];
    for (body, want) in cases {
        assert_eq!(verdict(AuthzProtocol::Opa, 200, None, Some(body)), want, "{body}");
    }
}

#[test]
fn only_server_errors_count_as_an_outage() {
    let cases = [
        (200, None, "allow", "invalid"),
        (302, None, "deny", "invalid"),
        (431, None, "deny", "invalid"),
        (500, None, "outage", "outage"),
        (503, Some("no_endpoint"), "outage", "outage"),
        (431, Some("bad_request"), "invalid", "invalid"),
        (429, Some("limited"), "invalid", "invalid"),
        (403, Some("denied"), "invalid", "invalid"),
        (200, Some("fault"), "invalid", "invalid"),
        (503, Some("authz_unavailable"), "invalid", "invalid"),
    ];
    for (status, code, forward, opa) in cases {
        let found =
            [AuthzProtocol::Forward, AuthzProtocol::Opa].map(|by| verdict(by, status, code, None));
        assert_eq!(found, [forward, opa], "{status} {code:?}");
    }
}

#[test]
fn client_cannot_supply_the_headers_that_the_hook_sets() {
    let hook = (&hook(AuthzProtocol::Forward), &ServiceConfig::default());
    let sent = [("accept", "*/*"), ("authorization", "a"), ("x-role", "b"), ("x_role", "c")];
    let mut request = fields(&sent);
    remove_forged_headers(hook, &mut request);
    assert_eq!(request, fields(&sent[..2]), "the hook still receives the credential");
    set_headers(hook, &fields(&[("x-role", "reader"), ("x-other", "1")]), &mut request).unwrap();
    assert_eq!(request, fields(&[("accept", "*/*"), ("x-role", "reader")]));
}

#[test]
fn nested_checks_are_bounded() {
    for (sent, want) in [("", Some(1)), ("-1", Some(1)), ("1", Some(2)), ("2", None)] {
        assert_eq!(next_depth(&fields(&[(DEPTH, sent)])).ok(), want, "{sent}");
    }
}

#[tokio::test]
async fn response_body_is_bounded() {
    for (size, is_read) in [(RESPONSE_BYTES_MAX, true), (RESPONSE_BYTES_MAX + 1, false)] {
        assert_eq!(read_body(ProxyBody::from_bytes(vec![0; size])).await.is_some(), is_read);
    }
}
