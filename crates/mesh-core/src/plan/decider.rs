//! One decision of one policy version, evaluated on recorded kinds instead of requests.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use crate::compile::site_routes;
use crate::identity::SpiffeId;
use crate::name::Datacenter;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{
    AccessMode, DirectResponse, Mode, PathMatch, ProxyOptions, RouteActions, RuleKind, Site,
};
use crate::recording::{Condition, Matcher, Matchers, RequestKind};
use crate::resource::ServiceAccess;
use crate::resource::{CompiledRoute, ServiceRoutes};
use crate::state::ClusterState;

/// The access rules or the routes of a service or site.
#[derive(Debug)]
pub(super) struct Decider {
    pub(super) matchers: Matchers,
    /// One for each matcher. An audited rule has none.
    effects: Vec<Option<Effect>>,
    default: Effect,
    pub(super) is_http: bool,
    /// The service's identity, and the rules for each peer that it is exported to. `None` for routes.
    peers: Option<(SpiffeId, BTreeMap<Datacenter, Decider>)>,
}

/// What happens to a request, and which rule or route causes it.
#[derive(Debug)]
pub(super) struct Effect {
    pub(super) action: Action,
    pub(super) description: String,
    /// How long one attempt may take, or 0.
    pub(super) timeout_ms: u64,
    /// The index of the route, if it is one.
    pub(super) route: Option<u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Allow,
    /// The request is denied, rejected as invalid, or has no destination.
    Fail,
    Route(Box<Forwarding>),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Forwarding {
    /// Each destination with its share in millionths, sorted.
    pub(super) backends: Vec<(ServiceName, Option<SubsetName>, u64)>,
    pub(super) actions: RouteActions,
    /// The part of the path that `actions` replaces.
    pub(super) rewritten: PathMatch,
}

/// An effect that applies if all of `conditions` hold and no earlier branch applies.
pub(super) struct Branch<'a> {
    pub(super) conditions: Vec<&'a Condition>,
    pub(super) effect: &'a Effect,
}

/// A [`Decider`] reduced to the matchers of one caller.
pub(super) struct CallerDecider<'a> {
    decider: &'a Decider,
    matchers: Vec<(usize, &'a Matcher)>,
    default: &'a Effect,
}

pub(super) const WHOLE_SHARE: u64 = 1_000_000;

impl Decider {
    pub(super) fn for_access(state: &ClusterState, service: &ServiceName) -> Option<Self> {
        let (access, routes) = (state.access(service)?, state.routes(service)?);
        let options = options(state, service);
        let of = |access: &ServiceAccess| Self::of_rules(access, &routes, &options);
        let peers =
            options.exported_to.iter().map(|peer| (peer.clone(), of(&access.for_peer(peer))));
        Some(Self { peers: Some((access.id.clone(), peers.collect())), ..of(&access) })
    }

    fn of_rules(access: &ServiceAccess, routes: &ServiceRoutes, options: &ProxyOptions) -> Self {
        let deny = |reason: &str| match access.mode {
            AccessMode::Enforce => Effect::new(Action::Fail, format!("denied {reason}")),
            AccessMode::Audit => Effect::new(Action::Allow, "allowed by audit mode"),
        };
        let rules = access.rules.iter().map(|rule| {
            (rule.mode == Mode::Enforce).then(|| match rule.id.kind {
                RuleKind::Allow => Effect::new(Action::Allow, format!("allowed by {}", rule.id)),
                RuleKind::Deny => deny(&format!("by {}", rule.id)),
            })
        });
        Self {
            peers: None,
            matchers: Matchers::for_access(access, Some(routes), options),
            effects: [Some(Effect::rejected())].into_iter().chain(rules).collect(),
            default: deny("because no rule allows it"),
            is_http: access.protocol.unwrap_or_default().is_http(),
        }
    }

    pub(super) fn for_routes(state: &ClusterState, service: &ServiceName) -> Option<Self> {
        Some(Self::routing(state, &state.routes(service)?, Some(service)))
    }

    pub(super) fn for_site(state: &ClusterState, site: &Site) -> Option<Self> {
        let routes = site_routes(state.view(), site)?;
        let mut decider = Self::routing(state, &routes, site.to.as_ref());
        if let Some(keys) = state.view().site_options(site) {
            let options = state.view().options_or_default(&site.gateway);
            decider.matchers = Matchers::for_site(&routes, &keys.routes, options);
        }
        Some(decider)
    }

