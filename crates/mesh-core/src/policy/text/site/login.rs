//! Parses and prints `[site.NAME.login]`.

use crate::policy::SiteLogin;
use crate::policy::text::print::{duration, pair};
use crate::policy::text::route_action::path;
use crate::policy::text::values::is_identifier;
use crate::policy::user::is_claim_name;
use crate::tomltext::{Keys, Table, TomlReader, Value, string, strings};

const LOGIN: Keys = Keys {
    known: &["issuer", "client", "secret", "scopes", "claims", "session", "public_paths"],
    reserved: &[],
};
const DEFAULT_SCOPES: [&str; 3] = ["openid", "profile", "email"];
const DEFAULT_SESSION_MS: u64 = 8 * 3_600_000;
/// The maximum length of `scopes`, `claims` and `public_paths`.
const LIST_MAX: usize = 256;

pub(super) fn read(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<SiteLogin> {
    let table = reader.table("login", value, "a table, written [site.NAME.login]")?;
    reader.keys(&table, &LOGIN);
    let client = reader.required("login", &table, "client", "\"shop\"").and_then(|v| {
        reader.string_if("client", v, "the OAuth client ID, in quotes", is_identifier)
    });
    let session = table
        .get("session")
        .and_then(|v| reader.duration("session", v, 1_000..=SiteLogin::SESSION_MS_MAX));
    Some(SiteLogin {
        secret: table.get("secret").and_then(|v| reader.parsed("secret", v, "a secret's name")),
        scopes: scopes(reader, &table),
        claims: reader.list_of(&table, "claims", "email", LIST_MAX, |reader, item| {
            reader.string_if("claim", item, "a claim's name such as \"email\"", is_claim_name)
        }),
        session_ms: session.unwrap_or(DEFAULT_SESSION_MS),
        public_paths: reader.list_of(&table, "public_paths", "/assets", LIST_MAX, public_path),
        issuer: reader.required_name("login", &table, "issuer", "corp")?,
        client: client?,
    })
}

/// Parses `scopes` (RFC 6749 §3.3), and adds `openid` if it is missing.
fn scopes(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Vec<String> {
    let is_scope =
        |text: &str| is_identifier(text) && text.is_ascii() && !text.contains([' ', '"', '\\']);
    let mut scopes = reader.list_of(table, "scopes", "email", LIST_MAX, |reader, item| {
        reader.string_if("scope", item, "one scope such as \"email\"", is_scope)
    });
    if scopes.is_empty() {
        return DEFAULT_SCOPES.map(str::to_owned).to_vec();
    }
    if !scopes.iter().any(|scope| scope == "openid") {
        scopes.insert(0, "openid".to_owned());
    }
    if scopes.len() > LIST_MAX {
        reader.error(table.span.clone(), format!("login has more than {LIST_MAX} scopes"));
    }
    scopes
}

fn public_path(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    let prefix = path(reader, "public path", value)?;
    if prefix.contains('*') {
        return reader.mismatch("public path", value, "a prefix without '*', such as \"/assets\"");
    }
    Some(prefix)
}

pub(super) fn print(out: &mut String, login: &SiteLogin) {
    let SiteLogin { issuer, client, secret, scopes, claims, session_ms, public_paths } = login;
    pair(out, "issuer", Some(string(issuer.as_str())));
    pair(out, "client", Some(string(client)));
    pair(out, "secret", secret.as_ref().map(|secret| string(secret.as_str())));
    pair(out, "scopes", (*scopes != DEFAULT_SCOPES).then(|| strings(scopes)));
    pair(out, "claims", (!claims.is_empty()).then(|| strings(claims)));
    pair(out, "session", (*session_ms != DEFAULT_SESSION_MS).then(|| duration(*session_ms)));
    pair(out, "public_paths", (!public_paths.is_empty()).then(|| strings(public_paths)));
}
