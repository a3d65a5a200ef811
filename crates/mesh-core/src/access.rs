//! Authorization. `decide_with_options` is the only evaluator, and is shared by the proxy, the CLI and
//! policy plans.
//!
//! Allow rules are additive, any matching deny rule wins, and a request that matches no rule is
//! denied. Evaluation fails closed: if a rule cannot be evaluated (an HTTP rule on an opaque
//! connection, or a condition on a missing user, claim or address), an allow rule does not match
//! and a deny rule does. A peer is denied unless the service is exported to it.

mod conditions;
mod path_variants;
mod summary;

pub(crate) use conditions::ClaimPatterns;
pub use conditions::{RequestContext, WITHHELD_PREFIX, is_withheld};
pub(crate) use path_variants::PathCover;
use serde::{Deserialize, Serialize};
pub use summary::AccessSummary;
pub(crate) use summary::{AuthorizeSummary, Clause, Weakness};

use crate::identity::{SpiffeId, TrustDomain};
use crate::name::Datacenter;
#[doc(hidden)]
pub use crate::policy::HttpRequest;
use crate::policy::{
    AccessMode, ConditionalSource, HeaderMatch, HttpMatch, LimitKey, Mode, Origin, ProxyOptions,
    RuleId, RuleKind, Source, ValueMatch,
};
use crate::resource::{CompiledLimit, CompiledRule, ServiceAccess};

/// A request to authorize, as the destination's agent received it.
#[derive(Clone, Copy, Debug)]
pub struct AccessRequest<'a> {
    /// The verified identity of the connection's peer.
    pub caller: &'a SpiffeId,
    /// The request; `None` for an opaque connection.
    pub http: Option<HttpRequest<'a>>,
}

/// An authorization decision and its reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Decision"))]
pub struct Decision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The reason for the decision.
    pub reason: Reason,
    /// Audit-mode rules that would have reversed the rules' verdict if enforced: deny rules that
    /// match an allowed request, and allow rules that match a request that no rule allowed. The
    /// service's own audit mode is not considered.
    pub audited: Vec<RuleRef>,
}

/// Why a request is allowed or denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Reason"))]
pub enum Reason {
    /// This rule decided.
    Rule(RuleRef),
    /// No rule matched, so the request is denied.
    NoRule,
    /// No rule matched and the service is in audit mode, so the request is allowed and logged.
    AuditOnly,
}

/// A reference to a rule, as used in logs and API responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RuleRef"))]
pub struct RuleRef {
    /// The rule's stable ID.
    pub id: RuleId,
    /// Where the rule is defined.
    pub origin: Origin,
    /// The version of the file that defines the rule.
    pub version: u64,
}

impl std::fmt::Display for RuleRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}@v{}", self.id, self.origin, self.version)
    }
}

impl Reason {
    /// Returns the stable ID used in logs, metrics and denial responses: a rule ID, `default` or
    /// `audit`.
    pub fn id(&self) -> String {
        self.to_string()
    }
}

/// Writes the same text as `Reason::id`.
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

/// Like [`decide_with_options`], for a request without an end user or a client address, and for rules
/// that have no further keys.
pub fn decide(access: &ServiceAccess, request: &AccessRequest<'_>) -> Decision {
    decide_with_options(access, &NO_OPTIONS, request, RequestContext::default())
}

/// Like [`decide_with_options`], for rules that have no further keys.
pub fn decide_with(
    access: &ServiceAccess, request: &AccessRequest<'_>, context: RequestContext<'_>,
) -> Decision {
    decide_with_options(access, &NO_OPTIONS, request, context)
}

static NO_OPTIONS: ProxyOptions = ProxyOptions::DEFAULT;

