//! Parses and prints fixed responses: a route's `respond` and a circuit breaker's `fallback`.

use super::route_action::{fields, print_fields};
use crate::limits::RESPOND_BODY_BYTES_MAX;
use crate::policy::Respond;
use crate::tomltext::{Table, TomlReader, Value, string};

/// Parses `{ status, body, headers }` or `{ grpc, message, headers }`. The caller has already
/// checked the keys of `table`.
pub(super) fn read(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Respond {
    if let Some(code) = table.get("grpc") {
        return grpc(reader, table, code);
    }
    if let Some(message) = table.get("message") {
        reader.error(
            message.span(),
            "message applies only to gRPC responses, expected grpc as well, or body instead"
                .to_owned(),
        );
    }
    let status_value = table.get("status");
    let status = status_value.and_then(|value| status(reader, value)).unwrap_or(503);
    let body = table.get("body").and_then(|value| reader.string("body", value, "a string"));
    let body = body.unwrap_or_default().to_owned();
    if body.len() > RESPOND_BODY_BYTES_MAX {
        let len = body.len();
        let message = format!("body has {len} bytes, expected at most {RESPOND_BODY_BYTES_MAX}");
        reader.error(table.get("body").map_or(table.span.clone(), Value::span), message);
    }
    let headers = table.get("headers").map(|value| fields(reader, "headers", value, false));
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        let span = status_value.map_or(table.span.clone(), Value::span);
        reader.error(span, format!("a {status} response cannot have a body"));
    }
    Respond { status, body, headers: headers.unwrap_or_default() }
}

fn grpc(reader: &mut TomlReader<'_>, table: &Table<'_, '_>, code: &Value<'_>) -> Respond {
    for key in ["status", "body"] {
        if let Some(value) = table.get(key) {
            let message =
                format!("a gRPC response cannot have {key}, expected grpc, message, headers");
            reader.error(value.span(), message);
        }
    }
    let code = reader.integer("grpc", code, 0..=16).and_then(|code| u8::try_from(code).ok());
    let message_value = table.get("message");
    let expected = "a string of visible ASCII without '%'";
    let message = message_value.and_then(|value| {
        let text = reader.string("message", value, expected)?;
        let plain = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b'%';
        match text.bytes().all(plain) {
            true => Some(text),
            false => reader.mismatch("message", value, expected),
        }
    });
    let headers = table.get("headers").map(|value| fields(reader, "headers", value, false));
    let message = message.unwrap_or_default();
    match Respond::grpc(code.unwrap_or(14), message, headers.unwrap_or_default()) {
        Ok(response) => response,
        Err(error) => {
            reader.error(message_value.map_or(table.span.clone(), Value::span), error.to_string());
            Respond { status: 200, body: String::new(), headers: Vec::new() }
        }
    }
}

/// Parses a response status.
pub(super) fn status(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<u16> {
    reader.integer("status", value, 200..=599).and_then(|status| u16::try_from(status).ok())
}

/// Returns the TOML keys and values of a fixed response.
pub(super) fn print(response: &Respond) -> Vec<(&'static str, String)> {
    if let Some((code, message, headers)) = response.as_grpc() {
        let mut pairs = vec![("grpc", code.to_string())];
        if !message.is_empty() {
            pairs.push(("message", string(message)));
        }
        if !headers.is_empty() {
            pairs.push(("headers", print_fields(headers)));
        }
        return pairs;
    }
    let Respond { status, body, headers } = response;
    let mut pairs = vec![("status", status.to_string())];
    if !body.is_empty() {
        pairs.push(("body", string(body)));
    }
    if !headers.is_empty() {
        pairs.push(("headers", print_fields(headers)));
    }
    pairs
}
