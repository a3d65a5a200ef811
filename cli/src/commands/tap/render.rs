//! Formats tapped requests, one per line. Columns have fixed widths because the output is streamed.

use mesh_core::api::{TapEvent, TapLine};
use mesh_core::query::TappedCall;

use crate::output::sanitize;

/// Formats one tap event. Returns `None` for events that are not shown.
pub(super) fn tap_line(line: &TapLine) -> Option<String> {
    let node = &line.node;
    let text = match &line.told {
        TapEvent::Call(call) => return Some(sanitize(&request_line(node.as_str(), call))),
        TapEvent::Begun => return None,
        TapEvent::LeftOut(count) => format!("{node}: {count} more requests are not shown"),
        TapEvent::Missing(reason) => format!("{node}: its requests cannot be tapped: {reason}"),
    };
    Some(sanitize(&text))
}

fn request_line(node: &str, call: &TappedCall) -> String {
    let TappedCall { at, side, src, dst, method, path, code, upstream, .. } = call;
    let TappedCall { rule, flags, why: reason, took_us, .. } = call;
    let at = at.to_string();
    // Show only the UTC time of day, because a tap is too short for the date to matter.
    let at = at.split_once('T').map_or(at.as_str(), |(_, time)| time);
    let took = format!("{:.1} ms", *took_us as f64 / 1000.0);
    let request = match (method, path) {
        (Some(method), Some(path)) => format!("{method} {path}"),
        _ => "connection".to_owned(),
    };
    let pair = format!("{src} -> {dst}");
    let mut line =
        format!("{at}  {node:<12}  {side:<8}  {pair:<24}  {code:<7}  {took:>9}  {request}");
    let by = upstream.as_ref().map(|upstream| format!("at {upstream}"));
    let rule = rule.as_ref().map(|rule| format!("by {rule}"));
    let refused =
        flags.as_ref().zip(reason.as_ref()).map(|(flags, reason)| format!("{flags}: {reason}"));
    let grpc = call.grpc.as_ref().map(|grpc| format!("grpc {grpc}"));
    for more in [grpc, by, rule, refused].into_iter().flatten() {
        line.push_str("  ");
        line.push_str(&more);
    }
    line
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::time::UnixMillis;

    use super::*;

    #[test]
    fn tap_lines_show_caller_rule_and_reason() {
        let call = TappedCall {
            at: UnixMillis(1_795_366_861_000),
            side: "inbound".to_owned(),
            src: "web".to_owned(),
            dst: "orders".to_owned(),
            method: Some("GET".to_owned()),
            path: Some("/v2/\u{1b}[2J".to_owned()),
            code: "200".to_owned(),
            upstream: Some("orders-1".to_owned()),
            rule: Some("allow.orders/readers".to_owned()),
            took_us: 1_540,
            ..TappedCall::default()
        };
        let refused = TappedCall {
            method: None,
            path: None,
            code: "refused".to_owned(),
            upstream: None,
            rule: None,
            flags: Some("denied".to_owned()),
            why: Some("no rule allows it".to_owned()),
            ..call.clone()
        };
        let line = |told| tap_line(&TapLine { node: "db-1".parse().unwrap(), told });
        let failed = TappedCall { grpc: Some("INTERNAL".to_owned()), ..call.clone() };
        let text = line(TapEvent::Call(Box::new(failed))).unwrap();
        assert!(text.contains("  grpc INTERNAL  at orders-1"), "{text}");
        let want = "17:01:01Z  db-1          inbound   web -> orders             200         \
            1.5 ms  GET /v2/\u{fffd}[2J  at orders-1  by allow.orders/readers";
        assert_eq!(line(TapEvent::Call(Box::new(call))).as_deref(), Some(want));
        let text = line(TapEvent::Call(Box::new(refused))).unwrap();
        assert!(text.ends_with("connection  denied: no rule allows it"), "{text}");
        assert_eq!(line(TapEvent::Begun), None);
        let more = line(TapEvent::LeftOut(7)).unwrap();
        assert_eq!(more, "db-1: 7 more requests are not shown");
    }
}
