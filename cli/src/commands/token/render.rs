//! The text output of `mesh token`.

use mesh_core::api::{OwnedCredential, TokenInfo, TokenPurpose};
use mesh_core::catalog::ServiceGlob;
use mesh_core::sso::Credential;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Role;

use crate::output::{sanitize, table};
use crate::util::time::relative;

/// Formats the list of tokens. It has a column of owners if any token descends from a session.
pub(super) fn tokens(tokens: &[TokenInfo], owned: &[OwnedCredential], now: UnixMillis) -> String {
    let owner = |token: &TokenInfo| {
        let credential = Credential::Token(token.id.clone());
        match owned.iter().find(|one| one.credential == credential) {
            Some(one) if one.is_lasting => format!("{} (lasting)", sanitize(&one.owner)),
            Some(one) => sanitize(&one.owner),
            None => "-".to_owned(),
        }
    };
    let rows = tokens.iter().map(|token| {
        let used = token.used_at.map_or_else(|| "-".to_owned(), |at| relative(at, now));
        let mut row =
            vec![token.id.to_string(), purpose(&token.purpose), expires(token, now), used];
        row.extend((!owned.is_empty()).then(|| owner(token)));
        row.push(token.note.clone());
        row
    });
    match owned {
        [] => table(&["ID", "FOR", "EXPIRES", "USED", "NOTE"], rows),
        _ => table(&["ID", "FOR", "EXPIRES", "USED", "OWNER", "NOTE"], rows),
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
ID   FOR                             EXPIRES         USED    NOTE
t-1  API as admin                    in 89d          -       first
t-2  node web-7, may host web        in 59m          -
t-3  server (any name)               expired 2h ago  3h ago
t-4  API as operator of web,batch-*  in 29d          -       ops";
        assert_eq!(tokens(&samples::tokens(), &[], NOW), want);
    }
}