/// Authorizes `request` against `access`, whose rules have their further keys in `options`. The
/// result depends only on the arguments.
pub fn decide_with_options(
    access: &ServiceAccess, options: &ProxyOptions, request: &AccessRequest<'_>,
    context: RequestContext<'_>,
) -> Decision {
    let peer = request.caller.peer_of(&access.id);
    if peer.is_some_and(|peer| !options.exported_to.contains(peer)) {
        return Decision { allowed: false, reason: Reason::NoRule, audited: Vec::new() };
    }
    let cover = &PathCover::default();
    let matching = |kind: RuleKind, mode: Mode| {
        access.rules.iter().filter(move |rule| {
            rule.id.kind == kind
                && rule.mode == mode
                && rule_matches((access, options), rule, request, context, cover)
        })
    };
    let audited = |kind| matching(kind, Mode::Audit).map(RuleRef::from).collect();
    // Audit mode is for the callers that a service had before the mesh.
    let is_ours = || peer.is_none() && request.caller.trust_domain == access.id.trust_domain;
    let audit_only = access.mode == AccessMode::Audit && is_ours();
    if let Some(deny) = matching(RuleKind::Deny, Mode::Enforce).next() {
        let reason = Reason::Rule(deny.into());
        return Decision { allowed: audit_only, reason, audited: Vec::new() };
    }
    if let Some(allow) = matching(RuleKind::Allow, Mode::Enforce).next() {
        if allow.is_audit_fallback() {
            let audited = audited(RuleKind::Allow);
            return Decision { allowed: true, reason: Reason::AuditOnly, audited };
        }
        let reason = Reason::Rule(allow.into());
        return Decision { allowed: true, reason, audited: audited(RuleKind::Deny) };
    }
    let reason = if audit_only { Reason::AuditOnly } else { Reason::NoRule };
    Decision { allowed: audit_only, reason, audited: audited(RuleKind::Allow) }
}

/// Like [`needs_user_with_options`], for rules that have no further keys.
pub fn needs_user(
    access: &ServiceAccess, request: &AccessRequest<'_>, context: RequestContext<'_>,
) -> bool {
    needs_user_with_options(access, &NO_OPTIONS, request, context)
}

/// Returns whether `request` is denied only because it has no end user. That calls for 401, whereas
/// a request that no credential could help gets 403.
pub fn needs_user_with_options(
    access: &ServiceAccess, options: &ProxyOptions, request: &AccessRequest<'_>,
    context: RequestContext<'_>,
) -> bool {
    let is_hidden =
        request.caller.peer_of(&access.id).is_some_and(|peer| !options.exported_to.contains(peer));
    if is_hidden
        || context.user.is_some()
        || decide_with_options(access, options, request, context).allowed
    {
        return false;
    }
    let cover = &PathCover::default();
    // Assume a user who satisfies every allow rule and no deny rule.
    let would_match = |kind: RuleKind| {
        let deny = kind == RuleKind::Deny;
        let holds = |rule: &CompiledRule, conditions: &ConditionalSource| {
            context.user_matches(conditions, claim_patterns(options, &rule.id)).unwrap_or(!deny)
                && context.client_matches(conditions).unwrap_or(deny)
        };
        access
            .rules
            .iter()
            .filter(|rule| rule.id.kind == kind && rule.mode == Mode::Enforce)
            .any(|rule| rule_matches_if(access, rule, request, cover, |all| holds(rule, all)))
    };
    would_match(RuleKind::Allow) && !would_match(RuleKind::Deny)
}

/// Returns the claims that the rule `id` matches by a pattern.
pub(crate) fn claim_patterns<'a>(options: &'a ProxyOptions, id: &RuleId) -> &'a ClaimPatterns {
    static NONE: ClaimPatterns = ClaimPatterns::new();
    options.rules.get(id).map_or(&NONE, |keys| &keys.claims)
}

/// Returns whether an allow rule that requires an end user matches `request`.
pub fn allows_as_user(
    access: &ServiceAccess, options: &ProxyOptions, request: &AccessRequest<'_>,
    context: RequestContext<'_>,
) -> bool {
    let cover = &PathCover::default();
    access.rules.iter().any(|rule| {
        (rule.id.kind, rule.mode) == (RuleKind::Allow, Mode::Enforce)
            && (rule.conditions().is_some_and(ConditionalSource::needs_user)
                || !claim_patterns(options, &rule.id).is_empty())
            && rule_matches((access, options), rule, request, context, cover)
    })
}

