//! Finds the changed settings under which any request may fail, whatever the rules and routes are.
//! A change that only accepts more is none of them.

use std::collections::BTreeMap;
use std::mem::discriminant;

use crate::intercept::Net;
use crate::name::ServiceName;
use crate::policy::{
    ExternalAuthz, Issuer, IssuerOptions, ProxyOptions, Site, SiteLogin, UserSource,
};
use crate::resource::ServiceRoutes;

/// The parts of a service's configuration that are compared.
pub(super) struct ServiceSettings<'a> {
    pub(super) routes: &'a ServiceRoutes,
    pub(super) options: &'a ProxyOptions,
    pub(super) issuers: BTreeMap<ServiceName, Issuer>,
}

pub(super) fn of_service(
    old: &ServiceSettings<'_>, new: &ServiceSettings<'_>,
) -> Option<&'static str> {
    let keeps_issuer = |(name, old): (&ServiceName, &Issuer)| {
        new.issuers.get(name).is_some_and(
            |Issuer { name: _, url, jwks_url, algorithms, origin: _ }| {
                (url, jwks_url) == (&old.url, &old.jwks_url) && keeps(&old.algorithms, algorithms)
            },
        )
    };
    let keeps_issuers = old.issuers.iter().all(keeps_issuer);
    let (old_routes, new_routes, old, new) = (old.routes, new.routes, old.options, new.options);
    first_changed([
        (
            old_routes.protocol.unwrap_or_default() != new_routes.protocol.unwrap_or_default(),
            "protocol",
        ),
        (old_routes.outside.is_some() != new_routes.outside.is_some(), "[external]"),
        (old.proxy_protocol != new.proxy_protocol, "proxy_protocol"),
        (old.clustered != new.clustered, "clustered"),
        (old.is_transparent() != new.is_transparent(), "transparent"),
        (!keeps(&old.ports, &new.ports), "ports"),
        (
            old.preserves_source_address() != new.preserves_source_address(),
            "preserve_source_address",
        ),
        (!keeps_users(old, new), "user"),
        (!keeps_issuers || !keeps_issuer_options(old, new), "[issuer]"),
        (!keeps_authorized(old.authorize.as_ref(), new.authorize.as_ref()), "authorize"),
        (!keeps(&old.trusted_proxies, &new.trusted_proxies), "trusted_proxies"),
    ])
}

pub(super) fn of_site(old: &Site, new: &Site) -> Option<&'static str> {
    let is_covered = |net: &Net, by: &[Net]| by.iter().any(|other| other.covers(net));
    let keeps_clients = new.allow_clients.is_empty()
        || !old.allow_clients.is_empty()
            && old.allow_clients.iter().all(|net| is_covered(net, &new.allow_clients));
    // Blocking a stranger has no other effect than the one that was asked for.
    let is_harmless = |net: &Net| {
        is_covered(net, &old.deny_clients)
            || net.is_small_and_public() && !is_covered(net, &new.allow_clients)
    };
    first_changed([
        (old.gateway != new.gateway, "gateway"),
        (old.mode != new.mode, "tls or port"),
        (!keeps_clients, "allow_clients"),
        (!new.deny_clients.iter().all(is_harmless), "deny_clients"),
        (!keeps_logins(old.login.as_ref(), new.login.as_ref()), "login"),
    ])
}

/// Returns whether the issuers of `new` accept every token and login that those of `old` did.
pub(super) fn keeps_issuer_options(old: &ProxyOptions, new: &ProxyOptions) -> bool {
    old.issuers.keys().chain(new.issuers.keys()).all(|name| {
        let IssuerOptions {
            accept_issuers,
            audience_claim,
            require_audience,
            subject_claim,
            clock_skew_ms,
            jwks,
            authorization_url,
            token_url,
            userinfo_url,
            userinfo,
            // Harmless: the gateway's own session ends in any case.
            logout_url: _,
            logout_hint: _,
            logout_parameter: _,
            revocation_url: _,
            secret_in_body,
        } = new.issuer(name);
        let old = old.issuer(name);
        let is_lenient = old.require_audience == Some(false);
        keeps(&old.accept_issuers, accept_issuers)
            && (old.audience_claim == *audience_claim
                || old.audience_claim.is_none() && !is_lenient)
            && (*require_audience == Some(false) || !is_lenient)
            && (old.subject_claim == *subject_claim || old.subject_claim.is_none())
            && *secret_in_body == old.secret_in_body
            && *clock_skew_ms >= old.clock_skew_ms
            && (jwks, authorization_url, token_url, userinfo_url, userinfo)
                == (
                    &old.jwks,
                    &old.authorization_url,
                    &old.token_url,
                    &old.userinfo_url,
                    &old.userinfo,
                )
    })
}

/// The first source of a kind makes the mesh verify credentials that the application got so far.
fn keeps_users(old: &ProxyOptions, new: &ProxyOptions) -> bool {
    let is_known_kind = |source: &UserSource| {
        old.users.values().any(|known| discriminant(known) == discriminant(source))
    };
    old.users.iter().all(|(name, source)| new.users.get(name) == Some(source))
        && new.users.values().all(is_known_kind)
}

fn keeps_authorized(old: Option<&ExternalAuthz>, new: Option<&ExternalAuthz>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return new.is_none() && old.is_none_or(|old| old.set_headers.is_empty());
    };
    let ExternalAuthz { service, by, path, timeout_ms, fail_open, send_headers, set_headers } = new;
    (service, by, path) == (&old.service, &old.by, &old.path)
        && *timeout_ms >= old.timeout_ms
        && (*fail_open || !old.fail_open)
        && (send_headers.is_empty()
            || !old.send_headers.is_empty() && keeps(&old.send_headers, send_headers))
        && keeps(&old.set_headers, set_headers)
}

fn keeps_logins(old: Option<&SiteLogin>, new: Option<&SiteLogin>) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return old.is_none() && new.is_none() };
    // A shorter session ends those that it is meant to. Any change of the claims ends all at once.
    let SiteLogin { issuer, client, secret, scopes, claims, session_ms: _, public_paths } = new;
    (issuer, client, secret, scopes) == (&old.issuer, &old.client, &old.secret, &old.scopes)
        && old.claims == *claims
        && keeps(&old.public_paths, public_paths)
}

fn keeps<T: PartialEq>(old: &[T], new: &[T]) -> bool {
    old.iter().all(|one| new.contains(one))
}

fn first_changed<const N: usize>(keys: [(bool, &'static str); N]) -> Option<&'static str> {
    keys.into_iter().find_map(|(differs, key)| differs.then_some(key))
}
