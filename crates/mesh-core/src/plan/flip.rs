//! Decides whether two policies treat the requests of one recorded kind differently.

use std::collections::{BTreeMap, BTreeSet};

use super::decider::{Action, Branch, Decider, Effect, Forwarding};
use crate::api::{FlipImpact, RequestFlip};
use crate::compile;
use crate::identity::SpiffeId;
use crate::name::{ServiceName, SubsetName};
use crate::policy::PathMatch;
use crate::recording::{Condition, RequestKind, shape};
use crate::state::ClusterState;

/// Beyond this many pairs of branches, every pair counts as possible.
const PAIRS_MAX: usize = 1_024;

/// How the outcome of a kind changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flip {
    pub(super) impact: FlipImpact,
    /// What the record does not show. Empty if the flip is definite.
    pub(super) depends_on: BTreeSet<String>,
    pub(super) before: String,
    pub(super) after: String,
}

/// Compares the branches of one kind under two policies, and returns the worst possible change.
pub(super) fn compare(
    (before, after): (&[Branch<'_>], &[Branch<'_>]), caller: &SpiffeId, kind: &RequestKind,
    (old, new): &mut (Destinations<'_>, Destinations<'_>),
) -> Option<Flip> {
    let is_same = |(a, b): (&Branch<'_>, &Branch<'_>)| {
        a.effect.action == b.effect.action && a.conditions == b.conditions
    };
    if before.len() == after.len() && before.iter().zip(after).all(is_same) {
        return None;
    }
    let mut flip_of = |(before, after): (&Effect, &Effect)| {
        let impact = match (before.action.fails(), after.action.fails()) {
            _ if before.action == after.action => return None,
            (false, true) => FlipImpact::Breaks,
            (true, false) => FlipImpact::Allows,
            (true, true) | (false, false) => FlipImpact::Reroutes,
        };
        let (from, to) = (before.description.clone(), after.description.clone());
        let mut flip = Flip { impact, depends_on: BTreeSet::new(), before: from, after: to };
        if let (Action::Route(from), Action::Route(to)) = (&before.action, &after.action)
            && !before.action.fails()
            && let Some((reason, is_certain)) = new.failure(to, Some(from), caller, kind)
        {
            let failed = old.failure(from, None, caller, kind).map(|(_, is_certain)| is_certain);
            if failed != Some(true) {
                flip.impact = FlipImpact::Breaks;
                flip.after += &reason;
                if !is_certain || failed.is_some() {
                    flip.depends_on.insert(RequestFlip::DESTINATION.to_owned());
                }
            }
        }
        Some(flip)
    };
    let flips: Vec<_> = possible_pairs(before, after).into_iter().map(&mut flip_of).collect();
    let mut worst = flips.iter().flatten().min()?.clone();
    let agrees = |flip: &Flip| flip.impact == worst.impact && flip.depends_on == worst.depends_on;
    if !flips.iter().all(|flip| flip.as_ref().is_some_and(agrees)) {
        let conditions = before.iter().chain(after).flat_map(|branch| &branch.conditions);
        worst.depends_on.extend(conditions.map(|condition| condition.subject()));
    }
    Some(worst)
}

/// Returns the pairs of effects that one request can have. A condition that both policies have is
/// undecided in the same way for both.
pub(super) fn possible_pairs<'a>(
    before: &[Branch<'a>], after: &[Branch<'a>],
) -> Vec<(&'a Effect, &'a Effect)> {
    let mut pairs = Vec::new();
    if before.len().saturating_mul(after.len()) > PAIRS_MAX {
        let effects = |branches: &[Branch<'a>]| {
            let mut effects: Vec<_> = branches.iter().map(|branch| branch.effect).collect();
            effects.dedup_by(|a, b| a.action == b.action);
            effects
        };
        let after = effects(after);
        for old in effects(before) {
            pairs.extend(after.iter().map(|new| (old, *new)));
        }
        return pairs;
    }
    for (old_index, old) in before.iter().enumerate() {
        for (new_index, new) in after.iter().enumerate() {
            // No condition is negated, so it is enough to try with only these being true.
            let holds =
                |one: &&Condition| old.conditions.contains(one) || new.conditions.contains(one);
            let mut earlier = before.iter().take(old_index).chain(after.iter().take(new_index));
            if !earlier.any(|branch| branch.conditions.iter().all(holds)) {
                pairs.push((old.effect, new.effect));
            }
        }
    }
    pairs
}

