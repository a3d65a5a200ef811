//! Judges how requests are treated on their new route, compared with their old one.

use std::collections::BTreeSet;

use super::service::{FAILURES_TOLERATED, capacity};
use super::{Review, TableCheck, loses};
use crate::api::PlanVerdict;
use crate::name::{SecretName, ServiceName};
use crate::plan::decider::Decider;
use crate::plan::judge;
use crate::plan::observed::Requests;
use crate::policy::{
    Abort, Cors, DirectResponse, Fault, Field, FieldChanges, HeaderChanges, Mirror, Mode,
    OptionsByRoute, PathMatch, Redirect, Resilience, Retry, RetryOn, RouteActions, RouteMatch,
    RouteOptions, UsageQuota,
};
use crate::recording::{DecisionStage, RecordTarget};
use crate::resource::{Backend, CompiledRoute, ServiceRoutes};
use crate::route::unless;
use crate::secret::SecretId;

/// The index of the route that stands for the requests that match no other.
const DEFAULT_ROUTE: u32 = u32::MAX;
/// The share of attempts that a timeout may end if they are retried.
const RETRIED_TIMEOUTS_TOLERATED: f64 = 0.05;
/// The headers that most applications or clients depend on.
const ESSENTIAL_HEADERS: [&str; 10] = [
    "accept",
    "access-control-allow-origin",
    "authorization",
    "content-encoding",
    "content-type",
    "cookie",
    "location",
    "set-cookie",
    "www-authenticate",
    "x-api-key",
];

/// Routes, the destination of the requests that match none, and the routes' further keys.
type RouteTable<'a> = (&'a ServiceRoutes, Option<&'a ServiceName>, &'a OptionsByRoute);

/// An old and a new route that may apply to the same requests.
pub(super) struct RoutePair<'a> {
    pub(super) check: TableCheck<'a>,
    pub(super) old: &'a CompiledRoute,
    pub(super) new: &'a CompiledRoute,
    /// The further keys of both.
    keys: [&'a RouteOptions; 2],
    /// The settings that the new route inherits, unless it belongs to a site.
    service: Option<&'a ServiceRoutes>,
}

pub(super) const SLOW_CLIENTS_RISK: &str = "slow clients would hold the application's workers";

/// Returns whether each of `others` is within one of `networks`.
pub(super) fn covers_all(
    networks: &[crate::intercept::Net], others: &[crate::intercept::Net],
) -> bool {
    others.iter().all(|other| networks.iter().any(|network| network.covers(other)))
}

impl Review<'_> {
    pub(super) fn routes(
        &self, table: &str, target: &RecordTarget, old: RouteTable<'_>, new: RouteTable<'_>,
    ) {
        let is_site = matches!(target.stage, DecisionStage::Site(_));
        let (olds, news) = (with_default(self.before, old), with_default(self.after, new));
        // No request goes past a route with the same conditions, or one without any.
        let reach = |route: &CompiledRoute, keys, others: &[CompiledRoute], other_keys| {
            let takes_all = |other: &CompiledRoute| {
                let is_skipped = |matcher| unless(keys, route.index).contains(matcher);
                (other.matches == route.matches || other.matches == RouteMatch::default())
                    && unless(other_keys, other.index).iter().all(is_skipped)
            };
            others.iter().position(takes_all).unwrap_or(usize::MAX)
        };
        let old_reaches =
            Vec::from_iter(news.iter().map(|route| reach(route, new.2, &olds, old.2)));
        let (old_keys, no_keys) = (old.2, RouteOptions::default());
        for (old_at, old) in olds.iter().enumerate() {
            let reachable = news
                .iter()
                .zip(&old_reaches)
                .take(reach(old, old_keys, &news, new.2).saturating_add(1));
            for (new_at, (route, old_reach)) in reachable.enumerate() {
                // The service's own review covers these.
                let is_passed_on =
                    is_site && old.index == DEFAULT_ROUTE && route.index == DEFAULT_ROUTE;
                if old_at > *old_reach || is_passed_on || !may_overlap(&old.matches, &route.matches)
                {
                    continue;
                }
                let earlier = olds.iter().take(old_at).chain(news.iter().take(new_at));
                let skips_nothing = |route: &CompiledRoute| {
                    [old_keys, new.2].iter().all(|keys| unless(keys, route.index).is_empty())
                };
                let by_path = earlier
                    .filter(|route| skips_nothing(route))
                    .map(|one| &one.matches)
                    .filter(|it| it.methods.is_empty() && is_plain(it));
                let services = BTreeSet::from_iter(old.backends.iter().map(|to| &to.service));
                let requests = Requests {
                    caller: is_site.then_some(&target.service),
                    shapes: vec![Vec::from(
                        [old, route].map(|it| (&*it.matches.methods, &it.matches.path)),
                    )],
                    other_paths: by_path.map(|matches| &matches.path).collect(),
                    is_rewritten: old.steering.rewrite.is_some(),
                    ..Requests::all(target.clone(), services.into_iter().collect())
                };
                let is_exact = [old, route]
                    .iter()
                    .all(|route| is_plain(&route.matches) && skips_nothing(route));
                let check = TableCheck { is_exact, ..self.check(table.to_owned(), requests) };
                let keys = [old_keys.get(&old.index), new.2.get(&route.index)];
                let keys = keys.map(|keys| keys.unwrap_or(&no_keys));
                let pair = RoutePair {
                    check,
                    old,
                    new: route,
                    keys,
                    service: (!is_site).then_some(new.0),
                };
                pair.check_all();
            }
        }
    }
}

