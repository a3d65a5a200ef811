//! Compiled rules and routes in one form: callers and conditions, without their effects.

use serde::{Deserialize, Serialize};

use super::RequestKind;
use super::condition::{Condition, Predicate};
use crate::access::{claim_patterns, source_matches};
use crate::feature::Feature;
use crate::identity::{SpiffeId, TrustDomain};
use crate::inspect::Inspector;
use crate::path::Spellings;
use crate::policy::{
    ConditionalSource, HttpMatch, Method, OptionsByRoute, PathMatch, ProxyOptions, RouteMatch,
    RuleKind, Source,
};
use crate::resource::{CompiledRoute, CompiledRule, ServiceAccess, ServiceRoutes};
use crate::route::{NO_ROUTE_KEYS, responds_with_error, unless};

/// The matchers of one decision. The first matches the requests that are rejected for their
/// spelling. One for each rule or route follows, in the order of evaluation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Matchers {
    trust_domain: TrustDomain,
    all: Vec<Matcher>,
}

/// The requests that one rule or route matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Matcher {
    /// Empty means every caller.
    from: Vec<Source>,
    deny: bool,
    matches_connections: bool,
    /// A request must meet all conditions of any one alternative.
    alternatives: Vec<Vec<Condition>>,
}

impl Matchers {
    /// Returns matchers that test nothing.
    pub fn none(trust_domain: TrustDomain) -> Self {
        Self { trust_domain, all: Vec::new() }
    }

    /// Returns the matchers of the callee's agent.
    pub fn for_access(
        access: &ServiceAccess, routes: Option<&ServiceRoutes>, options: &ProxyOptions,
    ) -> Self {
        let inspector = Inspector::new(Some(access), routes, options);
        let mut all = vec![Matcher::for_spelling(&inspector, access.path_allows, options)];
        all.extend(access.rules.iter().map(|rule| Matcher::for_rule(rule, options)));
        Self { trust_domain: access.id.trust_domain.clone(), all }
    }

    /// Returns the matchers of the caller's agent.
    pub fn for_routes(routes: &ServiceRoutes, options: &ProxyOptions) -> Self {
        Self::for_table(
            routes,
            NO_ROUTE_KEYS,
            &Inspector::new(None, Some(routes), options),
            options,
        )
    }

    /// Returns the matchers of a gateway for the `routes` of a site, which have the further `keys`.
    pub fn for_site(routes: &ServiceRoutes, keys: &OptionsByRoute, options: &ProxyOptions) -> Self {
        let inspector = Inspector::new(None, Some(routes), options).for_site(keys);
        Self::for_table(routes, keys, &inspector, options)
    }

    fn for_table(
        routes: &ServiceRoutes, keys: &OptionsByRoute, inspector: &Inspector<'_>,
        options: &ProxyOptions,
    ) -> Self {
        let mut all = vec![Matcher::for_spelling(inspector, routes.path_allows, options)];
        all.extend(routes.routes.iter().map(|route| Matcher::for_route(route, keys)));
        Self { trust_domain: routes.id.trust_domain.clone(), all }
    }

    /// Adds a last matcher that decides nothing, and puts on record which of a site's `hosts` each
    /// request is for.
    #[must_use]
    pub fn with_hosts(mut self, hosts: &[String]) -> Self {
        let alternatives = hosts.iter().map(|host| vec![Condition::for_host(host)]).collect();
        self.all.extend((hosts.len() > 1).then(|| Matcher { alternatives, ..Matcher::default() }));
        self
    }

    /// Returns the feature that an agent needs in order to decode them, if any.
    pub fn feature(&self) -> Option<Feature> {
        let conditions = self.all.iter().flat_map(|one| one.alternatives.iter().flatten());
        Feature::newest(conditions.filter_map(Condition::feature))
    }

    /// Returns all matchers.
    pub fn all(&self) -> &[Matcher] {
        &self.all
    }

    /// Returns the matchers that apply to `caller`, with their positions.
    pub fn for_caller(&self, caller: &SpiffeId) -> Vec<(usize, &Matcher)> {
        let applies = |(_, matcher): &(usize, &Matcher)| {
            let is_caller = |one| source_matches(&self.trust_domain, one, caller, matcher.deny);
            matcher.from.is_empty() || matcher.from.iter().any(is_caller)
        };
        self.all.iter().enumerate().filter(applies).collect()
    }
}

