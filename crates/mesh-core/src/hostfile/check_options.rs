//! Parses the optional keys of a check, such as `port`, `header` and `tls`.

use std::collections::BTreeMap;

use super::instance::{address, port};
use super::{CheckKind, CheckOptions};
use crate::tomltext::{Table, TomlReader, Value};

const HEADERS_MAX: usize = 32;
const HEADER_NAME_BYTES_MAX: usize = 256;
const HEADER_VALUE_BYTES_MAX: usize = 8192;
const BODY_BYTES_MAX: usize = 16 << 10;

/// The headers that frame a request or manage its connection, which the probe controls.
const FRAMING_HEADERS: [&str; 4] = ["connection", "content-length", "transfer-encoding", "upgrade"];

/// Parses the options of a check, and rejects those that its `kind` does not use.
pub(super) fn check_options(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, kind: &CheckKind,
) -> CheckOptions {
    let is_http = matches!(kind, CheckKind::Http(_));
    let connects = is_http || matches!(kind, CheckKind::Tcp | CheckKind::Grpc(_));
    let keys = [
        ("port", connects, "http, tcp and grpc"),
        ("header", is_http, "http"),
        ("tls", is_http, "http"),
        ("address", connects, "http, tcp and grpc"),
        ("method", is_http, "http"),
        ("body", is_http, "http"),
        ("follow_redirects", is_http, "http"),
        ("allow_warning", is_http || matches!(kind, CheckKind::Exec(_)), "http and exec"),
        ("status", kind.is_tried() || matches!(kind, CheckKind::Ttl(_)), "probed and ttl"),
    ];
    for (key, applies, kinds) in keys {
        if let Some(value) = table.get(key).filter(|_| !applies) {
            reader.error(value.span(), format!("{key} applies only to {kinds} checks"));
        }
    }
    let [tls, follows_redirects, allows_warning] = ["tls", "follow_redirects", "allow_warning"]
        .map(|key| table.get(key).and_then(|v| reader.boolean(key, v)).unwrap_or(false));
    let is_method = |text: &str| {
        (1..=32).contains(&text.len())
            && text.bytes().all(|b| b.is_ascii_uppercase())
            && text != "CONNECT"
    };
    let statuses = [("passing", true), ("critical", false)];
    CheckOptions {
        network: None,
        address: table.get("address").and_then(|v| address(reader, v)),
        method: table
            .get("method")
            .and_then(|v| reader.string_if("method", v, "one such as \"HEAD\"", is_method)),
        body: table.get("body").and_then(|v| {
            reader.string_if("body", v, "at most 16 KiB", |text| text.len() <= BODY_BYTES_MAX)
        }),
        follows_redirects,
        allows_warning,
        starts_passing: table
            .get("status")
            .and_then(|v| reader.choice("status", v, &statuses))
            .unwrap_or(false),
        label: super::consul::read(reader, table),
        port: table.get("port").and_then(|v| port(reader, v)),
        headers: table.get("header").map(|v| headers(reader, v)).unwrap_or_default(),
        tls,
        socket: None,
    }
}

fn headers(reader: &mut TomlReader<'_>, value: &Value<'_>) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::new();
    let expected = "such as { host = \"shop.example\" }";
    let Some(table) = reader.table("header", value, expected) else { return headers };
    let found = table.entries.len();
    if found > HEADERS_MAX {
        let message = format!("header has {found} names, expected at most {HEADERS_MAX}");
        reader.error(value.span(), message);
        return headers;
    }
    for (name, span, value) in table.iter() {
        let Some(name) = reader.accept(span.clone(), header_name(name)) else { continue };
        let Some(text) = header_value(reader, &name, value) else { continue };
        if headers.insert(name.clone(), text).is_some() {
            reader.error(span, format!("header {name} is given twice"));
        }
    }
    headers
}

/// Returns `name` in lower case, if it is a token (RFC 9110, section 5.1) that a check may set.
fn header_name(name: &str) -> Result<String, String> {
    let is_token_byte = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_token_byte) {
        return Err("invalid header name, expected one such as \"x-api-key\"".to_owned());
    }
    let name = name.to_ascii_lowercase();
    if FRAMING_HEADERS.contains(&name.as_str()) {
        return Err(format!("header {name} is controlled by the agent: remove it"));
    }
    Ok(name)
}

fn header_value(reader: &mut TomlReader<'_>, name: &str, value: &Value<'_>) -> Option<String> {
    let text = reader.string(&format!("header {name}"), value, "a string")?;
    let is_printable = |b: u8| b == b' ' || b.is_ascii_graphic();
    if text.len() <= HEADER_VALUE_BYTES_MAX && text.bytes().all(is_printable) {
        return Some(text.to_owned());
    }
    let message = format!(
        "header {name} has an invalid value, expected at most {HEADER_VALUE_BYTES_MAX} printable \
         ASCII characters"
    );
    reader.error(value.span(), message);
    None
}