impl CompiledRule {
    /// The name of the rule that stands for audit mode beside mandatory deny rules.
    pub(crate) const AUDIT_FALLBACK: &str = "audit-mode";

    /// Returns whether this is that rule. Users' rules have a line in a file.
    pub(crate) fn is_audit_fallback(&self) -> bool {
        self.origin.line == 0 && self.id.name.as_str() == Self::AUDIT_FALLBACK
    }

    /// Returns the rule's `user`, `claims` and `client` conditions, if it has any.
    pub fn conditions(&self) -> Option<&ConditionalSource> {
        self.from.iter().find_map(|source| match source {
            Source::Conditional(conditions) => Some(&**conditions),
            Source::Any
            | Source::Service { .. }
            | Source::Pattern { .. }
            | Source::Node(_)
            | Source::Spiffe(_) => None,
        })
    }
}

impl ServiceAccess {
    /// Returns the rules that apply to the services of `peer`, which are always enforced.
    pub(crate) fn for_peer(&self, peer: &Datacenter) -> Self {
        let narrow = |rule: &CompiledRule| {
            let deny = rule.id.kind == RuleKind::Deny;
            let from: Vec<_> =
                rule.from.iter().filter_map(|source| source.within(peer, deny)).collect();
            (!from.is_empty() && rule.mode == Mode::Enforce)
                .then(|| CompiledRule { from, ..rule.clone() })
        };
        let rules = self.rules.iter().filter_map(narrow).collect();
        Self { mode: AccessMode::Enforce, rules, ..self.clone() }
    }

    /// Returns whether any rule or rate limit depends on the end user or the client address.
    pub fn has_conditions(&self) -> bool {
        self.rules.iter().any(|rule| rule.conditions().is_some())
            || self.limits.iter().flat_map(|limit| &limit.key).any(LimitKey::needs_context)
    }

    /// Returns whether any rule or rate limit matches on headers. If none does, callers may omit
    /// them.
    pub fn looks_at_headers(&self) -> bool {
        let limited = self.limits.iter().flat_map(|limit| &limit.http);
        let http = self.rules.iter().flat_map(|rule| &rule.http).chain(limited);
        http.into_iter().any(|matcher| !matcher.headers.is_empty())
    }
}

/// Whether `rule` matches `request`.
pub fn matches(access: &ServiceAccess, rule: &CompiledRule, request: &AccessRequest<'_>) -> bool {
    let (context, cover) = (RequestContext::default(), &PathCover::default());
    rule_matches((access, &NO_OPTIONS), rule, request, context, cover)
}

/// Whether `rule` matches `request` for some end user and client address.
pub(crate) fn could_match(
    access: &ServiceAccess, rule: &CompiledRule, request: &AccessRequest<'_>,
) -> bool {
    rule_matches_if(access, rule, request, &PathCover::default(), |_| true)
}

fn rule_matches(
    (access, options): (&ServiceAccess, &ProxyOptions), rule: &CompiledRule,
    request: &AccessRequest<'_>, context: RequestContext<'_>, cover: &PathCover,
) -> bool {
    let deny = rule.id.kind == RuleKind::Deny;
    rule_matches_if(access, rule, request, cover, |conditions| {
        context.user_matches(conditions, claim_patterns(options, &rule.id)).unwrap_or(deny)
            && context.client_matches(conditions).unwrap_or(deny)
    })
}