/// Returns the routes and the default route, each with the fault that applies to it.
pub(super) fn with_default(
    state: &crate::state::ClusterState, (table, default, _): RouteTable<'_>,
) -> Vec<CompiledRoute> {
    let mut routes = table.routes.clone();
    let other = default.filter(|name| **name != table.service).and_then(|name| state.routes(name));
    let to = other.as_ref().unwrap_or(table);
    routes.extend(default.map(|_| CompiledRoute {
        index: DEFAULT_ROUTE,
        matches: RouteMatch::default(),
        backends: vec![Backend {
            service: to.service.clone(),
            id: to.id.clone(),
            subset: None,
            weight: 1,
        }],
        timeout_ms: to.timeout_ms,
        resilience: to.resilience.clone(),
        steering: RouteActions::default(),
        origin: to.origin.clone().unwrap_or_default(),
    }));
    for route in routes.iter_mut().filter(|route| route.steering.fault.is_none()) {
        route.steering.fault.clone_from(&table.fault);
    }
    routes
}

/// Returns whether the method and the path decide about `matches`.
fn is_plain(matches: &RouteMatch) -> bool {
    let RouteMatch { path: _, methods: _, headers, query, from } = matches;
    headers.is_empty() && query.is_empty() && from.is_empty()
}

fn may_overlap(one: &RouteMatch, other: &RouteMatch) -> bool {
    let shares_method = one.methods.iter().any(|method| other.methods.contains(method));
    let shares_path = match (&one.path, &other.path) {
        (PathMatch::Exact(path), matcher) | (matcher, PathMatch::Exact(path)) => {
            matcher.matches(path)
        }
        (PathMatch::Prefix(a), PathMatch::Prefix(b)) => {
            one.path.matches(b) || other.path.matches(a)
        }
        _ => true,
    };
    shares_path && (shares_method || one.methods.is_empty() || other.methods.is_empty())
}

