//! Warnings about objects that defeat each other: a shadowed route, an allow rule that other rules
//! cancel or bypass, and routes that form a cycle.
//!
//! These checks compare pairs of objects, and servers run them on users' input. Their work is
//! therefore bounded, and a warning says where they stopped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::budget::{Budget, LOOKUP_COST};
use super::coverage::{covers_caller, covers_conditions, covers_request, covers_route};
use crate::name::{ServiceName, SiteName};
use crate::policy::AccessMode;
use crate::policy::{
    ExtensionKind, HttpMatch, Mode, PatternRule, PolicyObject, PolicyTable, Route, Rule, RuleId,
    RuleKind, ServicePolicy, SiteOptions, Source,
};

/// Compares objects with the rest of the policy.
pub(super) struct OverlapFinder<'a> {
    services: BTreeMap<&'a ServiceName, &'a ServicePolicy>,
    /// The enforced rules of each service, by kind.
    rules: BTreeMap<(RuleKind, &'a ServiceName), Vec<&'a Rule>>,
    patterns: Vec<&'a PatternRule>,
    /// The rules that have further keys, which narrow them.
    narrowed: BTreeSet<&'a RuleId>,
    sites: BTreeMap<&'a SiteName, &'a SiteOptions>,
    budget: Budget,
}

impl<'a> OverlapFinder<'a> {
    /// Indexes `context`, which is all known policy.
    pub(super) fn new(context: &[&'a PolicyObject]) -> Self {
        let budget = Budget::default();
        let patterns = context.iter().copied().filter_map(PatternRule::of).collect();
        let (services, rules, narrowed, sites) = Default::default();
        let mut finder = Self { patterns, services, rules, narrowed, sites, budget };
        for object in context.iter().copied() {
            match object {
                PolicyObject::Service(policy) if !policy.routes.is_empty() => {
                    finder.services.insert(&policy.service, policy);
                }
                PolicyObject::Rule(rule) if rule.mode == Mode::Enforce => {
                    finder.rules.entry((rule.id.kind, &rule.id.service)).or_default().push(rule);
                }
                PolicyObject::Options(table) => {
                    finder.narrowed.extend(table.options.rules.keys());
                    finder.sites.extend(&table.options.sites);
                }
                _ => {}
            }
        }
        finder
    }

    /// Returns the warnings about `object`.
    pub(super) fn warnings(&mut self, object: &'a PolicyObject) -> Vec<String> {
        if self.budget.is_exhausted() {
            return Vec::new();
        }
        let mut warnings = Vec::new();
        match object {
            PolicyObject::Service(policy) => {
                for (index, route) in policy.routes.iter().enumerate() {
                    let shadowed = self.shadowed_route(object, index, route);
                    warnings.extend(shadowed.or_else(|| self.route_cycle(&policy.service, route)));
                }
            }
            PolicyObject::Site(site) => {
                for (index, route) in site.routes.iter().enumerate() {
                    warnings.extend(self.shadowed_route(object, index, route));
                }
            }
            PolicyObject::Rule(rule) if rule.id.kind == RuleKind::Allow => {
                warnings
                    .extend(self.cancelled_allow(rule).or_else(|| self.bypassed_conditions(rule)));
            }
            other => {
                let rule = PatternRule::of(other).map(|rule| &rule.template);
                let allow = rule.filter(|rule| rule.id.kind == RuleKind::Allow);
                warnings.extend(allow.and_then(|rule| self.cancelled_allow(rule)));
            }
        }
        if self.budget.is_exhausted() {
            warnings.push(format!(
                "{}: from here on, the policy is too large to check for shadowed routes, route \
                 cycles and cancelled allow rules: run `mesh policy lint` on fewer files",
                object.origin()
            ));
        }
        warnings
    }

    fn shadowed_route(
        &mut self, object: &PolicyObject, index: usize, route: &Route,
    ) -> Option<String> {
        let keys = match object {
            PolicyObject::Site(site) => self.sites.get(&site.name).copied(),
            _ => None,
        };
        for (earlier, at) in object.routes().iter().take(index).zip(0..) {
            self.budget.spend(route_size(earlier) * route_size(route))?;
            let skips_nothing =
                keys.and_then(|keys| keys.routes.get(&at)).is_none_or(|own| own.unless.is_empty());
            if skips_nothing && covers_route(&earlier.matches, &route.matches) {
                return Some(format!(
                    "{}: {} has a route that is never used, because the route at line {} \
                     matches all of its traffic first: put the more specific route first",
                    route.origin,
                    object.id(),
                    earlier.origin.line
                ));
            }
        }
        None
    }

    /// Searches, breadth first, for routes that would lead the traffic of `first` back to `start`.
    fn route_cycle(&mut self, start: &'a ServiceName, first: &'a Route) -> Option<String> {
        let mut reached_from: BTreeMap<&ServiceName, &ServiceName> = BTreeMap::new();
        let mut pending = VecDeque::from([(start, first)]);
        while let Some((from, route)) = pending.pop_front() {
            let targets = route.to.iter().filter(|target| target.weight > 0);
            for to in targets.filter_map(|target| target.service.as_ref()).filter(|to| *to != from)
            {
                self.budget.spend(LOOKUP_COST)?;
                if to == start {
                    return Some(cycle_warning(first, start, from, &reached_from));
                }
                let Entry::Vacant(entry) = reached_from.entry(to) else { continue };
                entry.insert(from);
                let Some(policy) = self.services.get(to).copied() else { continue };
                for next in &policy.routes {
                    self.budget.spend(2 * route_size(first) * route_size(next))?;
                    let (one, other) = (&first.matches, &next.matches);
                    if covers_route(one, other) || covers_route(other, one) {
                        pending.push_back((to, next));
                    }
                }
            }
        }
        None
    }

    /// Reports `allow` if each of its callers is denied each of its requests.
    fn cancelled_allow(&mut self, allow: &'a Rule) -> Option<String> {
        let deny =
            self.covering_rule(RuleKind::Deny, allow, |deny| covers_conditions(deny, allow))?;
        let own = self.services.get(&allow.id.service).filter(|_| self.pattern_of(allow).is_none());
        let is_audited = own.is_some_and(|policy| policy.access == Some(AccessMode::Audit));
        if is_audited && !self.pattern_of(deny).is_some_and(PatternRule::is_mandatory) {
            return None;
        }
        Some(format!(
            "{}: {} allows nothing, because {} ({}) overrides it: a deny wins over every \
             allow, and traffic that no rule allows is denied anyway",
            allow.origin,
            self.id_of(allow),
            self.id_of(deny),
            deny.origin
        ))
    }

    /// Reports a conditional `allow` if all of its traffic is also allowed without conditions.
    fn bypassed_conditions(&mut self, allow: &'a Rule) -> Option<String> {
        // In an allow, `*` does not match a SPIFFE ID of another trust domain.
        let has_spiffe_id =
            allow.conditions()?.from.iter().any(|one| matches!(one, Source::Spiffe(_)));
        if has_spiffe_id || allow.mode == Mode::Audit {
            return None;
        }
        let other = self.covering_rule(RuleKind::Allow, allow, |one| one.conditions().is_none())?;
        Some(format!(
            "{}: the conditions of {} restrict nothing, because {} ({}) allows the same requests \
             without them: narrow or remove that rule",
            allow.origin,
            allow.id,
            self.id_of(other),
            other.origin
        ))
    }

    /// Returns the rule for a pattern whose template is `rule`, if there is one.
    fn pattern_of(&self, rule: &Rule) -> Option<&'a PatternRule> {
        self.patterns.iter().copied().find(|pattern| std::ptr::eq(&pattern.template, rule))
    }

