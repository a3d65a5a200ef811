//! `decide`: may this caller make this request? The one evaluator, run by proxy, CLI and plan.
//!
//! Allows add up; any matching deny wins; nothing matching is denied. What cannot be decided (an
//! HTTP rule on a connection whose requests are not seen) counts against the caller: such an
//! allow grants nothing, such a deny refuses.

mod path_variants;

use path_variants::PathCover;
use serde::{Deserialize, Serialize};

use crate::identity::{SpiffeId, TrustDomain};
#[doc(hidden)]
pub use crate::policy::HttpRequest;
use crate::policy::{
    AccessMode, HeaderMatch, HttpMatch, Mode, Origin, RuleId, RuleKind, Source, ValueMatch,
};
use crate::resource::{CompiledLimit, CompiledRule, ServiceAccess};

/// What is asked, as the callee's agent received it.
#[derive(Clone, Copy, Debug)]
pub struct AccessRequest<'a> {
    /// Who calls: the verified identity of the connection.
    pub caller: &'a SpiffeId,
    /// The request; `None` for an opaque connection.
    pub http: Option<HttpRequest<'a>>,
}

/// The answer, with its reasons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Decision"))]
pub struct Decision {
    /// Whether the call passes.
    pub allowed: bool,
    /// Why.
    pub reason: Reason,
    /// Rules in audit mode that would have turned what the rules say (leaving aside that the
    /// service may only audit): denies of an allowed call, allows of a call that none allowed.
    pub audited: Vec<RuleRef>,
}

/// Why a call passes or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Reason"))]
pub enum Reason {
    /// This rule decided.
    Rule(RuleRef),
    /// No rule matched, so it is denied.
    NoRule,
    /// No rule matched and the service only audits, so it passes and is logged.
    AuditOnly,
}

/// A rule, as named in logs and answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RuleRef"))]
pub struct RuleRef {
    /// Its stable id.
    pub id: RuleId,
    /// Where it stands.
    pub origin: Origin,
    /// The version of the file it stands in.
    pub version: u64,
}

impl std::fmt::Display for RuleRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}@v{}", self.id, self.origin, self.version)
    }
}

impl Reason {
    /// The stable id for logs, metrics and the refusal: a rule id, `default` or `audit`.
    pub fn id(&self) -> String {
        self.to_string()
    }
}

/// As [`Reason::id`].
impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Rule(rule) => std::fmt::Display::fmt(&rule.id, f),
            Self::NoRule => f.write_str("default"),
            Self::AuditOnly => f.write_str("audit"),
        }
    }
}

impl From<&CompiledRule> for RuleRef {
    fn from(rule: &CompiledRule) -> Self {
        Self { id: rule.id.clone(), origin: rule.origin.clone(), version: rule.version }
    }
}

/// Decides `request` by `access`. Pure: the same arguments give the same answer everywhere.
pub fn decide(access: &ServiceAccess, request: &AccessRequest<'_>) -> Decision {
    let cover = &PathCover::default();
    let matching = |kind: RuleKind, mode: Mode| {
        access.rules.iter().filter(move |rule| {
            rule.id.kind == kind && rule.mode == mode && rule_matches(access, rule, request, cover)
        })
    };
    let audited = |kind| matching(kind, Mode::Audit).map(RuleRef::from).collect();
    let only_audits = access.mode == AccessMode::Audit;
    if let Some(deny) = matching(RuleKind::Deny, Mode::Enforce).next() {
        let reason = Reason::Rule(deny.into());
        return Decision { allowed: only_audits, reason, audited: Vec::new() };
    }
    if let Some(allow) = matching(RuleKind::Allow, Mode::Enforce).next() {
        let reason = Reason::Rule(allow.into());
        return Decision { allowed: true, reason, audited: audited(RuleKind::Deny) };
    }
    let reason = if only_audits { Reason::AuditOnly } else { Reason::NoRule };
    Decision { allowed: only_audits, reason, audited: audited(RuleKind::Allow) }
}

impl ServiceAccess {
    /// Whether a rule or limit looks at a request's headers: if none does, whoever asks need not
    /// give them.
    pub fn looks_at_headers(&self) -> bool {
        let limited = self.limits.iter().flat_map(|limit| &limit.http);
        let http = self.rules.iter().flat_map(|rule| &rule.http).chain(limited);
        http.into_iter().any(|wanted| !wanted.headers.is_empty())
    }
}

/// Whether `rule` matches `request`.
pub fn matches(access: &ServiceAccess, rule: &CompiledRule, request: &AccessRequest<'_>) -> bool {
    rule_matches(access, rule, request, &PathCover::default())
}

fn rule_matches(
    access: &ServiceAccess, rule: &CompiledRule, request: &AccessRequest<'_>, cover: &PathCover,
) -> bool {
    let deny = rule.id.kind == RuleKind::Deny;
    let is = |source| is_source(&access.id.trust_domain, source, request.caller, deny);
    let by_caller = rule.from.iter().any(is);
    by_caller && (rule.http.is_empty() || by_http(rule, request, cover))
}

fn by_http(rule: &CompiledRule, request: &AccessRequest<'_>, cover: &PathCover) -> bool {
    let deny = rule.id.kind == RuleKind::Deny;
    match &request.http {
        // requests that are not seen cannot be told apart: a deny refuses them all
        None => deny,
        Some(http) => {
            rule.http.iter().any(|wanted| is_request(wanted, http, deny.then_some(cover)))
        }
    }
}