impl RoutePair<'_> {
    /// Returns the name of `key` on the route, or on the service if the route `inherits` it.
    pub(super) fn key(&self, key: &str, inherits: impl FnOnce(&ServiceRoutes) -> bool) -> String {
        if self.new.index == DEFAULT_ROUTE || self.service.is_some_and(inherits) {
            return key.to_owned();
        }
        format!("route.{}.{key}", self.new.index)
    }

    fn own_key(&self, key: &str) -> String {
        self.key(key, |_| false)
    }

    /// Returns false if the record shows that no request has taken the old route.
    fn may_have_taken_old_route(&self) -> bool {
        let (review, target) = (self.check.review, &self.check.requests.target);
        review.targets.borrow_mut().insert(target.clone());
        let is_known = target.stage == DecisionStage::Route && review.seen.is_recorded(target);
        let routes =
            is_known.then(|| Decider::for_routes(review.before, &target.service)).flatten();
        let Some((routes, recorded)) = routes.zip(review.seen.history.get(target)) else {
            return true;
        };
        recorded.callers.iter().any(|(caller, kinds)| {
            let own = routes.for_caller(caller);
            let mut branches = kinds.keys().flat_map(|kind| own.branches(kind));
            branches.any(|branch| branch.effect.route == Some(self.old.index))
        })
    }

    fn check_all(&self) {
        let CompiledRoute {
            index: _,
            origin: _,
            matches: _,
            backends,
            timeout_ms: _,
            resilience: _,
            steering,
        } = self.new;
        let RouteActions { answer, rewrite, headers, cors, mirror, fault } = steering;
        let (check, old) = (&self.check, &self.old.steering);
        self.check_cors(old.cors.as_ref(), cors.as_ref());
        self.check_further_keys();
        if let Some(answer) = answer {
            return self.check_answer(answer);
        }
        self.check_resilience();
        self.check_repeats();
        self.check_headers(headers);
        fault.iter().for_each(|fault| self.check_fault(fault));
        let is_moved = rewrite.is_some() && self.old.matches.path != self.new.matches.path;
        let why = "the application would get other paths or host names";
        check.unknown(&self.own_key("rewrite"), *rewrite != old.rewrite || is_moved, why);
        let [old_keys, keys] = self.keys;
        let is_new =
            |one: &&Mirror| old.mirror.as_ref() != Some(one) && !old_keys.mirrors.contains(one);
        for mirror in mirror.iter().chain(&keys.mirrors).filter(is_new) {
            let service = mirror.service.as_ref().unwrap_or(&check.requests.target.service);
            let after = check.review.after;
            let is_limited = after.access(service).is_some_and(|access| !access.limits.is_empty())
                || mirror.service.is_some()
                    && after.tables_of::<UsageQuota>(service).next().is_some();
            self.check_mirrored_writes(mirror, service);
            let why = format!("the copies count against the limits of {service}");
            check.unknown(&self.own_key("mirror"), is_limited, &why);
        }
        let is_known = |to: &Backend| {
            let mut known = self.old.backends.iter().filter(|old| old.weight > 0);
            known.any(|old| (&old.service, &old.subset) == (&to.service, &to.subset))
        };
        let is_pinned =
            !self.old.backends.is_empty() && self.old.backends.iter().all(|to| to.subset.is_some());
        let is_switched = is_pinned
            && !backends.iter().any(|to| to.weight > 0 && (is_known(to) || to.subset.is_none()));
        let why = "all requests would go to instances that have had none of them; a rollout tries a few first";
        check.unknown(&self.own_key("to"), is_switched, why);
        // The record has only methods and path templates for what an instance has served.
        let matches = &self.old.matches;
        let is_unpinned = is_pinned
            && *matches != self.new.matches
            && (!is_plain(matches) || matches!(matches.path, PathMatch::Regex(_)))
            && backends.iter().any(|to| to.weight > 0 && !is_known(to))
            && self.may_have_taken_old_route();
        let why = "requests that a route has kept on a subset would also go to other instances";
        check.unknown(&self.own_key("to"), is_unpinned && !is_switched, why);
        for to in backends.iter().filter(|to| to.weight > 0 && !is_known(to)) {
            if self.old.backends.iter().all(|old| old.service != to.service || old.weight == 0) {
                self.check_new_destination(&to.service);
            }
            let Some(subset) = &to.subset else { continue };
            let is_empty = capacity(check.review.after, &to.service, subset) == 0;
            check.judge(&self.own_key("to"), is_empty, |traffic| {
                judge::failure(
                    traffic,
                    &format!("subset {subset} of {} has no usable instance", to.service),
                )
            });
        }
    }

    /// The requests add to those that the limits of `service` were chosen for.
    fn check_new_destination(&self, service: &ServiceName) {
        let after = self.check.review.after;
        let mut quotas = after.tables_of::<UsageQuota>(service);
        let has_guards = |routes: ServiceRoutes| {
            routes.resilience.circuit.is_some() || routes.resilience.adaptive
        };
        let is_limited = after.access(service).is_some_and(|access| !access.limits.is_empty())
            || quotas.any(|quota| quota.mode == Mode::Enforce)
            || after.routes(service).is_some_and(has_guards);
        let why = format!("the requests would count against the limits of {service}");
        self.check.unknown(&self.own_key("to"), is_limited, &why);
    }

    fn check_further_keys(&self) {
        let [
            old,
            RouteOptions {
                rewrite_path,
                redirect_prefix,
                redirect_port,
                cors_any_method,
                max_body_bytes,
                forwarded_prefix,
                uses_captures,
                rewrite_query,
                redirect_query,
                rewrites_responses,
                rewrites_redirects,
                buffer_requests,
                buffer_responses,
                allow_clients,
                deny_clients,
                // Replayed.
                unless: _,
                // Judged with the first.
                mirrors: _,
                #[cfg(test)]
                    sample_restriction: _,
                #[cfg(test)]
                    sample_setting: _,
            },
        ] = self.keys;
        let unknown = |key, is_risky, why| self.check.unknown(&self.own_key(key), is_risky, why);
        unknown(
            "rewrite",
            (rewrite_path, rewrite_query, uses_captures)
                != (&old.rewrite_path, &old.rewrite_query, &old.uses_captures),
            "the application would get other paths",
        );
        let is_moved = (redirect_prefix, redirect_port, redirect_query)
            != (&old.redirect_prefix, &old.redirect_port, &old.redirect_query);
        unknown("redirect", is_moved, "callers may not follow the redirect");
        unknown(
            "cors",
            old.cors_any_method && !cors_any_method,
            "browsers would allow fewer requests",
        );
        let is_lower = max_body_bytes.unwrap_or(u64::MAX) < old.max_body_bytes.unwrap_or(u64::MAX);
        self.check.judge(&self.own_key("max_body_size"), is_lower, |traffic| {
            judge::body_size(traffic, *max_body_bytes)
        });
        let is_changed = *rewrites_responses != old.rewrites_responses;
        unknown("rewrite.responses", is_changed, "clients would get other redirects and cookies");
        let is_changed = *rewrites_redirects != old.rewrites_redirects;
        unknown("rewrite.redirects", is_changed, "clients would get other redirects");
        let is_changed = *forwarded_prefix != old.forwarded_prefix;
        unknown("forwarded_prefix", is_changed, "the application would build other links");
        let is_changed = *buffer_requests != old.buffer_requests;
        self.check.judge(&self.own_key("buffer_requests"), is_changed, judge::buffering);
        let is_lost = *buffer_responses != old.buffer_responses && *buffer_responses != Some(true);
        unknown("buffer_responses", is_lost, SLOW_CLIENTS_RISK);
        let is_narrower = !allow_clients.is_empty()
            && (old.allow_clients.is_empty() || !covers_all(allow_clients, &old.allow_clients));
        unknown("allow_clients", is_narrower, "the addresses of clients are not recorded");
        let is_wider = !covers_all(&old.deny_clients, deny_clients);
        unknown("deny_clients", is_wider, "the addresses of clients are not recorded");
    }

    fn check_answer(&self, answer: &DirectResponse) {
        let old = self.old.steering.answer.as_ref();
        match answer {
            // An error status is replayed.
            DirectResponse::Respond(with) => self.check.unknown(
                &self.own_key("respond"),
                with.status < 400
                    && old != Some(answer)
                    && !matches!(old, Some(DirectResponse::Respond(old)) if old.status >= 400),
                "callers would get a fixed response",
            ),
            DirectResponse::Redirect(Redirect { scheme, host, path, status: _ }) => {
                let [_, keys] = self.keys;
                let path = path.as_ref().or(keys.redirect_prefix.as_ref());
                let is_same_path = keys.redirect_port.is_none()
                    && keys.redirect_query.is_none()
                    && !keys.uses_captures
                    && keys.unless.is_empty()
                    && path.is_none_or(|path| self.new.matches.path.matches(path));
                self.check.judge(&self.own_key("redirect"), old != Some(answer), |traffic| {
                    match scheme.is_none() && host.is_none() && is_same_path {
                        true => judge::failure(traffic, "the route redirects to itself"),
                        false => judge::unknown("callers may not follow the redirect"),
                    }
                });
            }
        }
    }

    fn check_resilience(&self) {
        let Resilience {
            per_try_timeout_ms,
            idle_timeout_ms,
            stream_timeout_ms,
            retry,
            hedge,
            // Judged for the service.
            outlier: _,
            circuit: _,
            adaptive: _,
        } = &self.new.resilience;
        let (check, old, timeout_ms) = (&self.check, &self.old.resilience, self.new.timeout_ms);
        let is_http =
            self.service.is_none_or(|service| service.protocol.unwrap_or_default().is_http());
        let key = self.key("timeout", |service| service.timeout_ms == timeout_ms);
        check.judge(&key, is_http && timeout_ms < self.old.timeout_ms, |traffic| {
            judge::timeout(traffic, timeout_ms, 0.0)
        });
        let retries_timeouts = |retry: &Option<Box<Retry>>| {
            retry
                .as_ref()
                .is_some_and(|retry| retry.attempts > 0 && retry.on.contains(&RetryOn::Timeout))
        };
        if let Some(ms) = *per_try_timeout_ms {
            let key =
                self.key("per_try_timeout", |of| of.resilience.per_try_timeout_ms == Some(ms));
            let is_stricter = ms < old.per_try_timeout_ms.unwrap_or(self.old.timeout_ms)
                || retries_timeouts(&old.retry) && !retries_timeouts(retry);
            let tolerated = if retries_timeouts(retry) { RETRIED_TIMEOUTS_TOLERATED } else { 0.0 };
            check.judge(&key, is_stricter, |traffic| judge::timeout(traffic, ms, tolerated));
        }
        let is_shorter =
            |new: Option<u64>, old: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
        let key = self.key("idle_timeout", |of| of.resilience.idle_timeout_ms == *idle_timeout_ms);
        check.judge(&key, is_shorter(*idle_timeout_ms, old.idle_timeout_ms), |traffic| {
            judge::idle(traffic, idle_timeout_ms.unwrap_or(u64::MAX))
        });
        let key =
            self.key("stream_timeout", |of| of.resilience.stream_timeout_ms == *stream_timeout_ms);
        let why = "the duration of responses and connections is not measured";
        check.unknown(&key, is_shorter(*stream_timeout_ms, old.stream_timeout_ms), why);
        let key = self.key("retry", |of| of.resilience.retry == *retry);
        check.judge(&key, retries_less(old.retry.as_deref(), retry.as_deref()), |traffic| {
            judge::while_failing(traffic, FAILURES_TOLERATED, "fewer would be retried")
        });
        let key = self.key("hedge", |of| of.resilience.hedge == *hedge);
        check.judge(&key, old.hedge.is_some() && *hedge != old.hedge, |traffic| {
            judge::while_failing(traffic, FAILURES_TOLERATED, "hedging may hide that")
        });
    }

    fn check_fault(&self, fault: &Fault) {
        let Fault { abort, delay, bandwidth, from } = fault;
        let key = self.key("fault", |service| service.fault.as_ref() == Some(fault));
        let (check, old) =
            (&self.check, self.old.steering.fault.as_ref().filter(|old| old.from == *from));
        let limited = |judgement: judge::Judgement| {
            let best = if from.is_empty() { PlanVerdict::Breaks } else { PlanVerdict::MayBreak };
            judgement.map(|(verdict, text)| (verdict.max(best), text))
        };
        if let Some(Abort { percent, status: _, grpc: _ }) = abort {
            let is_more =
                old.and_then(|old| old.abort.as_ref()).is_none_or(|old| old.percent < *percent);
            check.judge(&format!("{key}.abort"), is_more && u32::from(*percent) > 0, |traffic| {
                limited(judge::failure(
                    traffic,
                    &format!("{percent}% of the requests would be aborted"),
                ))
            });
        }
        if let Some(delay) = delay {
            let is_new = old.is_none_or(|old| old.delay.as_ref() != Some(delay));
            let old_ms = old
                .and_then(|old| old.delay.as_ref())
                .filter(|old| old.percent >= delay.percent)
                .map_or(0, |old| old.time_ms);
            let is_longer = delay.time_ms > old_ms && u32::from(delay.percent) > 0;
            check.judge(&format!("{key}.delay"), is_longer, |traffic| {
                check.review.delay(&check.requests.target, traffic, delay.time_ms - old_ms)
            });
            let left_ms = self.new.timeout_ms.saturating_sub(delay.time_ms);
            check.judge(
                &format!("{key}.delay"),
                is_new || self.new.timeout_ms < self.old.timeout_ms,
                |traffic| {
                    limited(judge::timeout(traffic, left_ms, 0.0)).map(|(verdict, text)| {
                        (verdict, format!("with the delay, requests may time out: {text}"))
                    })
                },
            );
        }
        let is_new = bandwidth.is_some() && old.is_none_or(|old| old.bandwidth != *bandwidth);
        check.unknown(&format!("{key}.bandwidth"), is_new, "slow transfers may time out");
    }

    fn check_headers(&self, new: &HeaderChanges) {
        let (check, old, request) = (&self.check, &self.old.steering.headers, &new.request);
        let known = Vec::from_iter(old.request.fields().filter_map(Field::secret));
        for name in request.fields().filter_map(Field::secret).filter(|name| !known.contains(name))
        {
            check.judge(&self.own_key("headers.request"), !self.has_secret(name), |traffic| {
                judge::failure(traffic, &format!("the secret {name} is not set for these requests"))
            });
        }
        check_header_changes(check, &self.own_key("headers"), old, new);
    }

    fn has_secret(&self, name: &SecretName) -> bool {
        let (secrets, id) = (self.check.review.seen.live.secrets(), SecretId::Named(name.clone()));
        let service = &self.check.requests.target.service;
        let mut all = secrets.iter().filter_map(|(_, entry)| entry.secret(&id));
        match self.service {
            Some(_) => all.any(|secret| secret.meta.send_to.contains(service)),
            None => secrets.get(service, &id).is_some(),
        }
    }

    fn check_cors(&self, old: Option<&Cors>, new: Option<&Cors>) {
        let Some(old) = old else {
            return self.check.judge(&self.own_key("cors"), new.is_some(), |traffic| {
                judge::unknown(
                    "the mesh would answer the preflight requests instead of the application",
                )
                .filter(|_| traffic.has_preflights)
            });
        };
        let narrows =
            |old: &[String], new: &[String]| loses(old, new) && !new.iter().any(|one| one == "*");
        let is_narrower = new.is_none_or(
            |Cors { origins, methods, headers, expose, credentials, max_age_s: _ }| {
                narrows(&old.origins, origins)
                    || loses(&old.methods, methods) && !self.keys[1].cors_any_method
                    || narrows(&old.headers, headers)
                    || narrows(&old.expose, expose)
                    || old.credentials && !credentials
            },
        );
        self.check.unknown(
            &self.own_key("cors"),
            is_narrower,
            "browsers would allow fewer requests",
        );
    }
}

