//! Parses and prints `[issuer.NAME]` and `[acme.NAME]`: the outside servers that agents contact.

use super::print::{line, pair};
use super::values::{choice_name, is_identifier, is_loopback_host};
use crate::name::ServiceName;
use crate::path::canonical_host;
use crate::policy::keys::KeyTable;
use crate::policy::{
    AccountBinding, AcmeChallenge, AcmeOptions, AcmeProvider, Issuer, IssuerOptions, PolicyObject,
    ProxyOptions,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};
use crate::url::UrlParts;

const ISSUER: Keys = Keys { known: &["url", "jwks_url", "algorithms"], reserved: &[] };
const ACME: Keys = Keys { known: &["directory", "accept_terms", "email"], reserved: &[] };
const EAB: Keys = Keys { known: &["key_id", "secret"], reserved: &[] };
pub(in crate::policy) const DNS_01: &str = "dns-01";
const ISSUERS_MAX: usize = 1024;
const JWKS_BYTES_MAX: usize = 64 << 10;
const CLOCK_SKEW_MS_MAX: u64 = 600_000;
const DNS_WAIT_MS_MAX: u64 = 3_600_000;
/// The supported JWS algorithms, which are also the default. All are asymmetric.
const ALGORITHMS: [&str; 9] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];
const CHALLENGES: [(&str, AcmeChallenge); 2] =
    [("http-01", AcmeChallenge::Http01), ("tls-alpn-01", AcmeChallenge::TlsAlpn01)];
const CLIENT_AUTH: [(&str, bool); 2] =
    [("client_secret_basic", false), ("client_secret_post", true)];
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
const URL_BYTES_MAX: usize = 2048;
const EMAIL_BYTES_MAX: usize = 254;

