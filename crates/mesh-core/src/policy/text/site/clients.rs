//! Parses and prints `basic_auth` and `client_headers` of a site.

use std::collections::BTreeMap;

use crate::limits::MATCH_PARTS_MAX;
use crate::policy::keys::KeyTable;
use crate::policy::text::route_action::path_prefix;
use crate::policy::text::values::header_entries;
use crate::policy::{
    BasicAuth, ClientAttribute, FieldName, SiteOptions, header_name, is_forwarding_header,
};
use crate::tomltext::{Keys, TomlReader, Value, inline, string, strings};

const BASIC_AUTH: Keys =
    Keys { known: &["secret", "realm", "paths", "public_paths"], reserved: &[] };
const PATHS_MAX: usize = 256;
const REALM_BYTES_MAX: usize = 256;
/// Rules and applications rely on what the gateway puts into these.
const SET_BY_GATEWAY: [&str; 7] = [
    "x-forwarded-client-cert",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
];

pub(in crate::policy) fn basic_auth(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<BasicAuth> {
    let table = reader.table(key, value, "a table such as { secret = \"htpasswd\" }")?;
    reader.keys_and(&table, &BASIC_AUTH, SiteOptions::names_in("basic_auth"));
    let [paths, public_paths] = ["paths", "public_paths"].map(|key| {
        reader.list_of(&table, key, "/admin", PATHS_MAX, |reader, item| {
            path_prefix(reader, key, item)
        })
    });
    let realm = table.get("realm").and_then(|value| {
        reader.string_if(
            "realm",
            value,
            "a short ASCII text without quotes or backslashes",
            |text| {
                let is_plain = |byte| (b' '..=b'~').contains(&byte) && !b"\"\\".contains(&byte);
                text.len() <= REALM_BYTES_MAX && text.bytes().all(is_plain)
            },
        )
    });
    Some(BasicAuth {
        secret: reader.required_name(key, &table, "secret", "htpasswd")?,
        realm: realm.unwrap_or_else(|| "site".to_owned()),
        paths,
        public_paths,
    })
}

pub(in crate::policy) fn print_basic_auth(settings: &BasicAuth) -> String {
    let BasicAuth { secret, realm, paths, public_paths } = settings;
    let mut pairs = vec![("secret", string(secret.as_str())), ("realm", string(realm))];
    for (key, list) in [("paths", paths), ("public_paths", public_paths)] {
        pairs.extend((!list.is_empty()).then(|| (key, strings(list))));
    }
    inline(pairs)
}

pub(in crate::policy) fn headers(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<BTreeMap<String, ClientAttribute>> {
    let table = reader.table(key, value, "a table such as { x-forwarded-ssl = \"ssl\" }")?;
    if table.entries.len() > MATCH_PARTS_MAX {
        return reader.mismatch(key, value, &format!("at most {MATCH_PARTS_MAX} headers"));
    }
    let mut headers = BTreeMap::new();
    for (name, span, value) in header_entries(reader, &table) {
        if SET_BY_GATEWAY.contains(&name.as_str()) {
            reader.error(span, format!("the gateway sets {name} by itself: remove it"));
        } else if is_forwarding_header(name.as_bytes()) {
            reader.accept(span, header_name(&name));
        } else {
            reader.accept(span, name.parse::<FieldName>());
        }
        let attribute = reader.choice(&name, value, &ClientAttribute::NAMES);
        headers.extend(attribute.map(|attribute| (name, attribute)));
    }
    Some(headers)
}

pub(in crate::policy) fn print_headers(headers: &BTreeMap<String, ClientAttribute>) -> String {
    inline(headers.iter().filter_map(|(header, attribute)| {
        let (name, _) = ClientAttribute::NAMES.iter().find(|(_, known)| known == attribute)?;
        Some((header, string(name)))
    }))
}
