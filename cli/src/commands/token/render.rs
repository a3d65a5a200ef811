//! The text output of `mesh token`.

use mesh_core::api::{Extended, OwnedCredential, TokenExtras, TokenInfo, TokenPurpose};
use mesh_core::catalog::ServiceGlob;
use mesh_core::sso::Credential;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Role;

use crate::output::{sanitize, table};
use crate::util::time::relative;

type Listed = Extended<TokenInfo, TokenExtras>;

/// Returns a warning for each valid token that descends from the token `id`. One that belongs to a
/// script must go on working, so none is deleted.
pub(super) fn descendants(tokens: &[Listed], id: &str, now: UnixMillis) -> Vec<String> {
    let (mut creators, mut warnings) = (vec![id], Vec::new());
    let mut rest = Vec::from_iter(tokens);
    while let Some(creator) = creators.pop() {
        let is_its = |token: &mut &Listed| {
            token
                .companion
                .created_by
                .as_ref()
                .is_some_and(|by| by.contains(&format!("token:{creator}")))
        };
        for Listed { body: token, .. } in rest.extract_if(.., is_its) {
            creators.push(token.id.as_str());
            warnings.extend((token.used_at.is_none() && token.expires_at > now).then(|| {
                format!(
                    "warning: {creator} created the token {} ({}), which stays valid until {}: \
                     `mesh token delete {0}` deletes it",
                    token.id,
                    purpose(&token.purpose),
                    token.expires_at
                )
            }));
        }
    }
    warnings
}

/// Formats the list of tokens. It has a column of owners if any token descends from a session.
pub(super) fn tokens(tokens: &[Listed], owned: &[OwnedCredential], now: UnixMillis) -> String {
    let owner = |token: &TokenInfo| {
        let credential = Credential::Token(token.id.clone());
        match owned.iter().find(|one| one.credential == credential) {
            Some(one) if one.is_lasting => format!("{} (lasting)", sanitize(&one.owner)),
            Some(one) => sanitize(&one.owner),
            None => "-".to_owned(),
        }
    };
    let rows = tokens.iter().map(|Listed { body: token, companion, .. }| {
        let used = token.used_at.map_or_else(|| "-".to_owned(), |at| relative(at, now));
        let mut row =
            vec![token.id.to_string(), purpose(&token.purpose), expires(token, now), used];
        row.push(companion.created_by.as_deref().map_or("-".to_owned(), sanitize));
        row.extend((!owned.is_empty()).then(|| owner(token)));
        row.push(token.note.clone());
        row
    });
    match owned {
        [] => table(&["ID", "FOR", "EXPIRES", "USED", "CREATOR", "NOTE"], rows),
        _ => table(&["ID", "FOR", "EXPIRES", "USED", "CREATOR", "OWNER", "NOTE"], rows),
    }
}

fn expires(token: &TokenInfo, now: UnixMillis) -> String {
    let end = relative(token.expires_at, now);
    if token.expires_at <= now { format!("expired {end}") } else { end }
}

/// Describes a token's purpose.
pub(super) fn purpose(purpose: &TokenPurpose) -> String {
    let or_any = |name: Option<String>| name.unwrap_or_else(|| "(any name)".to_owned());
    match purpose {
        TokenPurpose::Node { name, policy } => {
            let name = or_any(name.as_ref().map(ToString::to_string));
            format!("node {name}, may host {}", globs(&policy.services))
        }
        TokenPurpose::Server { name } => {
            format!("server {}", or_any(name.as_ref().map(ToString::to_string)))
        }
        TokenPurpose::Api { role: Role::Metrics } => "API for metrics".to_owned(),
        TokenPurpose::Api { role } => format!("API as {}", self::role(role)),
    }
}

/// Describes a role.
pub(crate) fn role(role: &Role) -> String {
    match role {
        Role::Admin => "admin".to_owned(),
        Role::Operator { services } => format!("operator of {}", globs(services)),
        Role::Viewer => "viewer".to_owned(),
        Role::Metrics => "metrics".to_owned(),
    }
}

fn globs(all: &[ServiceGlob]) -> String {
    let texts: Vec<String> = all.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "nothing".to_owned() } else { texts.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples::{self, NOW};

    #[test]
    fn tokens_show_purpose_and_expiry() {
        let want = "\
ID   FOR                             EXPIRES         USED    CREATOR    NOTE
t-1  API as admin                    in 89d          -       -          first
t-2  node web-7, may host web        in 59m          -       token:t-4
t-3  server (any name)               expired 2h ago  3h ago  token:t-1
t-4  API as operator of web,batch-*  in 29d          -       token:t-1  ops";
        assert_eq!(tokens(&listed(), &[], NOW), want);
    }

    fn listed() -> Vec<Listed> {
        let creators = [None, Some("token:t-4"), Some("token:t-1"), Some("token:t-1")];
        let list = |(token, by): (TokenInfo, Option<&str>)| {
            let mut extras = TokenExtras::default();
            extras.created_by = by.map(str::to_owned);
            Extended::new(token, extras)
        };
        samples::tokens().into_iter().zip(creators).map(list).collect()
    }

    #[test]
    fn deletion_names_the_valid_descendants() {
        let [child, grandchild] = &*descendants(&listed(), "t-1", NOW) else { panic!() };
        assert!(child.ends_with("`mesh token delete t-4` deletes it"), "{child}");
        assert!(grandchild.starts_with("warning: t-4 created the token t-2 (node web-7"));
    }
}
