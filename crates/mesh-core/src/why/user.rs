//! Determines the end user and the client address that a destination's agent would see.

use std::net::IpAddr;

use super::{ExplainResponse, ExplainUser, Scenario, options};
use crate::access::{
    AccessRequest, ClaimPatterns, RequestContext, decide_with_options, is_withheld,
};
use crate::name::{ServiceName, UserSourceName};
use crate::policy::{
    Claims, ConditionalSource, EndUser, Issuer, IssuerOptions, JwtSource, UserSource,
};
use crate::resource::ServiceAccess;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// How long before its `nbf` agents accept a token.
const NOT_BEFORE_LEEWAY_SECONDS: u64 = 30;

/// What the destination's agent would establish about a request.
pub(super) struct Requester {
    user: Option<EndUser>,
    client: Option<IpAddr>,
}

impl Requester {
    /// Identifies who is behind `request`, and describes the result in `report`.
    pub(super) fn identify(
        state: &ClusterState, access: &ServiceAccess, request: &AccessRequest<'_>,
        scenario: Scenario<'_>, report: &mut ExplainResponse,
    ) -> Self {
        let service = &access.service;
        let is_trusted = state.trusts_proxy(access, request.caller);
        if scenario.client.is_some() && request.http.is_some() && !is_trusted {
            report.add_stage(
                "client",
                format!("unknown to {service}, whose trusted_proxies does not list the caller"),
            );
        }
        let client = scenario.client.or_else(|| forwarded_client(request)).filter(|_| is_trusted);
        let Some(given) = scenario.user else { return Self { user: None, client } };
        let users = candidates(state, service, given, scenario).unwrap_or_else(|reason| {
            report.reject(Some(401), reason);
            Vec::new()
        });
        let keys = state.view().access_options(service);
        let is_allowed = |user: &&EndUser| {
            let context = RequestContext { user: Some(user), client };
            decide_with_options(access, &keys, request, context).allowed
        };
        let user = users.iter().find(is_allowed).or(users.first()).cloned();
        let text = match &user {
            Some(user) => {
                let hint = if users.len() > 1 {
                    " (assumed; choose another with --user-source)"
                } else {
                    ""
                };
                format!(
                    "{service} sees a user from {}{hint} with {}",
                    join(&user.sources),
                    describe_claims(&user.claims)
                )
            }
            None => format!(
                "{service} sees no user: no entry of [service.{service}.users] accepts the credential"
            ),
        };
        report.add_stage("user", text);
        Self { user, client }
    }

    pub(super) fn context(&self) -> RequestContext<'_> {
        RequestContext { user: self.user.as_ref(), client: self.client }
    }
}

/// Returns why `conditions` do not hold, if they do not. For a deny rule, unknown ones hold.
pub(super) fn unmet_condition(
    conditions: &ConditionalSource, patterns: &ClaimPatterns, context: RequestContext<'_>,
    deny: bool,
) -> Option<String> {
    if !context.client_matches(conditions).unwrap_or(deny) {
        let nets = join(&conditions.client);
        return Some(match context.client {
            Some(client) => format!("{client} is not in client = [{nets}]"),
            None => format!("it has client = [{nets}], and the client address is unknown"),
        });
    }
    if context.user_matches(conditions, patterns).unwrap_or(deny) {
        return None;
    }
    let source_only = ConditionalSource { claims: Claims::new(), ..conditions.clone() };
    Some(match context.user {
        None => "it requires an end user, and the request has none".to_owned(),
        Some(_) if context.user_matches(&source_only, &ClaimPatterns::new()) == Some(false) => {
            format!("the user is not from user = [{}]", join(&conditions.user))
        }
        Some(user) => {
            let mut names = conditions.claims.keys().chain(patterns.keys());
            if let Some(name) = names.find(|name| is_withheld(&user.claims, name)) {
                return Some(format!("the provider has withheld the claim {name}"));
            }
            let exact =
                (!conditions.claims.is_empty()).then(|| describe_claims(&conditions.claims));
            let matched = patterns.keys().map(|name| format!("the pattern for {name}"));
            format!("the user's claims do not match {}", join(exact.into_iter().chain(matched)))
        }
    })
}

