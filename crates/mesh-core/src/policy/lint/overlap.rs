//! Warnings about objects that defeat each other: a shadowed route, an allow rule that deny rules
//! cancel, and routes that form a cycle.
//!
//! These checks compare pairs of objects, and servers run them on users' input. Their work is
//! therefore bounded, and a warning says where they stopped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use super::coverage::{covers_caller, covers_request, covers_route};
use crate::name::ServiceName;
use crate::policy::{HttpMatch, Mode, PolicyObject, Route, Rule, RuleKind, ServicePolicy};

/// The maximum number of comparisons of names, methods and paths in one run.
const COMPARISONS_MAX: usize = 20_000_000;
/// The cost of following one route target, in comparisons.
const LOOKUP_COST: usize = 32;

/// Compares objects with the rest of the policy.
pub(super) struct OverlapFinder<'a> {
    services: BTreeMap<&'a ServiceName, &'a ServicePolicy>,
    /// The enforced deny rules of each service.
    denies: BTreeMap<&'a ServiceName, Vec<&'a Rule>>,
    budget: Budget,
}

/// The comparisons that are left, or `None` once there were too many.
struct Budget(Option<usize>);

impl Budget {
    /// Takes `cost` comparisons. Returns `None` if there are not enough.
    fn spend(&mut self, cost: usize) -> Option<()> {
        self.0 = self.0?.checked_sub(cost);
        self.0.map(drop)
    }
}

impl<'a> OverlapFinder<'a> {
    /// Indexes `context`, which is all known policy.
    pub(super) fn new(context: &[&'a PolicyObject]) -> Self {
        let budget = Budget(Some(COMPARISONS_MAX));
        let mut finder = Self { services: BTreeMap::new(), denies: BTreeMap::new(), budget };
        for object in context.iter().copied() {
            match object {
                PolicyObject::Service(policy) if !policy.routes.is_empty() => {
                    finder.services.insert(&policy.service, policy);
                }
                PolicyObject::Rule(rule)
                    if rule.id.kind == RuleKind::Deny && rule.mode == Mode::Enforce =>
                {
                    finder.denies.entry(&rule.id.service).or_default().push(rule);
                }
                _ => {}
            }
        }
        finder
    }

    /// Returns the warnings about `object`.
    pub(super) fn warnings(&mut self, object: &'a PolicyObject) -> Vec<String> {
        if self.budget.0.is_none() {
            return Vec::new();
        }
        let mut warnings = Vec::new();
        match object {
            PolicyObject::Service(policy) => {
                for (index, route) in policy.routes.iter().enumerate() {
                    let shadowed = self.shadowed_route(policy, index, route);
                    warnings.extend(shadowed.or_else(|| self.route_cycle(&policy.service, route)));
                }
            }
            PolicyObject::Rule(rule) if rule.id.kind == RuleKind::Allow => {
                warnings.extend(self.cancelled_allow(rule));
            }
            _ => {}
        }
        if self.budget.0.is_none() {
            warnings.push(format!(
                "{}: from here on, the policy is too large to check for shadowed routes, route \
                 cycles and cancelled allow rules: run `mesh lint` on fewer files",
                object.origin()
            ));
        }
        warnings
    }

    fn shadowed_route(
        &mut self, policy: &ServicePolicy, index: usize, route: &Route,
    ) -> Option<String> {
        for earlier in policy.routes.iter().take(index) {
            self.budget.spend(route_size(earlier) * route_size(route))?;
            if covers_route(&earlier.matches, &route.matches) {
                return Some(format!(
                    "{}: service.{} has a route that is never used, because the route at line {} \
                     matches all of its traffic first: put the more specific route first",
                    route.origin, policy.service, earlier.origin.line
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
    fn cancelled_allow(&mut self, allow: &Rule) -> Option<String> {
        let denies = self.denies.get(&allow.id.service)?;
        let every_request = [HttpMatch::default()];
        let requests = if allow.http.is_empty() { &every_request[..] } else { &allow.http[..] };
        let mut cause = None;
        for request in requests {
            let mut covering = Vec::new();
            for deny in denies.iter().copied() {
                let size: usize = deny.http.iter().map(request_size).sum();
                self.budget.spend(1 + size * request_size(request))?;
                if deny.http.is_empty() || deny.http.iter().any(|one| covers_request(one, request))
                {
                    covering.push(deny);
                }
            }
            for caller in &allow.from {
                self.budget.spend(covering.iter().map(|deny| deny.from.len()).sum())?;
                let deny =
                    covering.iter().copied().find(|deny| covers_caller(&deny.from, caller))?;
                cause = cause.or(Some(deny));
            }
        }
        cause.map(|deny| {
            format!(
                "{}: {} allows nothing, because {} ({}) overrides it: a deny wins over every \
                 allow, and traffic that no rule allows is denied anyway",
                allow.origin, allow.id, deny.id, deny.origin
            )
        })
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
