//! The file of an auth method, and the role that it gives to a set of claims.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::ServiceGlob;
use crate::feature::Feature;
use crate::policy::keys::KeyTable;
use crate::policy::text::{read_claim_matchers, read_provider};
use crate::policy::{Claims, Issuer, IssuerOptions, ValueMatch};
use crate::tomltext::{Diagnostic, Keys, Table, TomlReader, Value};
use crate::trust::Role;

const METHOD: Keys = Keys {
    known: &[
        "issuer",
        "jwks_url",
        "algorithms",
        "client",
        "scopes",
        "audience",
        "name_claim",
        "require_verified_email",
        "ttl",
        "grant",
    ],
    reserved: &[],
};
const GRANT: Keys = Keys { known: &["claims", "role", "services"], reserved: &[] };
const GRANTS_MAX: usize = 1024;
const LIST_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 256;
const TTL_MS: u64 = 8 * 3_600_000;
const TTL_MS_RANGE: std::ops::RangeInclusive<u64> = 60_000..=24 * 3_600_000;
/// The bounds of the claims that a refusal shows.
const SHOWN_VALUES_MAX: usize = 20;
const SHOWN_CHARS_MAX: usize = 4096;
/// Claims that every token of a provider has, whoever it was issued to.
const COMMON_CLAIMS: [&str; 5] = ["iss", "aud", "azp", "ver", "email_verified"];

/// The settings of an auth method.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthSettings {
    /// The provider.
    pub issuer: Issuer,
    /// Its further settings.
    pub options: IssuerOptions,
    /// The OAuth client through which people sign in.
    pub client: Option<String>,
    /// The scopes that it requests.
    pub scopes: Vec<String>,
    /// The audience of the JWTs that jobs present.
    pub audience: Option<String>,
    /// The lifetime of a session, in milliseconds.
    pub ttl_ms: u64,
    name_claim: String,
    requires_verified_email: bool,
    grants: Vec<Grant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Grant {
    claims: BTreeMap<String, Vec<ValueMatch>>,
    role: Role,
}

/// Someone whom a grant admits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Person {
    /// The value of `name_claim`, or else the subject.
    pub name: String,
    /// The `sub` claim.
    pub subject: String,
    /// The `email` claim, verified or not, if that is not the name.
    pub email: Option<String>,
    /// The highest role of the matching grants.
    pub role: Role,
}

impl AuthSettings {
    /// Parses `text`, the contents of `file`.
    ///
    /// # Errors
    /// Returns every error with its position.
    pub fn parse(file: &str, text: &str) -> Result<Self, Vec<Diagnostic>> {
        let incomplete = || vec![Diagnostic::at(file, text, 0..0, "file is incomplete".to_owned())];
        TomlReader::read(file, text, read_method)?.ok_or_else(incomplete)
    }

    /// Returns the newest feature that a server needs in order to read the file.
    pub fn feature(&self) -> Feature {
        Feature::newest(self.options.key_features()).unwrap_or(Feature::SingleSignOn)
    }

    /// Returns whether a grant gives the role admin.
    pub fn grants_admin(&self) -> bool {
        self.grants.iter().any(|grant| grant.role == Role::Admin)
    }

    /// Returns whether `claims` lack one that a grant or the name depends on.
    pub fn lacks_claims(&self, claims: &Claims) -> bool {
        let granted = self.grants.iter().flat_map(|grant| grant.claims.keys());
        granted.chain([&self.name_claim]).any(|name| {
            !claims.contains_key(name)
                || name == "email"
                    && self.requires_verified_email
                    && !claims.contains_key("email_verified")
        })
    }