pub(super) fn read_issuer(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<(PolicyObject, ProxyOptions)> {
    reader.keys_and(table, &ISSUER, IssuerOptions::names());
    let (issuer, keys) = read_provider(reader, (table_name, "url"), table, name)?;
    let issuers = keys.has_keys().then(|| (issuer.name.clone(), keys)).into_iter().collect();
    Some((PolicyObject::Issuer(issuer), ProxyOptions { issuers, ..ProxyOptions::DEFAULT }))
}

pub(in crate::policy) fn client_auth(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<bool> {
    reader.choice(key, value, &CLIENT_AUTH)
}

pub(in crate::policy) fn print_client_auth(is_in_body: &bool) -> String {
    choice_name(&CLIENT_AUTH, is_in_body).unwrap_or_default()
}

/// Reads the settings of an identity provider whose URL is in `url_key`. The caller reports unknown
/// keys.
pub(crate) fn read_provider(
    reader: &mut TomlReader<'_>, (table_name, url_key): (&str, &str), table: &Table<'_, '_>,
    name: Option<ServiceName>,
) -> Option<(Issuer, IssuerOptions)> {
    let keys = IssuerOptions::read(reader, table);
    if keys.jwks.is_some() {
        reader.reject_keys(table, &["jwks_url"], "beside jwks");
    }
    if keys.userinfo == Some(false) {
        reader.reject_keys(table, &["userinfo_url"], "with userinfo = false");
    }
    let jwks_url = table.get("jwks_url").and_then(|value| url(reader, "jwks_url", value));
    let mut algorithms =
        reader.list_of(table, "algorithms", "RS256", ALGORITHMS.len(), |reader, item| {
            reader.choice("algorithm", item, &ALGORITHMS.map(|name| (name, name)))
        });
    if algorithms.is_empty() {
        algorithms = ALGORITHMS.to_vec();
    }
    let algorithms = algorithms.into_iter().map(str::to_owned).collect();
    let value = reader.required(table_name, table, url_key, "\"https://login.example.com\"")?;
    // With its keys at hand, an issuer may be any string (RFC 7519 §4.1.1).
    let url = match table.get("jwks_url").or(table.get("jwks")) {
        Some(_) => {
            reader.string_if(url_key, value, "the iss claim of its tokens", is_identifier)?
        }
        None => url(reader, url_key, value)?,
    };
    if url.contains('?') || url.ends_with(DISCOVERY_PATH) {
        let expected = format!("the iss claim of its tokens, without a query or {DISCOVERY_PATH}");
        return reader.mismatch(url_key, value, &expected);
    }
    let origin = reader.origin(&table.span);
    Some((Issuer { name: name?, url, jwks_url, algorithms, origin }, keys))
}

pub(super) fn read_acme(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<(PolicyObject, ProxyOptions)> {
    reader.keys_and(table, &ACME, AcmeOptions::names());
    let keys = AcmeOptions::read(reader, table);
    if !keys.uses_dns {
        reader.reject_keys(table, &["dns_wait"], "without challenge = \"dns-01\"");
    }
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
    let [http, alpn] = CHALLENGES.map(|(name, challenge)| (name, Some(challenge)));
    let challenge = table.get("challenge");
    let challenge =
        challenge.and_then(|v| reader.choice("challenge", v, &[http, alpn, (DNS_01, None)])?);
    let example = "\"https://acme-v02.api.letsencrypt.org/directory\"";
    let value = reader.required(table_name, table, "directory", example)?;
    let directory = url(reader, "directory", value)?;
    let origin = reader.origin(&table.span);
    let name = name?;
    let acme = keys.has_keys().then(|| (name.clone(), keys)).into_iter().collect();
    let provider = AcmeProvider { name, directory, email, challenge, origin };
    Some((PolicyObject::Acme(provider), ProxyOptions { acme, ..ProxyOptions::DEFAULT }))
}

pub(in crate::policy) fn issuers(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<String>> {
    let items = reader.array(key, value, "a list of values of the iss claim", ISSUERS_MAX)?;
    let expected = "an exact value of the iss claim; list each tenant";
    let is_exact = |text: &str| is_identifier(text) && !text.contains(['*', '{']);
    Some(items.iter().filter_map(|item| reader.string_if(key, item, expected, is_exact)).collect())
}

pub(in crate::policy) fn clock_skew(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u64> {
    reader.duration(key, value, 0..=CLOCK_SKEW_MS_MAX)
}

/// Parses a JWK set. The error does not quote the value, which may hold a private key.
pub(in crate::policy) fn jwks(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
    let text = reader.string(key, value, "the JWK set as a string")?;
    let set: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    let is_public = |jwk: &serde_json::Value| {
        matches!(jwk["kty"].as_str(), Some("RSA" | "EC" | "OKP")) && jwk.get("d").is_none()
    };
    let keys = set["keys"].as_array().filter(|keys| !keys.is_empty());
    if text.len() > JWKS_BYTES_MAX || !keys.is_some_and(|keys| keys.iter().all(is_public)) {
        let message = format!(
            "jwks must be JSON such as {{\"keys\": [...]}} of at most {JWKS_BYTES_MAX} bytes, with \
             only public RSA, EC and OKP keys"
        );
        reader.error(value.span(), message);
    }
    Some(text.to_owned())
}

pub(in crate::policy) fn is_dns_challenge(
    _: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<bool> {
    Some(value.get_ref().as_str() == Some(DNS_01))
}

pub(in crate::policy) fn dns_wait(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u64> {
    reader.duration(key, value, 0..=DNS_WAIT_MS_MAX)
}

pub(in crate::policy) fn binding(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<AccountBinding> {
    let table =
        reader.table(key, value, "a table such as { key_id = \"ID\", secret = \"NAME\" }")?;
    reader.keys(&table, &EAB);
    let secret = reader.required_name(key, &table, "secret", "eab-key");
    let key_id = reader.required(key, &table, "key_id", "\"ID\"")?;
    let key_id =
        reader.string_if("key_id", key_id, "the ID that the CA gave you", is_identifier)?;
    Some(AccountBinding { key_id, secret: secret? })
}

pub(in crate::policy) fn print_binding(
    AccountBinding { key_id, secret }: &AccountBinding,
) -> String {
    inline([("key_id", string(key_id)), ("secret", string(secret.as_str()))])
}

/// Parses an `https` URL, or an `http` URL on loopback. The text is kept exactly as written.
pub(in crate::policy) fn url(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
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