/// Whether `limit` counts `request`. What some reader could take for a match is one, and so is a
/// connection whose requests are not seen: nobody slips by under another spelling.
pub fn counts(limit: &CompiledLimit, request: Option<&HttpRequest<'_>>) -> bool {
    let cover = PathCover::default();
    let is = |http| limit.http.iter().any(|wanted| is_request(wanted, http, Some(&cover)));
    limit.http.is_empty() || request.is_none_or(is)
}

/// Whether `caller` is one of `from`, where nobody is everyone, in a mesh of `trust_domain`.
pub fn is_caller(from: &[Source], trust_domain: &TrustDomain, caller: &SpiffeId) -> bool {
    from.is_empty() || from.iter().any(|source| is_source(trust_domain, source, caller, false))
}

fn is_source(trust_domain: &TrustDomain, source: &Source, caller: &SpiffeId, deny: bool) -> bool {
    match source {
        Source::Spiffe(id) => return id == caller,
        // "nobody" means nobody: an id that another rule allows by name is no way around it
        Source::Any if deny => return true,
        Source::Any | Source::Service { .. } | Source::Node(_) => {}
    }
    if caller.trust_domain != *trust_domain {
        return false;
    }
    match source {
        // an issuing certificate or a control server never calls a service
        Source::Any => caller.as_service().is_some() || caller.as_node().is_some(),
        Source::Service { service, dc } => caller.as_service().is_some_and(|(in_dc, name)| {
            name == service && dc.as_ref().is_none_or(|dc| dc == in_dc)
        }),
        Source::Node(node) => caller.as_node() == Some(node),
        Source::Spiffe(id) => id == caller,
    }
}

/// Whether `request` is `wanted`. Deny rules and limits pass a `cover`, and so also match what an
/// application could take for such a request.
fn is_request(wanted: &HttpMatch, request: &HttpRequest<'_>, cover: Option<&PathCover>) -> bool {
    let method = wanted.methods.is_empty()
        || wanted.methods.iter().any(|method| method.as_str() == request.method);
    let path = || match cover {
        Some(cover) => cover.matches(&wanted.path, request.path),
        None => wanted.path.matches(request.path),
    };
    method
        && path()
        && wanted.headers.iter().all(|header| has_header(header, request, cover.is_some()))
}

/// Whether a header matches: for an allow every line must be right; for a deny it is enough that some
/// reader could find a value that is: in one line, in one item of a comma-separated list, or in all
/// lines joined as one list (RFC 9110 §5.3 lets any hop join or split them), or in a Host without
/// its port.
fn has_header(wanted: &HeaderMatch, request: &HttpRequest<'_>, deny: bool) -> bool {
    let lines: Vec<&[u8]> = request
        .headers
        .iter()
        .filter(|(name, _)| *name == wanted.name)
        .map(|(_, value)| *value)
        .collect();
    // what cannot be told counts against the caller
    let fits = |value: &[u8]| wanted.value.decides(value).unwrap_or(deny);
    if !deny {
        return !lines.is_empty() && lines.iter().all(|line| fits(line));
    }
    let fits = |value: &[u8]| fits(value) || without_port(&wanted.name, value).is_some_and(fits);
    let joined = lines.join(&b","[..]);
    lines.iter().any(|line| fits(line))
        || !lines.is_empty() && (items(&joined).any(fits) || is_list(&wanted.value, &joined))
}

/// Whether all lines joined are the list that is wanted, however blanks stand in either.
fn is_list(wanted: &ValueMatch, joined: &[u8]) -> bool {
    let tidy = |list: &[u8], by: &[u8]| items(list).collect::<Vec<_>>().join(by);
    match wanted {
        ValueMatch::Present => true,
        ValueMatch::Exact { text, ignore_case } => {
            let (found, text) = (tidy(joined, b","), tidy(text.as_bytes(), b","));
            if *ignore_case { found.eq_ignore_ascii_case(&text) } else { found == text }
        }
        ValueMatch::Prefix { .. } | ValueMatch::Regex(_) => {
            let fits = |by: &[u8]| wanted.decides(&tidy(joined, by)).unwrap_or(true);
            fits(b",") || fits(b", ")
        }
    }
}

/// The items of a comma-separated list, without the blanks around each.
fn items(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// What stands before the port in `value`, if that is of a Host and has one: many applications look
/// at no more.
fn without_port<'a>(name: &str, value: &'a [u8]) -> Option<&'a [u8]> {
    if name != "host" {
        return None;
    }
    // behind the last colon of an IPv6 address stands a bracket too
    let port = value.rsplit(|byte| *byte == b':').next()?;
    let is_port = port.iter().all(u8::is_ascii_digit);
    value.strip_suffix(port)?.strip_suffix(b":").filter(|_| is_port)
}

/// Whether a route's header match holds: any value will do, and a Host with or without its port,
/// for routing is no boundary.
pub(crate) fn any_value_is(wanted: &HeaderMatch, request: &HttpRequest<'_>) -> bool {
    let fits = |value: &[u8]| wanted.value.decides(value).unwrap_or(false);
    let fits = |value: &[u8]| fits(value) || without_port(&wanted.name, value).is_some_and(fits);
    request.headers.iter().any(|(name, value)| *name == wanted.name && fits(value))
}

#[cfg(test)]
mod tests;