    /// Returns who the verified `claims` of `subject` stand for.
    ///
    /// # Errors
    /// Returns a message with the claims if no grant matches.
    pub fn identify(&self, subject: &str, claims: &Claims) -> Result<Person, String> {
        let is_verified = claims.get("email_verified").is_some_and(|values| values == &["true"]);
        let ignores_email = self.requires_verified_email && !is_verified;
        let values = |name: &str| claims.get(name).filter(|_| name != "email" || !ignores_email);
        let matches = |(name, matchers): (&String, &Vec<ValueMatch>)| {
            let mut values = values(name).into_iter().flatten();
            values
                .any(|value| matchers.iter().any(|one| one.decides(value.as_bytes()) == Some(true)))
        };
        let matching = self.grants.iter().filter(|grant| grant.claims.iter().all(matches));
        let Some(role) = matching.map(|grant| grant.role.clone()).reduce(higher) else {
            let note = match ignores_email && claims.contains_key("email") {
                true => "; the email is ignored, because email_verified is not true",
                false => "",
            };
            return Err(format!("no grant matches these claims: {}{note}", describe(claims)));
        };
        let name = values(&self.name_claim).and_then(|all| all.first());
        let name = name.filter(|name| !name.trim().is_empty()).map_or(subject, String::as_str);
        let email = claims.get("email").and_then(|all| all.first()).filter(|email| *email != name);
        let email = email.filter(|email| !email.trim().is_empty()).map(|email| printable(email));
        Ok(Person { name: printable(name), subject: printable(subject), email, role })
    }
}

fn higher(one: Role, other: Role) -> Role {
    match (one, other) {
        (Role::Admin, _) | (_, Role::Admin) => Role::Admin,
        (Role::Operator { services }, Role::Operator { services: more }) => {
            let all: BTreeSet<_> = services.into_iter().chain(more).collect();
            Role::Operator { services: all.into_iter().collect() }
        }
        (role @ Role::Operator { .. }, _) | (_, role @ Role::Operator { .. }) => role,
        (Role::Viewer | Role::Metrics, Role::Viewer | Role::Metrics) => Role::Viewer,
    }
}

/// Escapes what a terminal would act on or hide, and bounds the length.
fn printable(text: &str) -> String {
    let escape = |one: char| match one {
        '"' | '\'' | '\\' => one.to_string(),
        _ => one.escape_debug().to_string(),
    };
    let mut text: String = text.chars().take(NAME_BYTES_MAX).map(escape).collect();
    while text.len() > NAME_BYTES_MAX {
        text.pop();
    }
    text
}

fn describe(claims: &Claims) -> String {
    let is_noise = |name: &str| matches!(name, "exp" | "iat" | "nbf" | "jti" | "nonce" | "at_hash");
    let pairs = claims.iter().filter(|(name, _)| !is_noise(name)).map(|(name, values)| {
        let name = name.escape_debug();
        match &values[..] {
            [one] => format!("{name} = {one:?}"),
            all if all.len() <= SHOWN_VALUES_MAX => format!("{name} = {all:?}"),
            all => format!("{name} = {:?} and more", &all[..SHOWN_VALUES_MAX]),
        }
    });
    pairs.collect::<Vec<_>>().join(", ").chars().take(SHOWN_CHARS_MAX).collect()
}