/// Returns whether `rule` matches `request`, where `holds` evaluates the rule's conditions.
fn rule_matches_if(
    access: &ServiceAccess, rule: &CompiledRule, request: &AccessRequest<'_>, cover: &PathCover,
    holds: impl Fn(&ConditionalSource) -> bool,
) -> bool {
    let deny = rule.id.kind == RuleKind::Deny;
    let is_caller = |source: &Source| names_caller(&access.id, source, request.caller, deny);
    let is_match = |source: &Source| match source {
        Source::Conditional(conditions) => {
            conditions.from.iter().any(is_caller) && holds(conditions)
        }
        Source::Any
        | Source::Service { .. }
        | Source::Pattern { .. }
        | Source::Node(_)
        | Source::Spiffe(_) => is_caller(source),
    };
    let by_caller = rule.from.iter().any(is_match);
    by_caller && (rule.http.is_empty() || http_matches(rule, request, cover))
}

fn http_matches(rule: &CompiledRule, request: &AccessRequest<'_>, cover: &PathCover) -> bool {
    let deny = rule.id.kind == RuleKind::Deny;
    match &request.http {
        // Requests on an opaque connection cannot be inspected, so a deny rule matches all of them.
        None => deny,
        Some(http) => {
            rule.http.iter().any(|matcher| request_matches(matcher, http, deny.then_some(cover)))
        }
    }
}

/// Returns whether `limit` applies to `request`. So that the limit cannot be bypassed, it also
/// applies to any request that an application could interpret as a match, and to opaque
/// connections.
pub fn counts(limit: &CompiledLimit, request: Option<&HttpRequest<'_>>) -> bool {
    let cover = PathCover::default();
    let is_match =
        |http| limit.http.iter().any(|matcher| request_matches(matcher, http, Some(&cover)));
    limit.http.is_empty() || request.is_none_or(is_match)
}

/// Returns whether `caller` matches one of `from` in the mesh with `trust_domain`. An empty list
/// matches every caller.
pub fn is_caller(from: &[Source], trust_domain: &TrustDomain, caller: &SpiffeId) -> bool {
    from.is_empty() || from.iter().any(|source| source_matches(trust_domain, source, caller, false))
}

/// Returns whether `source`, in the policy of `callee`, matches `caller`. Only a `deny` rule matches
/// the service of a peer without naming that peer.
pub(crate) fn names_caller(
    callee: &SpiffeId, source: &Source, caller: &SpiffeId, deny: bool,
) -> bool {
    let names_peer = || callee.datacenter().is_some_and(|home| source.peer(home).is_some());
    source_matches(&callee.trust_domain, source, caller, deny)
        && (deny || caller.peer_of(callee).is_none() || names_peer())
}

pub(crate) fn source_matches(
    trust_domain: &TrustDomain, source: &Source, caller: &SpiffeId, deny: bool,
) -> bool {
    match source {
        Source::Spiffe(id) => return id == caller,
        // Denying `*` denies every identity, even one that another rule allows by its SPIFFE ID.
        Source::Any | Source::Conditional(_) if deny => return true,
        Source::Any
        | Source::Service { .. }
        | Source::Pattern { .. }
        | Source::Node(_)
        | Source::Conditional(_) => {}
    }
    if caller.trust_domain != *trust_domain {
        return false;
    }
    match source {
        // CA certificates and control servers never call a service.
        Source::Any => caller.as_service().is_some() || caller.as_node().is_some(),
        Source::Service { service, dc } => caller.as_service().is_some_and(|(in_dc, name)| {
            name == service && dc.as_ref().is_none_or(|dc| dc == in_dc)
        }),
        Source::Pattern { services, dc } => caller.as_service().is_some_and(|(in_dc, name)| {
            services.matches(name) && dc.as_ref().is_none_or(|dc| dc == in_dc)
        }),
        Source::Node(node) => caller.as_node() == Some(node),
        Source::Spiffe(id) => id == caller,
        // Conditions are valid only at the top level of a rule.
        Source::Conditional(_) => false,
    }
}

