//! Parses and prints `[service.NAME.authorize]`.

use super::print::duration;
use super::service::timeout;
use super::values::choice_name;
use crate::limits::MATCH_PARTS_MAX;
use crate::path::canonical;
use crate::policy::{AuthzProtocol, ExternalAuthz, FieldName, header_name};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};

const AUTHORIZE: Keys = Keys {
    known: &["service", "by", "path", "timeout", "on_error", "send_headers", "set_headers"],
    reserved: &["cache"],
};
const PROTOCOLS: [(&str, AuthzProtocol); 2] =
    [("forward", AuthzProtocol::Forward), ("opa", AuthzProtocol::Opa)];
const ON_ERROR: [(&str, bool); 2] = [("deny", false), ("allow", true)];
const DEFAULT_TIMEOUT_MS: u64 = 1_000;
const TIMEOUT_MS_MAX: u64 = 60_000;
const PATH_BYTES_MAX: usize = 2048;

pub(super) fn read(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ExternalAuthz> {
    let table = reader.table("authorize", value, "a table, written [service.NAME.authorize]")?;
    reader.keys(&table, &AUTHORIZE);
    let by = reader
        .required("authorize", &table, "by", "\"forward\" or \"opa\"")
        .and_then(|value| reader.choice("by", value, &PROTOCOLS));
    if by == Some(AuthzProtocol::Opa) {
        reader.required("authorize", &table, "path", "\"/v1/data/orders/allow\"");
    }
    let expected = "a path with an optional query, such as \"/auth\"";
    let path = table.get("path").and_then(|v| reader.string_if("path", v, expected, is_target));
    let on_error = table.get("on_error").and_then(|v| reader.choice("on_error", v, &ON_ERROR));
    Some(ExternalAuthz {
        path: path.unwrap_or_else(|| "/".to_owned()),
        timeout_ms: timeout(reader, &table, "timeout", TIMEOUT_MS_MAX)
            .unwrap_or(DEFAULT_TIMEOUT_MS),
        fail_open: on_error.unwrap_or(false),
        send_headers: headers(reader, &table, "send_headers", header_name),
        set_headers: headers(reader, &table, "set_headers", str::parse::<FieldName>),
        service: reader.required_name("authorize", &table, "service", "opa")?,
        by: by?,
    })
}

/// Returns whether `text` is an origin-form request target (RFC 9112 §3.2.1).
fn is_target(text: &str) -> bool {
    text.starts_with('/')
        && text.len() <= PATH_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\"<>`".contains(&byte))
        && text.split('?').next().is_some_and(|path| canonical(path).is_ok())
}

fn headers<T, E: std::fmt::Display>(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Vec<T> {
    reader.list_of(table, key, "x-tenant", MATCH_PARTS_MAX, |reader, item| {
        let name = reader.string(key, item, "a header name")?;
        reader.accept(item.span(), parse(&name.to_ascii_lowercase()))
    })
}

/// Formats the value of `authorize`.
pub(in crate::policy) fn print(authz: &ExternalAuthz) -> String {
    let ExternalAuthz { service, by, path, timeout_ms, fail_open, send_headers, set_headers } =
        authz;
    let set_headers: Vec<_> = set_headers.iter().map(FieldName::as_str).collect();
    let pairs = [
        ("service", Some(string(service.as_str()))),
        ("by", choice_name(&PROTOCOLS, by)),
        ("path", Some(string(path))),
        ("timeout", (*timeout_ms != DEFAULT_TIMEOUT_MS).then(|| duration(*timeout_ms))),
        ("on_error", fail_open.then(|| string("allow"))),
        ("send_headers", (!send_headers.is_empty()).then(|| strings(send_headers))),
        ("set_headers", (!set_headers.is_empty()).then(|| strings(&set_headers))),
    ];
    inline(pairs.into_iter().filter_map(|(key, value)| Some((key, value?))))
}