fn read_method(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Option<AuthSettings> {
    // A token for any audience would do, and the servers end no session at the provider.
    let applies = |key: &&str| {
        !matches!(*key, "require_audience" | "revocation_url") && !key.starts_with("logout_")
    };
    reader.keys_and(table, &METHOD, IssuerOptions::names().filter(applies));
    let provider = read_provider(reader, ("an auth method", "issuer"), table, "sso".parse().ok());
    let mut text = |key, expected| {
        let is_valid = |text: &str| (1..=1024).contains(&text.len()) && text.trim() == text;
        reader.string_if(key, table.get(key)?, expected, is_valid)
    };
    let client = text("client", "the client ID that the provider gave you");
    let audience = text("audience", "the aud claim of the jobs' tokens");
    let name_claim = text("name_claim", "a claim such as \"email\"");
    if table.get("client").is_none() {
        let keys =
            ["scopes", "authorization_url", "token_url", "userinfo_url", "userinfo", "client_auth"];
        reader.reject_keys(table, &keys, "without client");
    }
    if table.get("audience").is_none() {
        reader.reject_keys(table, &["audience_claim"], "without audience");
    }
    if table.get("client").or(table.get("audience")).is_none() {
        let message = "an auth method needs client for people, or audience for the tokens of jobs";
        reader.missing(table.span.clone(), message.to_owned());
    }
    let verified = table.get("require_verified_email");
    let verified = verified.and_then(|value| reader.boolean("require_verified_email", value));
    let ttl_ms = table.get("ttl").and_then(|value| reader.duration("ttl", value, TTL_MS_RANGE));
    let (scopes, grants) = (read_scopes(reader, table), read_grants(reader, table));
    let (issuer, options) = provider?;
    let default_name = if client.is_some() { "email" } else { "sub" };
    Some(AuthSettings {
        issuer,
        options,
        client,
        scopes,
        audience,
        ttl_ms: ttl_ms.unwrap_or(TTL_MS),
        name_claim: name_claim.unwrap_or_else(|| default_name.to_owned()),
        requires_verified_email: verified.unwrap_or(true),
        grants,
    })
}

fn read_scopes(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Vec<String> {
    let is_scope = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
    let mut scopes = reader.list_of(table, "scopes", "groups", LIST_MAX, |reader, item| {
        reader.string_if("scope", item, "one scope such as \"groups\"", is_scope)
    });
    if table.get("scopes").is_none() {
        scopes = vec!["email".to_owned(), "profile".to_owned()];
    }
    scopes.retain(|scope| scope != "openid");
    scopes.insert(0, "openid".to_owned());
    scopes
}

fn read_grants(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Vec<Grant> {
    let value = table.get("grant");
    let items = value.map(|value| reader.array("grant", value, "[[grant]] tables", GRANTS_MAX));
    if matches!(items, None | Some(Some([]))) {
        let message = "an auth method needs a [[grant]] with claims and a role";
        reader.missing(table.span.clone(), message.to_owned());
    }
    items.flatten().unwrap_or_default().iter().filter_map(|item| read_grant(reader, item)).collect()
}

fn read_grant(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Grant> {
    let table = reader.table("grant", value, "a [[grant]] table")?;
    reader.keys(&table, &GRANT);
    let services = reader.list_of(&table, "services", "shop-*", LIST_MAX, |reader, item| {
        reader.parsed::<ServiceGlob>("service", item, "a name or a pattern such as \"shop-*\"")
    });
    let value = reader.required("grant", &table, "claims", "{ groups = \"sre\" }");
    let claims = value.map(|value| read_claim_matchers(reader, value)).unwrap_or_default();
    let admits_all = |(name, matchers): (&String, &Vec<ValueMatch>)| {
        COMMON_CLAIMS.contains(&name.as_str()) || matchers.contains(&ValueMatch::Present)
    };
    if let Some(value) = value.filter(|_| !claims.is_empty() && claims.iter().all(admits_all)) {
        let message = "claims admit everyone whom the provider signs for, expected the value of a \
                       claim such as groups, email or repository_id";
        reader.error(value.span(), message.to_owned());
    }
    let value = reader.required("grant", &table, "role", "\"viewer\"")?;
    let roles = ["admin", "operator", "viewer"].map(|name| (name, name));
    let role = match reader.choice("role", value, &roles)? {
        "operator" => {
            if table
                .get("services")
                .is_none_or(|list| list.get_ref().as_array().is_some_and(|all| all.is_empty()))
            {
                let message = "the role operator needs services, such as [\"shop-*\"]";
                reader.missing(value.span(), message.to_owned());
            }
            return Some(Grant { claims, role: Role::Operator { services } });
        }
        "admin" => Role::Admin,
        _ => Role::Viewer,
    };
    reader.reject_keys(&table, &["services"], "unless the role is operator");
    Some(Grant { claims, role })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    const START: &str = "issuer = \"https://login.example.com\"\nclient = \"mesh\"\n";
    const GRANTS: &str = r#"
[[grant]]
claims = { groups = ["sre", "dba"] }
role = "admin"
[[grant]]
claims = { groups = "shop" }
role = "operator"
services = ["shop-*"]
[[grant]]
claims = { groups = "pay", ref = { prefix = "refs/tags/" } }
role = "operator"
services = ["pay"]
[[grant]]
claims = { email = { regex = ".*@example[.]com" } }
role = "viewer"
"#;

    fn identify(more: &str, claims: &[(&str, &str)]) -> Result<Person, String> {
        let settings = AuthSettings::parse("corp.toml", &format!("{START}{more}{GRANTS}")).unwrap();
        let split = |text: &str| text.split(',').map(str::to_owned).collect();
        let claims = claims.iter().map(|(name, text)| ((*name).to_owned(), split(text))).collect();
        settings.identify("u-1", &claims)
    }

    #[test]
    fn highest_role_wins_and_services_add_up() {
        let operator =
            |all: &[&str]| Role::Operator { services: all.iter().map(|one| name(one)).collect() };
        let role = |claims| identify("", claims).map(|person| person.role).ok();
        assert_eq!(role(&[("groups", "shop,dba")]), Some(Role::Admin));
        assert_eq!(role(&[("groups", "shop,pay")]), Some(operator(&["shop-*"])));
        let both = role(&[("groups", "shop,pay"), ("ref", "refs/tags/v1")]);
        assert!(matches!(both, Some(Role::Operator { services }) if services.len() == 2));
        assert_eq!(role(&[("groups", "pay"), ("ref", "refs/heads/main")]), None);
        assert_eq!(role(&[]), None);
    }

    #[test]
    fn unverified_email_neither_matches_nor_names() {
        let email = ("email", "ann@example.com");
        let refusal = identify("", &[email, ("email_verified", "false")]).unwrap_err();
        assert!(refusal.contains("email = \"ann@example.com\"") && refusal.contains("is ignored"));
        let unverified = identify("", &[email, ("groups", "sre")]).unwrap();
        assert_eq!((&*unverified.name, unverified.email.as_deref()), ("u-1", Some(email.1)));
        assert_eq!(identify("", &[email, ("email_verified", "true")]).unwrap().name, email.1);
        assert_eq!(identify("require_verified_email = false\n", &[email]).unwrap().name, email.1);
    }

    #[test]
    fn name_stays_one_visible_line() {
        let claims = [("groups", "sre"), ("name", "a\n\u{1b}[2J\u{202e}b")];
        let person = identify("name_claim = \"name\"\n", &claims).unwrap();
        assert_eq!(person.name, "a\\n\\u{1b}[2J\\u{202e}b");
    }

    #[test]
    fn rejects_files_that_admit_too_much_or_have_no_effect() {
        let grant = |body: &str| format!("{START}[[grant]]\n{body}\n");
        let cases = [
            (START.to_owned(), "needs a [[grant]]"),
            (format!("issuer = \"https://a.example\"\n{GRANTS}"), "needs client"),
            (format!("{START}require_audience = false\n{GRANTS}"), "require_audience"),
            (format!("{START}ttl = \"25h\"\n{GRANTS}"), "ttl"),
            (grant("role = \"admin\""), "claims"),
            (grant("role = \"admin\"\nclaims = {}"), "claims is empty"),
            (grant("role = \"admin\"\nclaims = { aud = \"mesh\" }"), "admit everyone"),
            (grant("role = \"admin\"\nclaims = { sub = { present = true } }"), "admit everyone"),
            (grant("role = \"operator\"\nclaims = { sub = \"a\" }"), "needs services"),
            (grant("role = \"admin\"\nclaims = { sub = \"a\" }\nservices = [\"a\"]"), "services"),
        ];
        for (text, expected) in cases {
            let errors = AuthSettings::parse("corp.toml", &text).unwrap_err();
            assert!(errors.iter().any(|one| one.message.contains(expected)), "{text}: {errors:?}");
        }
    }
}