    fn id_of(&self, rule: &Rule) -> String {
        self.pattern_of(rule).map_or_else(|| rule.id.to_string(), PolicyTable::id)
    }

    /// Returns the enforced rules of `kind` that apply wherever `allow` does.
    fn rules_beside(&mut self, kind: RuleKind, allow: &'a Rule) -> Option<Vec<&'a Rule>> {
        self.budget.spend(self.patterns.len())?;
        let pattern = self.pattern_of(allow);
        let own = self.rules.get(&(kind, &allow.id.service)).filter(|_| pattern.is_none());
        let wider = self.patterns.iter().copied().filter(|other| match pattern {
            Some(pattern) => other.services.covers(&pattern.services),
            None => other.services.matches(&allow.id.service),
        });
        let wider = wider.map(|other| &other.template);
        let wider = wider.filter(|rule| rule.id.kind == kind && rule.mode == Mode::Enforce);
        Some(own.into_iter().flatten().copied().chain(wider).collect())
    }

    /// Returns one of the eligible rules of `kind`, if together they match each request of each
    /// caller of `allow`.
    fn covering_rule(
        &mut self, kind: RuleKind, allow: &'a Rule, is_eligible: impl Fn(&Rule) -> bool,
    ) -> Option<&'a Rule> {
        let mut rules = Vec::new();
        let allow_size = conditions_size(allow);
        for rule in self.rules_beside(kind, allow)? {
            self.budget.spend(1 + conditions_size(rule) * allow_size)?;
            rules.extend((is_eligible(rule) && !self.narrowed.contains(&rule.id)).then_some(rule));
        }
        let every_request = [HttpMatch::default()];
        let requests = if allow.http.is_empty() { &every_request[..] } else { &allow.http[..] };
        let mut cause = None;
        for request in requests {
            let mut covering = Vec::new();
            for rule in rules.iter().copied() {
                let size: usize = rule.http.iter().map(request_size).sum();
                self.budget.spend(1 + size * request_size(request))?;
                if rule.http.is_empty() || rule.http.iter().any(|one| covers_request(one, request))
                {
                    covering.push(rule);
                }
            }
            for caller in allow.callers() {
                self.budget.spend(covering.iter().map(|rule| rule.callers().len()).sum())?;
                let rule =
                    covering.iter().copied().find(|rule| covers_caller(rule.callers(), caller))?;
                cause = cause.or(Some(rule));
            }
        }
        cause
    }
}

/// Describes the cycle that leads from `start` to `last` and back.
fn cycle_warning(
    route: &Route, start: &ServiceName, last: &ServiceName,
    reached_from: &BTreeMap<&ServiceName, &ServiceName>,
) -> String {
    let backwards = std::iter::successors(Some(last), |name| reached_from.get(*name).copied());
    let mut names: Vec<&str> = backwards.map(ServiceName::as_str).collect();
    names.reverse();
    format!(
        "{}: service.{start} has a route that is part of a cycle ({} -> {start}): traffic is \
         routed only once, so these services receive each other's traffic",
        route.origin,
        names.join(" -> ")
    )
}

fn route_size(route: &Route) -> usize {
    let matches = &route.matches;
    1 + matches.methods.len() + matches.headers.len() + matches.query.len() + matches.from.len()
}

fn request_size(request: &HttpMatch) -> usize {
    1 + request.methods.len() + request.headers.len()
}

fn conditions_size(rule: &Rule) -> usize {
    rule.conditions().map_or(0, |one| {
        one.user.len() + one.client.len() + one.claims.values().map(Vec::len).sum::<usize>()
    })
}