pub(super) fn join(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn describe_claims(claims: &Claims) -> String {
    if claims.is_empty() {
        return "no claims".to_owned();
    }
    join(claims.iter().map(|(name, values)| format!("{name} = [{}]", values.join(", "))))
}

/// Returns the last entry of `x-forwarded-for`.
fn forwarded_client(request: &AccessRequest<'_>) -> Option<IpAddr> {
    let (_, value) = request.http?.headers.iter().rfind(|(name, _)| *name == "x-forwarded-for")?;
    str::from_utf8(value).ok()?.rsplit(',').next()?.trim().parse().ok()
}

/// Returns each user that `service` could take `given` for, or why it rejects the credential.
fn candidates(
    state: &ClusterState, service: &ServiceName, given: &ExplainUser, scenario: Scenario<'_>,
) -> Result<Vec<EndUser>, String> {
    let accepted = &options(state, service).users;
    let names = |accepts: &dyn Fn(&UserSource) -> bool| -> Vec<UserSourceName> {
        accepted
            .iter()
            .filter(|(_, source)| accepts(source))
            .map(|(name, _)| name.clone())
            .collect()
    };
    let subject = given.claims.get("sub").and_then(|all| all.first()).cloned().unwrap_or_default();
    let user =
        |sources| EndUser { sources, subject: subject.clone(), claims: given.claims.clone() };
    if given.is_token {
        if names(&|source| matches!(source, UserSource::Jwt(_))).is_empty() {
            return Ok(Vec::new());
        }
        let keys = state.view().access_options(service);
        let skew_ms = keys.issuers.values().filter_map(|one| one.clock_skew_ms).max();
        check_lifetime(&given.claims, scenario.now, skew_ms.unwrap_or(0) / 1000)?;
        let sources = names(
            &|source| matches!(source, UserSource::Jwt(jwt) if accepts_token(state, (jwt, keys.issuer(&jwt.issuer)), &given.claims)),
        );
        if sources.is_empty() {
            let claim = |name: &str| join(given.claims.get(name).into_iter().flatten());
            return Err(format!(
                "no entry of [service.{service}.users] accepts a token with iss = [{}] and aud = [{}]",
                claim("iss"),
                claim("aud")
            ));
        }
        return Ok(vec![user(sources)]);
    }
    let mut users = Vec::new();
    for (name, source) in accepted {
        let is_possible = match (scenario.site, source) {
            (None, _) => true,
            (Some(site), UserSource::Site(name)) => site.name == *name,
            (Some(site), UserSource::Jwt(_) | UserSource::Keys(_)) => {
                site.login.is_none() || given.source.is_some()
            }
        };
        let exists = match source {
            UserSource::Jwt(jwt) => state.view().issuer(&jwt.issuer).is_some(),
            UserSource::Site(name) => {
                state.view().site(name).is_some_and(|site| site.login.is_some())
            }
            UserSource::Keys(_) => true,
        };
        if !is_possible || !exists || given.source.as_ref().is_some_and(|given| given != name) {
            continue;
        }
        let mut user = user(names(&|other| other == source));
        if let UserSource::Site(name) = source
            && let Some(login) =
                state.sites().find(|site| site.name == *name).and_then(|site| site.login.as_ref())
        {
            user.claims.retain(|claim, _| is_kept(&login.claims, claim));
        }
        users.push(user);
    }
    Ok(users)
}

/// Returns whether a session with the `listed` claims keeps `claim`.
pub(super) fn is_kept(listed: &[String], claim: &str) -> bool {
    let claim = claim.strip_prefix(crate::access::WITHHELD_PREFIX).unwrap_or(claim);
    let covers = |name: &String| {
        claim
            .strip_prefix(name.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    claim == "sub" || listed.iter().any(covers)
}

fn accepts_token(
    state: &ClusterState, (jwt, keys): (&JwtSource, &IssuerOptions), claims: &Claims,
) -> bool {
    let has = |name: &str, value: &String| claims.get(name).is_some_and(|all| all.contains(value));
    let mut names = ["aud"].into_iter().chain(keys.audience_claim.as_deref());
    let has_audience = match names.find(|name| claims.contains_key(*name)) {
        Some(name) => has(name, &jwt.audience),
        None => keys.require_audience == Some(false),
    };
    let is_issuer = |issuer: &Issuer| {
        [&issuer.url].into_iter().chain(&keys.accept_issuers).any(|url| has("iss", url))
    };
    has_audience && state.view().issuer(&jwt.issuer).is_some_and(is_issuer)
}

fn check_lifetime(claims: &Claims, now: UnixMillis, skew: u64) -> Result<(), String> {
    let seconds = |name: &str| claims.get(name)?.first()?.split('.').next()?.parse::<u64>().ok();
    let now = now.0 / 1000;
    match (seconds("exp"), seconds("nbf")) {
        (None, _) => Err("the token has no exp claim".to_owned()),
        (Some(end), _) if end.saturating_add(skew) <= now => {
            Err(format!("the token expired {} s ago", now - end))
        }
        (_, Some(start)) if start > now + NOT_BEFORE_LEEWAY_SECONDS.max(skew) => {
            Err(format!("the token becomes valid in {} s", start - now))
        }
        (Some(_), _) => Ok(()),
    }
}
