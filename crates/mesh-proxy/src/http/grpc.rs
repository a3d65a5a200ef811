//! gRPC over HTTP/2: what a proxy must know of it. A refusal is a status that gRPC clients read, and
//! the caller's own deadline counts. (gRPC's PROTOCOL-HTTP2.md and its mapping of HTTP statuses.)

use std::fmt::Write as _;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_http::message::{Fields, Request, Response, name};
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use crate::error::Refusal;

/// Whether the request is a gRPC call: `application/grpc`, or that with a suffix or parameters.
pub(crate) fn is_call(fields: &Fields) -> bool {
    let value = fields.get(name::CONTENT_TYPE).unwrap_or_default();
    let Some((name, rest)) = value.split_at_checked(CALL.len()) else { return false };
    name.eq_ignore_ascii_case(CALL) && matches!(rest.first(), None | Some(b'+' | b';'))
}

/// Has a gRPC call say that it takes trailers: its servers look for that (PROTOCOL-HTTP2).
pub(crate) fn take_trailers(fields: &mut Fields) {
    if is_call(fields) {
        fields.set(name::TE, b"trailers");
    }
}

/// Whether `request` is answered as a gRPC call: never CONNECT, whose success opens a tunnel.
pub(crate) fn asks<B>(request: &Request<B>) -> bool {
    request.method != Method::CONNECT && is_call(&request.fields)
}

/// How long the caller waits: at most eight digits and a unit. What is no time is no deadline.
pub(crate) fn deadline(fields: &Fields) -> Option<Duration> {
    let text = str::from_utf8(fields.get(TIMEOUT)?).ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

/// Sets the timeout of a call to what is left until its client's `deadline`.
pub(crate) fn set_deadline(fields: &mut Fields, deadline: Instant) {
    const AMOUNT_MAX: u128 = 99_999_999;
    let left = deadline.saturating_duration_since(Instant::now()).as_micros().max(1);
    let units = [('u', 1), ('m', 1_000), ('S', 1_000_000), ('M', 60_000_000), ('H', 3_600_000_000)];
    if let Some((unit, micros)) = units.into_iter().find(|(_, micros)| left / micros <= AMOUNT_MAX)
    {
        fields.set(TIMEOUT, format!("{}{unit}", left / micros).as_bytes());
    }
}

/// Counts `more` attempts before this one, on top of those of a client that retries by itself (gRFC A6).
pub(crate) fn add_attempts(fields: &mut Fields, more: u64) {
    let before =
        fields.get(PREVIOUS_ATTEMPTS).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
    fields.set_number(PREVIOUS_ATTEMPTS, more.saturating_add(before.unwrap_or(0)));
}

/// What a server says about retrying a call (gRFC A6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pushback {
    /// Retry after this time.
    Wait(Duration),
    /// Do not retry.
    Stop,
}

/// The pushback in the `fields` of a response. A value that is negative or no number means stop.
pub(crate) fn pushback(fields: &Fields) -> Option<Pushback> {
    let text = str::from_utf8(fields.get("grpc-retry-pushback-ms")?).unwrap_or_default();
    Some(text.parse().map_or(Pushback::Stop, |ms| Pushback::Wait(Duration::from_millis(ms))))
}

/// A gRPC status code.
pub(crate) fn status(refusal: &Refusal) -> u16 {
    match refusal {
        Refusal::Timeout { .. } => DEADLINE_EXCEEDED,
        Refusal::Fault { grpc, .. } => *grpc,
        Refusal::CallerUnknown(_)
        | Refusal::CallerNoService(_)
        | Refusal::PortOfOther(_)
        | Refusal::Denied { .. }
        | Refusal::Withdrawn(_) => PERMISSION_DENIED,
        Refusal::Over(_) | Refusal::Limited(_) => RESOURCE_EXHAUSTED,
        Refusal::NoService(..) | Refusal::Protocol { .. } => UNIMPLEMENTED,
        Refusal::BadRequest(_) | Refusal::Rejected(_) => INTERNAL,
        Refusal::CallerGone => CANCELLED,
        Refusal::NoRoutes(_)
        | Refusal::NoEndpoint(_)
        | Refusal::CircuitOpen(_)
        | Refusal::CircuitFull(_)
        | Refusal::Shed
        | Refusal::NoIdentity(_)
        | Refusal::NotHosted(_)
        | Refusal::Connect(_)
        | Refusal::Broken(_) => UNAVAILABLE,
    }
}

/// The status in `fields`, if there is one: at the end of a call, or in the head of one that ended at
/// once.
pub(crate) fn status_in(fields: &Fields) -> Option<u16> {
    str::from_utf8(fields.get("grpc-status")?).ok()?.parse().ok()
}

/// Whether `answer` is one of gRPC: any other status of HTTP is of who stands between.
fn is_answer<B>(answer: &Response<B>) -> bool {
    answer.status == StatusCode::OK && is_call(&answer.fields)
}

/// Whether the status of `answer` is still to come.
pub(crate) fn is_open<B>(answer: &Response<B>) -> bool {
    is_answer(answer) && status_in(&answer.fields).is_none()
}

