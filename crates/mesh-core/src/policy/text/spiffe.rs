//! Parses and prints `[spiffe]`, and the key `jwt` of a service.

use std::collections::BTreeMap;

use super::PositionedObject;
use super::options::print_duration;
use super::print::{line, pair};
use crate::policy::{Origin, PolicyTable, SpiffePolicy, TableScope};
use crate::tomltext::{Keys, TomlReader, Value, string};
use crate::url::UrlParts;

const ID: &str = "spiffe";
const KEYS: Keys = Keys { known: &["issuer", "site", "jwt_ttl"], reserved: &[] };

const AUDIENCES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 63;
const TEXT_BYTES_MAX: usize = 512;

pub(super) fn read(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<PositionedObject> {
    let table = reader.table(ID, value, "a table, written [spiffe]")?;
    reader.keys(&table, &KEYS);
    let issuer = reader.required(ID, &table, "issuer", "\"https://id.example.com\"")?;
    let expected =
        "an https URL such as \"https://id.example.com\", without a query or a final slash";
    let issuer = reader.string_if("issuer", issuer, expected, is_issuer);
    let site = table.get("site").and_then(|site| reader.parsed("site", site, "the name of a site"));
    let range = SpiffePolicy::TTL_MS_MIN..=SpiffePolicy::TTL_MS_MAX;
    let ttl = table.get("jwt_ttl").and_then(|ttl| reader.duration("jwt_ttl", ttl, range));
    let (jwt_ttl_ms, origin) = (ttl.unwrap_or(SpiffePolicy::TTL_MS), reader.origin(&table.span));
    Some((table.span.start, SpiffePolicy { issuer: issuer?, site, jwt_ttl_ms, origin }.into()))
}

/// Verifiers compare the issuer as text, and append paths to it.
fn is_issuer(text: &str) -> bool {
    let is_segment = |segment: &str| {
        !matches!(segment, "" | "." | "..")
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
    };
    UrlParts::split(text).is_some_and(|url| {
        url.scheme == "https"
            && text.len() <= TEXT_BYTES_MAX
            && url.fragment.is_none()
            && url.host_and_port().is_ok()
            && !url.target.starts_with('?')
            && url.target.split('/').skip(1).all(is_segment)
    })
}

/// Parses the audiences of a service, by the names of their files.
pub(in crate::policy) fn audiences(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<BTreeMap<String, String>> {
    let table = reader.table(key, value, "a table such as { aws = \"sts.amazonaws.com\" }")?;
    if !(1..=AUDIENCES_MAX).contains(&table.entries.len()) {
        return reader.mismatch(key, value, &format!("1 to {AUDIENCES_MAX} audiences"));
    }
    let is_audience =
        |text: &str| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    let entries = table.iter().filter_map(|(name, span, audience)| {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
            let rule = format!("use up to {NAME_BYTES_MAX} of a-z, 0-9, - and _");
            reader.error(span, format!("{name:?} cannot name a token's file: {rule}"));
        }
        let expected = "an audience such as \"sts.amazonaws.com\"";
        Some((name.to_owned(), reader.string_if(key, audience, expected, is_audience)?))
    });
    Some(entries.collect())
}

impl PolicyTable for SpiffePolicy {
    fn id(&self) -> String {
        ID.to_owned()
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Mesh
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        format!("JWTs are issued by {}", self.issuer)
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[{ID}]"));
        pair(out, "issuer", Some(string(&self.issuer)));
        pair(out, "site", self.site.as_ref().map(|site| string(site.as_str())));
        let ttl = Some(self.jwt_ttl_ms).filter(|ttl| *ttl != Self::TTL_MS);
        pair(out, "jwt_ttl", ttl.as_ref().map(print_duration));
    }
}