impl Matcher {
    /// Returns the undecided conditions of each alternative that a request of `kind` may meet. An
    /// empty list among them means that every such request matches.
    pub fn undecided(&self, kind: &RequestKind) -> Vec<Vec<&Condition>> {
        if kind.is_connection() {
            return self.matches_connections.then(Vec::new).into_iter().collect();
        }
        let possible = self.alternatives.iter().filter_map(|conditions| {
            let mut undecided = Vec::new();
            for condition in conditions {
                match condition.decide(kind) {
                    Some(true) => {}
                    Some(false) => return None,
                    None => undecided.push(condition),
                }
            }
            Some(undecided)
        });
        possible.collect()
    }

    /// Returns whether this matcher evidently matches everything that `other` does.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let is_included = |theirs: &Vec<Condition>| {
            self.alternatives.iter().any(|ours| ours.iter().all(|one| theirs.contains(one)))
        };
        self == other
            || self.deny == other.deny
                && self.from.is_empty() == other.from.is_empty()
                && (self.matches_connections || !other.matches_connections)
                && other.from.iter().all(|source| self.from.contains(source))
                && other.alternatives.iter().all(is_included)
    }

    fn for_spelling(inspector: &Inspector<'_>, allows: Spellings, options: &ProxyOptions) -> Self {
        let path = Predicate::InvalidPath(allows, options.path_escapes.clone());
        let tests = [
            inspector.needs_canonical_paths().then_some(path),
            inspector.inspects_methods().then_some(Predicate::InvalidMethod),
        ];
        let alternatives = tests.into_iter().flatten().map(|test| vec![Condition::new(test)]);
        Self { alternatives: alternatives.collect(), ..Self::default() }
    }

    fn for_rule(rule: &CompiledRule, options: &ProxyOptions) -> Self {
        let deny = rule.id.kind == RuleKind::Deny;
        let user = rule.conditions().map(|conditions| {
            let conditions = Box::new(ConditionalSource { from: Vec::new(), ..conditions.clone() });
            match claim_patterns(options, &rule.id).clone() {
                patterns if patterns.is_empty() => Predicate::User { conditions, deny },
                patterns => Predicate::UserPatterns { conditions, patterns, deny },
            }
        });
        let any_request = rule.http.is_empty().then(HttpMatch::default);
        let alternatives = rule.http.iter().chain(&any_request).map(|http| {
            Condition::of_match(http, deny).chain(user.clone().map(Condition::new)).collect()
        });
        Self {
            from: rule.conditions().map_or(&rule.from, |conditions| &conditions.from).clone(),
            deny,
            matches_connections: deny || rule.http.is_empty() && user.is_none(),
            alternatives: alternatives.collect(),
        }
    }

    fn for_route(route: &CompiledRoute, keys: &OptionsByRoute) -> Self {
        let conditions = |RouteMatch { path, methods, headers, query, from: _ }: &RouteMatch,
                          deny| {
            let tests = request_line((methods, route.steering.cors.is_some()), (path, deny))
                .chain(headers.iter().cloned().map(Predicate::RouteHeader))
                .chain(query.iter().cloned().map(Predicate::Query));
            Vec::from_iter(tests.map(Condition::new))
        };
        let mut all = conditions(&route.matches, responds_with_error(route));
        let skipped = unless(keys, route.index).iter().map(|skipped| conditions(skipped, false));
        all.extend(skipped.map(Predicate::NotAll).map(Condition::new));
        Self {
            from: route.matches.from.clone(),
            deny: false,
            matches_connections: route.matches == RouteMatch::default(),
            alternatives: vec![all],
        }
    }
}

impl Condition {
    /// Returns the conditions of one `http` entry of a rule.
    pub(crate) fn of_match(http: &HttpMatch, deny: bool) -> impl Iterator<Item = Self> {
        let headers = http.headers.iter().cloned();
        request_line((&http.methods, false), (&http.path, deny))
            .chain(headers.map(move |matcher| Predicate::RuleHeader { matcher, deny }))
            .map(Self::new)
    }
}

fn request_line(
    (methods, cors): (&[Method], bool), (path, deny): (&PathMatch, bool),
) -> impl Iterator<Item = Predicate> {
    let method =
        (!methods.is_empty()).then(|| Predicate::Method { any_of: methods.to_vec(), cors });
    let path = (*path != PathMatch::Any).then(|| Predicate::Path { matcher: path.clone(), deny });
    method.into_iter().chain(path)
}