/// What trailers say of the service; `None` if nothing.
pub(crate) fn outcome_in(trailers: &Fields) -> Option<Outcome> {
    let status = status_in(trailers)?;
    Some(Outcome::Answered(200, Some(u8::try_from(status).unwrap_or(u8::MAX))))
}

/// Whether the service is at fault for a call that ended so, and not its caller.
pub(crate) fn is_fault(status: u16) -> bool {
    let faults = [UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS];
    faults.contains(&status)
}

/// Whether `fields` end a call with a status by which the service is at fault.
pub(crate) fn has_failed(fields: &Fields) -> bool {
    status_in(fields).is_some_and(is_fault)
}

/// Whether a call ended with `fields` at once, for a fault of the service or because that has too much to do.
pub(crate) fn is_refused(fields: &Fields) -> bool {
    let is_good = |outcome: Outcome| outcome.is_good();
    status_in(fields) == Some(RESOURCE_EXHAUSTED) || !outcome_in(fields).is_none_or(is_good)
}

/// As OpenTelemetry and gRPC's own libraries write it.
pub(crate) fn name_of(status: u16) -> &'static str {
    const NAMES: [&str; 17] = [
        "OK",
        "CANCELLED",
        "UNKNOWN",
        "INVALID_ARGUMENT",
        "DEADLINE_EXCEEDED",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "RESOURCE_EXHAUSTED",
        "FAILED_PRECONDITION",
        "ABORTED",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
        "INTERNAL",
        "UNAVAILABLE",
        "DATA_LOSS",
        "UNAUTHENTICATED",
    ];
    NAMES.get(usize::from(status)).copied().unwrap_or("_OTHER")
}

/// `text` with all but visible ASCII, and `%`, escaped.
fn percent(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'%' => out.push_str("%25"),
            b' '..=b'~' => out.push(char::from(byte)),
            _ => {
                // writing to a String never fails
                let _ = write!(out, "%{byte:02X}");
            }
        }
    }
    out
}

const CALL: &[u8] = b"application/grpc";
const TIMEOUT: &str = "grpc-timeout";
const PREVIOUS_ATTEMPTS: &str = "grpc-previous-rpc-attempts";
const CANCELLED: u16 = 1;
const UNKNOWN: u16 = 2;
const DEADLINE_EXCEEDED: u16 = 4;
const PERMISSION_DENIED: u16 = 7;
const RESOURCE_EXHAUSTED: u16 = 8;
const UNIMPLEMENTED: u16 = 12;
const INTERNAL: u16 = 13;
const UNAVAILABLE: u16 = 14;
const DATA_LOSS: u16 = 15;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_http::message::Body;

    use super::*;

    fn with(name: &str, value: &str) -> Fields {
        [(name, value)].into_iter().collect()
    }

    #[test]
    fn calls_are_told_by_their_type() {
        let cases = [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("Application/GRPC;x=1", true),
            ("application/grpc-web", false),
            ("application/grp", false),
            ("text/plain", false),
        ];
        for (value, expected) in cases {
            assert_eq!(is_call(&with("content-type", value)), expected, "{value}");
        }
        assert!(!is_call(&Fields::new()));
    }

    #[test]
    fn a_status_says_whose_fault_it_is() {
        let cases =
            [("0", false), ("2", true), ("5", false), ("14", true), ("x", false), ("", false)];
        for (status, expected) in cases {
            assert_eq!(has_failed(&with("grpc-status", status)), expected, "{status:?}");
        }
        assert!(!has_failed(&Fields::new()));
    }

    #[test]
    fn deadlines_have_eight_digits_and_a_unit() {
        let ms = |ms| Some(Duration::from_millis(ms));
        let cases = [
            ("100m", ms(100)),
            ("5S", ms(5_000)),
            ("2M", ms(120_000)),
            ("1H", ms(3_600_000)),
            ("5000u", ms(5)),
            ("2000000n", ms(2)),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("100000000S", None),
            ("S", None),
            ("", None),
            ("-1S", None),
            ("1.5S", None),
            ("10", None),
            ("10 S", None),
            ("10s", None),
        ];
        for (value, expected) in cases {
            assert_eq!(deadline(&with("grpc-timeout", value)), expected, "{value:?}");
        }
        assert_eq!(deadline(&Fields::new()), None);
    }

    #[test]
    fn a_refusal_is_a_status_without_a_body() {
        let denied = Refusal::Denied {
            rule: "deny.orders/x".to_owned(),
            caller: "spiffe://a/b".to_owned(),
            service: "ör%".to_owned(),
        };
        let answer = denied.response_to(true);
        assert_eq!(answer.status, 200);
        let header = |name| str::from_utf8(answer.fields.get(name).unwrap()).unwrap();
        assert_eq!(header("grpc-status"), "7");
        assert_eq!(header("mesh-error"), "denied");
        assert_eq!(
            header("grpc-message"),
            "mesh: denied by deny.orders/x: spiffe://a/b may not call %C3%B6r%25"
        );
        assert!(answer.body.is_end());
    }
}
