//! Parses `dns_names` and `jwt_subject` of a service: the names that it has outside the mesh.

use crate::identity::SERVER_NAMES;
use crate::path::host_and_port;
use crate::policy::text::values::host_address;
use crate::tomltext::{TomlReader, Value};

/// They are sent in every handshake of the service.
const DNS_NAMES_MAX: usize = 16;
const DNS_NAME_BYTES_MAX: usize = 128;
/// OpenID Connect Core §2 allows no longer `sub`.
const SUBJECT_BYTES_MAX: usize = 255;

pub(in crate::policy) fn dns_names(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<String>> {
    let items = reader.array(key, value, "a list of DNS names", DNS_NAMES_MAX)?;
    let is_name = |text: &str| {
        let name = text.strip_prefix("*.").unwrap_or(text);
        host_and_port(name).is_ok_and(|found| found == (name.into(), None))
            && host_address(name).is_none()
            && text.len() <= DNS_NAME_BYTES_MAX
            && !SERVER_NAMES.contains(&text)
    };
    let expected = "a short DNS name in lower case, such as \"reports.example.com\", other than \
                    those of the control servers";
    Some(items.iter().filter_map(|item| reader.string_if(key, item, expected, is_name)).collect())
}

pub(in crate::policy) fn subject(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
    let is_part = |part: &str| {
        !matches!(part, "" | "." | "..")
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    let is_id = |text: &str| {
        let rest = text.strip_prefix("spiffe://").unwrap_or_default();
        text.len() <= SUBJECT_BYTES_MAX && rest.contains('/') && rest.split('/').all(is_part)
    };
    reader.string_if(key, value, "a SPIFFE ID such as \"spiffe://example.org/payments\"", is_id)
}