/// Follows rerouted requests to their destinations under one policy.
pub(super) struct Destinations<'a> {
    state: &'a ClusterState,
    access: BTreeMap<ServiceName, Option<Decider>>,
    has_instances: BTreeMap<(ServiceName, Option<SubsetName>), bool>,
}

impl<'a> Destinations<'a> {
    pub(super) fn new(state: &'a ClusterState) -> Self {
        Self { state, access: BTreeMap::new(), has_instances: BTreeMap::new() }
    }

    /// Returns why requests on `route` may fail, and whether all of them do. What the `previous`
    /// route delivered in the same form is skipped, because its destination has recorded it.
    fn failure(
        &mut self, route: &Forwarding, previous: Option<&Forwarding>, caller: &SpiffeId,
        kind: &RequestKind,
    ) -> Option<(String, bool)> {
        let known = previous.map_or(&[][..], |previous| &previous.backends);
        let is_same_form = previous.is_some_and(|previous| {
            previous.rewritten == route.rewritten
                && previous.actions.rewrite == route.actions.rewrite
                && previous.actions.headers.request == route.actions.headers.request
        });
        let (mut reason, mut is_certain) = (None, true);
        for (service, subset, _) in &route.backends {
            let is_known = known.iter().any(|to| (&to.0, &to.1) == (service, subset));
            let failure = if !is_known && !self.has_instances(service, subset.as_ref()) {
                // A fallback may still serve the request.
                Some((", which has no instance".to_owned(), false))
            } else if is_same_form && known.iter().any(|to| to.0 == *service) {
                None
            } else {
                self.denial(service, caller, &forwarded(route, kind))
            };
            is_certain &= failure.as_ref().is_some_and(|(_, is_certain)| *is_certain);
            reason = reason.or(failure.map(|(reason, _)| reason));
        }
        reason.map(|reason| (reason, is_certain))
    }

    fn denial(
        &mut self, service: &ServiceName, caller: &SpiffeId, kind: &RequestKind,
    ) -> Option<(String, bool)> {
        if let Some(import) = self.state.import(service) {
            return Some((format!(", where {} decides", import.peer), false));
        }
        let decider = self.access.entry(service.clone());
        let decider =
            decider.or_insert_with(|| Decider::for_access(self.state, service)).as_ref()?;
        let branches = decider.for_caller(caller).branches(kind);
        let denial = branches.iter().rfind(|branch| branch.effect.action.fails())?;
        let reason = format!(", then at {service} {}", denial.effect.description);
        Some((reason, branches.iter().all(|branch| branch.effect.action.fails())))
    }

    fn has_instances(&mut self, service: &ServiceName, subset: Option<&SubsetName>) -> bool {
        *self.has_instances.entry((service.clone(), subset.cloned())).or_insert_with(|| {
            let endpoints = compile::endpoints(self.state, service).endpoints;
            endpoints.iter().any(|one| subset.is_none_or(|subset| one.subsets.contains(subset)))
                || self.state.import(service).is_some()
                || endpoints.is_empty()
                    && self.state.counterparts(service).iter().any(|to| {
                        let mut all = self.state.imported_endpoints(to).iter();
                        self.state.standbys_of(service).contains(to)
                            && all
                                .any(|one| subset.is_none_or(|subset| one.subsets.contains(subset)))
                    })
                || self.state.routes(service).is_some_and(|to| to.outside.is_some())
        })
    }
}

/// Returns `kind` as the destination of `route` receives it.
pub(super) fn forwarded(route: &Forwarding, kind: &RequestKind) -> RequestKind {
    let rewrite = route.actions.rewrite.as_ref().filter(|_| !kind.is_connection());
    let Some(mut path) = rewrite.and_then(|to| to.splice(&route.rewritten, &kind.path)) else {
        return kind.clone();
    };
    // A mask hides where the prefix ends.
    if matches!(route.rewritten, PathMatch::Prefix(_)) && !route.rewritten.matches(&kind.path) {
        path = format!("/{}", shape::REST);
    }
    RequestKind { path: path.into(), facts: Vec::new(), ..kind.clone() }
}
