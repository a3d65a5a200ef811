//! Parses and prints `[issuer.NAME]` and `[acme.NAME]`: the outside servers that agents contact.

use super::print::{line, pair};
use super::values::{choice_name, is_loopback_host};
use crate::name::ServiceName;
use crate::path::canonical_host;
use crate::policy::{AcmeChallenge, AcmeProvider, Issuer, PolicyObject};
use crate::tomltext::{Keys, Table, TomlReader, Value, string, strings};
use crate::url::UrlParts;

const ISSUER: Keys = Keys { known: &["url", "jwks_url", "algorithms"], reserved: &[] };
const ACME: Keys =
    Keys { known: &["directory", "accept_terms", "email", "challenge"], reserved: &["eab"] };
/// The supported JWS algorithms, which are also the default. All are asymmetric.
const ALGORITHMS: [&str; 9] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];
const CHALLENGES: [(&str, AcmeChallenge); 2] =
    [("http-01", AcmeChallenge::Http01), ("tls-alpn-01", AcmeChallenge::TlsAlpn01)];
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
const URL_BYTES_MAX: usize = 2048;
const EMAIL_BYTES_MAX: usize = 254;

pub(super) fn read_issuer(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<PolicyObject> {
    reader.keys(table, &ISSUER);
    let jwks_url = table.get("jwks_url").and_then(|value| url(reader, "jwks_url", value));
    let mut algorithms =
        reader.list_of(table, "algorithms", "RS256", ALGORITHMS.len(), |reader, item| {
            reader.choice("algorithm", item, &ALGORITHMS.map(|name| (name, name)))
        });
    if algorithms.is_empty() {
        algorithms = ALGORITHMS.to_vec();
    }
    let algorithms = algorithms.into_iter().map(str::to_owned).collect();
    let value = reader.required(table_name, table, "url", "\"https://login.example.com\"")?;
    let url = url(reader, "url", value)?;
    if url.contains('?') || url.ends_with(DISCOVERY_PATH) {
        let expected = format!("the iss claim of its tokens, without a query or {DISCOVERY_PATH}");
        return reader.mismatch("url", value, &expected);
    }
    let origin = reader.origin(&table.span);
    Some(PolicyObject::Issuer(Issuer { name: name?, url, jwks_url, algorithms, origin }))
}

pub(super) fn read_acme(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<PolicyObject> {
    reader.keys(table, &ACME);
    let terms = table.get("accept_terms");
    if terms.is_none_or(|value| reader.boolean("accept_terms", value) == Some(false)) {
        let message = format!(
            "{table_name} needs accept_terms = true: creating an account accepts the CA's terms of \
             service"
        );
        reader.missing(terms.map_or(table.span.clone(), Value::span), message);
    }
    let expected = "one address such as \"ops@example.com\"";
    let email = table.get("email").and_then(|v| reader.string_if("email", v, expected, is_email));
    let challenge = table.get("challenge").and_then(|v| reader.choice("challenge", v, &CHALLENGES));
    let example = "\"https://acme-v02.api.letsencrypt.org/directory\"";
    let value = reader.required(table_name, table, "directory", example)?;
    let directory = url(reader, "directory", value)?;
    let origin = reader.origin(&table.span);
    Some(PolicyObject::Acme(AcmeProvider { name: name?, directory, email, challenge, origin }))
}

/// Parses an `https` URL, or an `http` URL on loopback. The text is kept exactly as written.
fn url(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Option<String> {
    let expected = "an https:// URL without credentials or a fragment (http:// only on loopback)";
    reader.string_if(key, value, expected, |text| {
        let Some(url) = UrlParts::split(text) else { return false };
        let Ok((host, _)) = url.host_and_port() else { return false };
        text.len() <= URL_BYTES_MAX
            && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\\".contains(&byte))
            && (url.scheme == "https" || (url.scheme == "http" && is_loopback_host(&host)))
    })
}

/// Returns whether `text` is one address that a `mailto:` URL can hold as it is.
fn is_email(text: &str) -> bool {
    let Some((local, domain)) = text.split_once('@') else { return false };
    text.len() <= EMAIL_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b",:?<>".contains(&byte))
        && !local.is_empty()
        && canonical_host(domain).is_ok()
}

pub(super) fn print_issuer(out: &mut String, issuer: &Issuer) {
    line(out, &format!("[issuer.{}]", issuer.name));
    pair(out, "url", Some(string(&issuer.url)));
    pair(out, "jwks_url", issuer.jwks_url.as_deref().map(string));
    pair(out, "algorithms", (issuer.algorithms != ALGORITHMS).then(|| strings(&issuer.algorithms)));
}

pub(super) fn print_acme(out: &mut String, provider: &AcmeProvider) {
    line(out, &format!("[acme.{}]", provider.name));
    pair(out, "directory", Some(string(&provider.directory)));
    line(out, "accept_terms = true");
    pair(out, "email", provider.email.as_deref().map(string));
    pair(out, "challenge", provider.challenge.and_then(|one| choice_name(&CHALLENGES, &one)));
}
