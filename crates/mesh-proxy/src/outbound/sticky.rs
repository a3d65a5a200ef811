//! Session affinity: computes the hash key for balancers that keep related requests on one
//! endpoint.

use std::fmt::Write;

use mesh_core::identity::SpiffeId;
use mesh_core::name::NodeName;
use mesh_core::resource::{Balance, HashKey};
use mesh_http::message::{Fields, name};
use mesh_traffic::balance::hash;

/// The affinity key of a request or connection.
#[derive(Debug, Default)]
pub(super) struct SessionAffinity {
    /// The hash key shared by related requests, or `None` if the request has no affinity.
    pub(super) key: Option<u64>,
    /// The `Set-Cookie` value for a client that has no affinity cookie yet.
    cookie: Option<String>,
}

impl SessionAffinity {
    /// Computes the affinity of a request from `caller` on `node`, or of a TCP connection if
    /// `fields` is `None`.
    pub(super) fn of(
        balance: &Balance, (caller, node): (&SpiffeId, &NodeName), fields: Option<&Fields>,
    ) -> Self {
        let key_of = |value: &[u8]| Some(hash([value]));
        match (balance.by.key(), fields) {
            (None, _) | (Some(HashKey::Header(_) | HashKey::Cookie { .. }), None) => {
                Self::default()
            }
            (Some(HashKey::Caller), _) => {
                let caller = caller.to_string();
                let key = Some(hash([caller.as_bytes(), node.as_str().as_bytes()]));
                Self { key, cookie: None }
            }
            (Some(HashKey::Header(name)), Some(fields)) => {
                Self { key: fields.get(name).and_then(key_of), cookie: None }
            }
            (Some(HashKey::Cookie { name, ttl_ms }), Some(fields)) => match cookie(fields, name) {
                Some(value) => Self { key: key_of(value), cookie: None },
                None => random_cookie_value().map_or_else(Self::default, |value| Self {
                    key: key_of(value.as_bytes()),
                    cookie: Some(set_cookie(name, &value, *ttl_ms)),
                }),
            },
        }
    }

    /// Returns whether both sessions set a cookie with the same name.
    pub(super) fn sets_same_cookie(&self, other: &Self) -> bool {
        let name = |session: &Self| Some(session.cookie.as_ref()?.split_once('=')?.0.to_owned());
        self.cookie.is_some() && name(self) == name(other)
    }

    /// Adds the affinity cookie to a response, if the client needs one.
    pub(super) fn add_cookie(&self, fields: &mut Fields) {
        if let Some(cookie) = &self.cookie
            && let Err(error) = fields.append(SET_COOKIE, cookie.as_bytes())
        {
            tracing::debug!(%error, "cannot add the session affinity cookie to the response");
        }
    }
}

const SET_COOKIE: &[u8] = b"set-cookie";

/// Returns the non-empty value of the cookie `name` (RFC 6265 section 4.2.1).
fn cookie<'a>(fields: &'a Fields, name: &str) -> Option<&'a [u8]> {
    let pairs = fields.get_all(name::COOKIE).flat_map(|all| all.split(|byte| *byte == b';'));
    let value =
        |pair: &'a [u8]| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"=");
    pairs.filter_map(value).find(|value| !value.is_empty())
}

/// Returns a random cookie value, which reveals nothing about the endpoints or this process.
/// Returns `None` if no entropy is available.
fn random_cookie_value() -> Option<String> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).ok()?;
    Some(format!("{:032x}", u128::from_be_bytes(bytes)))
}

fn set_cookie(name: &str, value: &str, ttl_ms: Option<u64>) -> String {
    let mut cookie = format!("{name}={value}; Path=/; HttpOnly; SameSite=Lax");
    if let Some(ms) = ttl_ms {
        // Writing to a `String` never fails.
        let _ = write!(cookie, "; Max-Age={}", ms / 1000);
    }
    cookie
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::resource::Balancer;

    use super::*;

    fn session(key: HashKey, fields: &[(&str, &str)]) -> SessionAffinity {
        let balance = Balance { by: Balancer::Maglev(key), ..Balance::USUAL };
        let mut all = Fields::new();
        fields.iter().for_each(|(n, v)| all.append(n.as_bytes(), v.as_bytes()).unwrap());
        let caller = "spiffe://td/ns/default/dc/dc1/svc/web".parse().unwrap();
        SessionAffinity::of(&balance, (&caller, &"n1".parse().unwrap()), Some(&all))
    }

    fn sid(ttl_ms: Option<u64>) -> HashKey {
        HashKey::Cookie { name: "sid".to_owned(), ttl_ms }
    }

    #[test]
    fn generated_cookie_maps_to_same_key() {
        let first = session(sid(Some(3_600_000)), &[("cookie", "asid=1; sid=; other=sid=2")]);
        let mut answer = Fields::new();
        first.add_cookie(&mut answer);
        let cookie = str::from_utf8(answer.get("set-cookie").unwrap()).unwrap();
        let (pair, rest) = cookie.split_once("; ").unwrap();
        let value = pair.strip_prefix("sid=").unwrap();
        assert!(value.len() == 32 && value.bytes().all(|b| b.is_ascii_hexdigit()), "{pair}");
        assert_eq!(rest, "Path=/; HttpOnly; SameSite=Lax; Max-Age=3600");
        let next = session(sid(None), &[("cookie", "a=b"), ("cookie", &format!("c=d;{pair}"))]);
        assert_eq!(next.key, first.key);
        let mut answer = Fields::new();
        next.add_cookie(&mut answer);
        assert!(answer.is_empty(), "it has one already");
    }

    #[test]
    fn hash_key_follows_policy() {
        let user = HashKey::Header("x-user".to_owned());
        let of = |name, value| session(user.clone(), &[(name, value)]).key;
        assert_eq!(of("x-user", "ann"), of("x-user", "ann"));
        assert_ne!(of("x-user", "ann"), of("x-user", "bob"));
        assert_eq!(of("x-other", "ann"), None);
        assert!(session(HashKey::Caller, &[]).key.is_some());
    }
}