    fn routing(
        state: &ClusterState, routes: &ServiceRoutes, default: Option<&ServiceName>,
    ) -> Self {
        let effects = [Effect::rejected()].into_iter().chain(routes.routes.iter().map(Effect::of));
        let default = default.map(|service| {
            let backends = vec![(service.clone(), None, WHOLE_SHARE)];
            let action = Action::Route(Box::new(Forwarding { backends, ..Forwarding::default() }));
            let timeout_ms = routes.resilience.per_try_timeout_ms.unwrap_or(routes.timeout_ms);
            Effect { timeout_ms, ..Effect::new(action, format!("sent to {service}")) }
        });
        Self {
            matchers: Matchers::for_routes(
                routes,
                state.view().options_or_default(&routes.service),
            ),
            effects: effects.map(Some).collect(),
            default: default.unwrap_or_else(|| Effect::new(Action::Fail, "not served")),
            is_http: routes.protocol.unwrap_or_default().is_http(),
            peers: None,
        }
    }

    pub(super) fn for_caller(&self, caller: &SpiffeId) -> CallerDecider<'_> {
        static NOT_EXPORTED: LazyLock<Effect> =
            LazyLock::new(|| Effect::new(Action::Fail, "denied because it is not exported"));
        let own = self.peers.as_ref().and_then(|(id, all)| Some(all.get(caller.peer_of(id)?)));
        match own.unwrap_or(Some(self)) {
            Some(decider) => CallerDecider {
                decider,
                matchers: decider.matchers.for_caller(caller),
                default: &decider.default,
            },
            None => CallerDecider { decider: self, matchers: Vec::new(), default: &NOT_EXPORTED },
        }
    }

    /// Returns `kind` as this policy sees it, if it was recorded under another protocol.
    pub(super) fn view<'a>(&self, kind: &'a RequestKind) -> Cow<'a, RequestKind> {
        match (self.is_http, kind.is_connection()) {
            (true, false) | (false, true) => Cow::Borrowed(kind),
            (false, false) => Cow::Owned(RequestKind::default()),
            (true, true) => {
                let request =
                    RequestKind { method: "GET".into(), path: "/".into(), ..kind.clone() };
                Cow::Owned(request.fold(RequestKind::FOLDS))
            }
        }
    }

    /// Returns whether both treat every request alike.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        let peers =
            |one: &Self| one.peers.as_ref().map(|(_, all)| Vec::from_iter(all.keys().cloned()));
        self.default.action == other.default.action
            && self.enforced().eq(other.enforced())
            && peers(self) == peers(other)
    }

    /// Returns whether a request that passes here might fail under `next`, whatever was recorded.
    pub(super) fn may_be_narrowed_by(&self, next: &Self) -> bool {
        // Whether `other` lacks a rule or route of `one` that has the outcome `fails`.
        let lacks = |one: &Self, other: &Self, fails: bool| {
            one.enforced().skip(1).filter(|(_, action)| action.fails() == fails).any(|(ours, _)| {
                let mut others = other.enforced().skip(1);
                !others.any(|(theirs, action)| action.fails() == fails && theirs.includes(ours))
            })
        };
        let passes_by_default = !self.default.action.fails();
        self.may_pass()
            && (lacks(next, self, true)
                || !next.destinations().is_subset(&self.destinations())
                || next.default.action.fails() && (passes_by_default || lacks(self, next, false)))
    }

    /// Returns whether any request at all can pass.
    pub(super) fn may_pass(&self) -> bool {
        !self.default.action.fails() || self.enforced().any(|(_, action)| !action.fails())
    }

    /// Returns the services that requests are sent to, each of which has its own access rules.
    pub(super) fn destinations(&self) -> BTreeSet<&ServiceName> {
        let actions = self.enforced().map(|(_, action)| action).chain([&self.default.action]);
        let backends = actions.flat_map(|action| match action {
            Action::Route(route) => route.backends.as_slice(),
            Action::Allow | Action::Fail => &[],
        });
        backends.map(|(service, ..)| service).collect()
    }

    fn enforced(&self) -> impl Iterator<Item = (&Matcher, &Action)> {
        let all = self.matchers.all().iter().zip(&self.effects);
        all.filter_map(|(matcher, effect)| Some((matcher, &effect.as_ref()?.action)))
    }
}