/// Judges the change of `headers`, which is called `key`.
pub(super) fn check_header_changes(
    check: &TableCheck<'_>, key: &str, old: &HeaderChanges,
    HeaderChanges { request, response }: &HeaderChanges,
) {
    let (added, taken) = differences(&old.request, request);
    let is_essential = |name: &&str| ESSENTIAL_HEADERS.contains(name);
    if let Some(name) = taken.into_iter().chain(added.into_iter().filter(is_essential)).next() {
        let why = format!("the application may depend on {name}");
        check.unknown(&format!("{key}.request"), true, &why);
    }
    let (added, taken) = differences(&old.response, response);
    if let Some(name) = added.into_iter().chain(taken).find(is_essential) {
        check.unknown(&format!("{key}.response"), true, &format!("clients may depend on {name}"));
    }
}

/// Returns the headers that get a new value, and those that lose one.
fn differences<'a>(old: &'a FieldChanges, new: &'a FieldChanges) -> (Vec<&'a str>, Vec<&'a str>) {
    let FieldChanges { set: _, add: _, remove } = new;
    let only_in = |one: &'a FieldChanges, other: &'a FieldChanges| {
        one.fields().filter(move |field| other.fields().all(|it| it != *field)).map(Field::name)
    };
    let removed = remove.iter().filter(|name| !old.remove.contains(name)).map(|name| name.as_str());
    (only_in(new, old).collect(), only_in(old, new).chain(removed).collect())
}

fn retries_less(old: Option<&Retry>, new: Option<&Retry>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        // Without a policy, a request that reached no application is retried.
        return old.is_some() || new.is_some_and(|new| new.attempts == 0);
    };
    let Retry {
        attempts,
        on,
        backoff_ms,
        max_backoff_ms,
        budget_percent,
        unsafe_methods,
        replay_kib,
    } = new;
    *attempts < old.attempts
        || !on.is_superset(&old.on)
        || *backoff_ms > old.backoff_ms
        || *max_backoff_ms > old.max_backoff_ms
        || *budget_percent < old.budget_percent
        || old.unsafe_methods && !unsafe_methods
        || *replay_kib < old.replay_kib
}