/// Returns whether `request` matches `matcher`. Deny rules and rate limits pass a `cover`, so that
/// they also match requests that an application could interpret as a match.
fn request_matches(
    matcher: &HttpMatch, request: &HttpRequest<'_>, cover: Option<&PathCover>,
) -> bool {
    let method = matcher.methods.is_empty()
        || matcher.methods.iter().any(|method| method.as_str() == request.method);
    let path = || match cover {
        Some(cover) => cover.matches(&matcher.path, request.path),
        None => matcher.path.matches(request.path),
    };
    method
        && path()
        && matcher.headers.iter().all(|header| header_matches(header, request, cover.is_some()))
}

/// Returns whether a header matches. For an allow rule, every header line must match. For a deny
/// rule, any interpretation is enough: a single line, one item of a comma-separated list, all lines
/// joined into one list (RFC 9110 §5.3 lets any hop join or split them), or a `Host` without its
/// port.
pub(crate) fn header_matches(matcher: &HeaderMatch, request: &HttpRequest<'_>, deny: bool) -> bool {
    let lines: Vec<&[u8]> = request
        .headers
        .iter()
        .filter(|(name, _)| *name == matcher.name)
        .map(|(_, value)| *value)
        .collect();
    // Fail closed if the value cannot be evaluated.
    let is_match = |value: &[u8]| matcher.value.decides(value).unwrap_or(deny);
    if !deny {
        return !lines.is_empty() && lines.iter().all(|line| is_match(line));
    }
    let is_match =
        |value: &[u8]| is_match(value) || without_port(&matcher.name, value).is_some_and(is_match);
    let joined = lines.join(&b","[..]);
    lines.iter().any(|line| is_match(line))
        || !lines.is_empty()
            && (items(&joined).any(is_match) || list_matches(&matcher.value, &joined))
}

/// Returns whether the joined header lines match `matcher` as a list, ignoring whitespace around the
/// items.
fn list_matches(matcher: &ValueMatch, joined: &[u8]) -> bool {
    let rejoin = |list: &[u8], separator: &[u8]| items(list).collect::<Vec<_>>().join(separator);
    match matcher {
        ValueMatch::Present => true,
        ValueMatch::Exact { text, ignore_case } => {
            let (found, text) = (rejoin(joined, b","), rejoin(text.as_bytes(), b","));
            if *ignore_case { found.eq_ignore_ascii_case(&text) } else { found == text }
        }
        ValueMatch::Prefix { .. } | ValueMatch::Regex(_) => {
            let is_match =
                |separator: &[u8]| matcher.decides(&rejoin(joined, separator)).unwrap_or(true);
            is_match(b",") || is_match(b", ")
        }
    }
}

/// Splits a comma-separated list and trims each item.
fn items(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Strips the port from a `Host` value, because many applications ignore it. Returns `None` for
/// other headers and for values without a port.
fn without_port<'a>(name: &str, value: &'a [u8]) -> Option<&'a [u8]> {
    if name != "host" {
        return None;
    }
    // In a bare IPv6 address the text after the last colon ends with a bracket, so it is not taken
    // for a port.
    let port = value.rsplit(|byte| *byte == b':').next()?;
    let is_port = port.iter().all(u8::is_ascii_digit);
    value.strip_suffix(port)?.strip_suffix(b":").filter(|_| is_port)
}

/// Returns whether a route's header condition matches. Any one value is enough, and `Host` matches
/// with or without its port, because routing is not a security boundary.
pub(crate) fn any_header_value_matches(matcher: &HeaderMatch, request: &HttpRequest<'_>) -> bool {
    header_verdicts(matcher, request).any(|is_match| is_match)
}

/// Returns whether each value of the header meets a route's condition.
pub(crate) fn header_verdicts(
    matcher: &HeaderMatch, request: &HttpRequest<'_>,
) -> impl Iterator<Item = bool> {
    let is_match = |value: &[u8]| matcher.value.decides(value).unwrap_or(false);
    let values = request.headers.iter().filter(|(name, _)| *name == matcher.name);
    values.map(move |(_, value)| {
        is_match(value) || without_port(&matcher.name, value).is_some_and(is_match)
    })
}

#[cfg(test)]
mod tests;