impl<'a> CallerDecider<'a> {
    /// Returns what may happen to a request of `kind`. The last branch has no conditions.
    pub(super) fn branches(&self, kind: &RequestKind) -> Vec<Branch<'a>> {
        let (kind, mut branches) = (self.decider.view(kind), Vec::new());
        for &(index, matcher) in &self.matchers {
            let Some(Some(effect)) = self.decider.effects.get(index) else { continue };
            for conditions in matcher.undecided(&kind) {
                let is_final = conditions.is_empty();
                branches.push(Branch { conditions, effect });
                if is_final {
                    return branches;
                }
            }
        }
        branches.push(Branch { conditions: Vec::new(), effect: self.default });
        branches
    }
}

impl Action {
    /// Returns whether the mesh responds with an error.
    pub(super) fn fails(&self) -> bool {
        match self {
            Self::Allow => false,
            Self::Fail => true,
            Self::Route(route) => {
                matches!(&route.actions.answer, Some(DirectResponse::Respond(r)) if r.status >= 400)
            }
        }
    }
}

impl Effect {
    fn new(action: Action, description: impl Into<String>) -> Self {
        Self { action, description: description.into(), timeout_ms: 0, route: None }
    }

    fn rejected() -> Self {
        Self::new(Action::Fail, "rejected with 400 for the spelling of its path or method")
    }

    fn of(route: &CompiledRoute) -> Self {
        let used = || route.backends.iter().filter(|backend| backend.weight > 0);
        let total: u64 = used().map(|backend| u64::from(backend.weight)).sum();
        let share = |weight| u64::from(weight) * WHOLE_SHARE / total;
        let mut backends: Vec<_> =
            used().map(|to| (to.service.clone(), to.subset.clone(), share(to.weight))).collect();
        backends.sort();
        let actions = route.steering.clone();
        let rewrites = actions.rewrite.as_ref().is_some_and(|to| to.path_prefix.is_some());
        let rewritten = if rewrites { route.matches.path.clone() } else { PathMatch::Any };
        let forwarding = Forwarding { backends, actions, rewritten };
        let description = forwarding.describe(route.index);
        let timeout_ms = route.resilience.per_try_timeout_ms.unwrap_or(route.timeout_ms);
        Self {
            action: Action::Route(Box::new(forwarding)),
            description,
            timeout_ms,
            route: Some(route.index),
        }
    }
}

impl Forwarding {
    fn describe(&self, index: u32) -> String {
        let RouteActions { answer, rewrite, headers, cors, mirror, fault } = &self.actions;
        let backends = self.backends.iter().map(|(service, subset, share)| {
            let subset = subset.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
            match *share {
                WHOLE_SHARE => format!("{service}{subset}"),
                share => format!("{service}{subset} {}%", (share / 100) as f64 / 100.0),
            }
        });
        let result = match answer {
            Some(DirectResponse::Redirect(to)) => format!("redirected with {}", to.status),
            Some(DirectResponse::Respond(with)) => format!("answered with {}", with.status),
            None => format!("sent to {}", backends.collect::<Vec<_>>().join(", ")),
        };
        let keys = [
            (rewrite.is_some(), "rewrite"),
            (!headers.request.is_empty() || !headers.response.is_empty(), "headers"),
            (cors.is_some(), "cors"),
            (mirror.is_some(), "mirror"),
            (fault.is_some(), "fault"),
        ];
        let keys: Vec<_> = keys.iter().filter(|(is_set, _)| *is_set).map(|(_, key)| *key).collect();
        let keys = if keys.is_empty() { String::new() } else { format!(" ({})", keys.join(", ")) };
        format!("{result} by route[{index}]{keys}")
    }
}

/// Returns the options of `service`, with those of its rules, sites and providers.
pub(super) fn options(state: &ClusterState, service: &ServiceName) -> ProxyOptions {
    let mut all = state.view().options_or_default(service).clone();
    state.view().access_options(service).move_access_part(&mut all);
    all.trusted_proxies = state.trusted_proxies(service);
    all.transparent = state.transparency(service);
    all.egress = state.egress(service).cloned().map(Box::new);
    all
}
