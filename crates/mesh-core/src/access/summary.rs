//! What a service admits, in a form that can be compared with another service, even in another mesh.
//!
//! The comparison is conservative. It may find a weakness where differently written rules have the
//! same effect, but never misses one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ClaimPatterns, claim_patterns};
use crate::catalog::ServiceGlob;
use crate::identity::SpiffeId;
use crate::intercept::Net;
use crate::name::UserSourceName;
use crate::policy::text::print_match;
use crate::policy::{
    AccessMode, Callers, Claims, HttpMatch, Mode, PathMatch, ProxyOptions, RuleKind, Source,
};
use crate::resource::{CompiledRule, ServiceAccess};

/// The protection of one service against the callers of one mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessSummary {
    pub(crate) allows: Vec<Clause>,
    pub(crate) denies: Vec<Clause>,
    /// The credentials that it verifies, each described without the names of local tables.
    pub(crate) users: BTreeSet<String>,
    /// The headers that it fills from claims, and so keeps clients from sending.
    pub(crate) claim_headers: BTreeSet<String>,
    pub(crate) authorize: Option<AuthorizeSummary>,
    /// The callers whose forwarding headers it believes.
    pub(crate) trusted_proxies: Vec<Callers>,
    /// What its settings let past rules for HTTP, such as an escape in a path.
    pub(crate) exceptions: BTreeSet<String>,
    /// Whether it accepts the logins and API keys of the callers' mesh.
    pub(crate) trusts_users: bool,
    /// The meshes whose API keys it accepts, if it accepts any.
    pub(crate) key_issuers: BTreeSet<String>,
}

/// How much an authorization service checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AuthorizeSummary {
    pub(crate) fails_open: bool,
    pub(crate) skipped_paths: Vec<String>,
}

/// One rule with at most one of its `http` entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Clause {
    /// The rule's ID.
    rule: String,
    pub(crate) callers: Vec<Callers>,
    pub(crate) http: Option<HttpMatch>,
    /// The credentials of which the user needs one, or `None` if there need be no user.
    users: Option<BTreeSet<String>>,
    claims: Claims,
    patterns: ClaimPatterns,
    client: Vec<Net>,
}

/// A way in which a standby admits more than its service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Weakness {
    pub(crate) callers: Vec<Callers>,
    pub(crate) except: Vec<Callers>,
    /// Those of the affected callers that the service admits.
    pub(crate) admitted: Vec<Callers>,
    /// What the standby does, as in "it REASON".
    pub(crate) reason: String,
}

impl AccessSummary {
    /// The most clauses that a peer is told of.
    pub(crate) const CLAUSES_MAX: usize = 2048;

    /// Summarizes the rules in `access` for the callers that `callers_of` finds in a source. `users`
    /// describes each entry of `[service.NAME.users]`.
    pub(crate) fn of_rules(
        (access, options): (&ServiceAccess, &ProxyOptions),
        users: &BTreeMap<&UserSourceName, Vec<String>>,
        callers_of: impl Fn(&Source) -> Vec<Callers>,
    ) -> Self {
        let mut summary = Self::default();
        if access.mode == AccessMode::Audit {
            let (rule, callers) = ("audit mode".to_owned(), callers_of(&Source::Any));
            summary.allows.push(Clause { rule, callers, ..Clause::default() });
            return summary;
        }
        for rule in access.rules.iter().filter(|rule| rule.mode == Mode::Enforce) {
            let sources = rule.conditions().map_or(&rule.from, |all| &all.from);
            let callers: Vec<_> = sources.iter().flat_map(&callers_of).collect();
            let clause = Clause { callers, ..Clause::conditions_of(rule, options, users) };
            let list = match rule.id.kind {
                _ if clause.callers.is_empty() => continue,
                RuleKind::Allow => &mut summary.allows,
                RuleKind::Deny => &mut summary.denies,
            };
            let with_http =
                |http: &HttpMatch| Clause { http: Some(http.clone()), ..clause.clone() };
            list.extend(rule.http.iter().map(with_http));
            list.extend(rule.http.is_empty().then_some(clause));
        }
        summary
    }

    /// Summarizes a service of which only the names of its callers are known.
    pub(crate) fn of_callers(allowed: &[ServiceGlob], denied: &[ServiceGlob]) -> Self {
        let clause = |globs: &[ServiceGlob]| Clause {
            rule: "a rule that its mesh does not describe".to_owned(),
            callers: globs.iter().cloned().map(Callers::Services).collect(),
            ..Clause::default()
        };
        Self { allows: vec![clause(allowed)], denies: vec![clause(denied)], ..Self::default() }
    }

    pub(crate) fn trusts_proxy(&self, caller: &SpiffeId) -> bool {
        self.trusted_proxies.iter().any(|callers| callers.contains(caller))
    }

    pub(crate) fn clauses(&self) -> usize {
        self.allows.len() + self.denies.len()
    }

    /// Returns the ways in which `standby` may admit a request that this service refuses.
    pub(crate) fn weaknesses_of(&self, standby: &Self) -> Vec<Weakness> {
        let reached = callers_in(&standby.allows, |_| true);
        let shut_out = callers_in(&standby.denies, Clause::is_total);
        let weakness = |callers: Vec<Callers>, mut except: Vec<Callers>, reason: String| {
            except.extend(shut_out.iter().cloned());
            let affected = |among: &[Callers]| -> Vec<Callers> {
                let mut all = intersection(&intersection(&callers, &reached), among);
                all.retain(|one| !except.iter().any(|other| other.covers(one)));
                all
            };
            let (callers, admitted) =
                (affected(&reached), affected(&callers_in(&self.allows, |_| true)));
            (!callers.is_empty()).then_some(Weakness { callers, except, admitted, reason })
        };
        let of_checks = self.missing_check(standby).map(|why| (reached.clone(), Vec::new(), why));
        let of_allows = standby.allows.iter().map(|theirs| {
            let except = callers_in(&self.allows, |ours| ours.covers(theirs));
            (theirs.callers.clone(), except, format!("admits more by {}", theirs.describe()))
        });
        let of_denies = self.denies.iter().map(|ours| {
            let except = callers_in(&standby.denies, |theirs| theirs.covers(ours));
            (ours.callers.clone(), except, format!("has no deny rule like {}", ours.describe()))
        });
        let (ours, theirs) = (&self.trusted_proxies, &standby.trusted_proxies);
        let denies_clients = self.denies.iter().any(|clause| !clause.client.is_empty());
        let of_proxies =
            [(theirs, ours)].into_iter().chain(denies_clients.then_some((ours, theirs)));
        let of_proxies = of_proxies.map(|(trusted, except)| {
            (trusted.clone(), except.clone(), "has other trusted_proxies".to_owned())
        });
        let all = of_checks.into_iter().chain(of_allows).chain(of_denies).chain(of_proxies);
        all.filter_map(|(callers, except, reason)| weakness(callers, except, reason)).collect()
    }

    /// Returns a check of all requests that `standby` lacks.
    fn missing_check(&self, standby: &Self) -> Option<String> {
        if let Some(users) = self.users.difference(&standby.users).next() {
            return Some(format!("does not verify users by {users}"));
        }
        if let Some(header) = self.claim_headers.difference(&standby.claim_headers).next() {
            return Some(format!("lets clients send {header}, which claim_headers protects here"));
        }
        let inspects = self.allows.iter().chain(&self.denies).any(|clause| clause.http.is_some());
        let exception = standby.exceptions.difference(&self.exceptions).next();
        if let Some(exception) = exception.filter(|_| inspects || self.authorize.is_some()) {
            return Some(format!("has {exception}"));
        }
        let ours = self.authorize.as_ref()?;
        let checks_as_much = standby.authorize.as_ref().is_some_and(|theirs| {
            (ours.fails_open || !theirs.fails_open)
                && theirs.skipped_paths.iter().all(|path| ours.skipped_paths.contains(path))
        });
        (!checks_as_much).then(|| "has no authorize that checks as much".to_owned())
    }
}

impl Clause {
    fn conditions_of(
        rule: &CompiledRule, options: &ProxyOptions, users: &BTreeMap<&UserSourceName, Vec<String>>,
    ) -> Self {
        let patterns = claim_patterns(options, &rule.id).clone();
        let (listed, claims, client) = rule
            .conditions()
            .map(|all| (all.user.clone(), all.claims.clone(), all.client.clone()))
            .unwrap_or_default();
        let needs_user = !(listed.is_empty() && claims.is_empty() && patterns.is_empty());
        let accepted = users.iter().filter(|(name, _)| listed.is_empty() || listed.contains(name));
        let users = needs_user.then(|| accepted.flat_map(|(_, texts)| texts.clone()).collect());
        Self { rule: rule.id.to_string(), users, claims, patterns, client, ..Self::default() }
    }

    fn describe(&self) -> String {
        match &self.http {
            Some(http) => {
                format!("{} {}", self.rule, print_match(&http.methods, &http.path, &http.headers))
            }
            None => self.rule.clone(),
        }
    }

    /// Returns whether it depends on the end user or the client address.
    pub(crate) fn has_conditions(&self) -> bool {
        self.users.is_some() || !self.client.is_empty()
    }

    /// Returns whether it matches every request of its callers.
    pub(crate) fn is_total(&self) -> bool {
        self.covers(&Self::default())
    }

    /// Returns whether it matches every request that `other` matches, whoever the caller is.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let http = match (&self.http, &other.http) {
            (Some(ours), Some(theirs)) => covers_http(ours, theirs),
            (ours, _) => ours.is_none(),
        };
        let users = match (&self.users, &other.users) {
            (Some(ours), Some(theirs)) => theirs.is_subset(ours),
            (ours, _) => ours.is_none(),
        };
        let has_claim = |(name, ours): (&String, &Vec<String>)| {
            other.claims.get(name).is_some_and(|theirs| theirs.iter().all(|one| ours.contains(one)))
        };
        http && users
            && self.claims.iter().all(has_claim)
            && self.patterns.iter().all(|(name, ours)| other.patterns.get(name) == Some(ours))
            && allows_all_of(&self.client, &other.client)
    }
}

fn covers_http(ours: &HttpMatch, theirs: &HttpMatch) -> bool {
    let path = match (&ours.path, &theirs.path) {
        (PathMatch::Any, _) => true,
        (PathMatch::Prefix(_), PathMatch::Exact(path) | PathMatch::Prefix(path)) => {
            ours.path.matches(path)
        }
        (one, other) => one == other,
    };
    path && allows_all_of(&ours.methods, &theirs.methods)
        && ours.headers.iter().all(|header| theirs.headers.contains(header))
}

/// Compares two lists of alternatives, of which an empty one allows everything.
fn allows_all_of<T: PartialEq>(ours: &[T], theirs: &[T]) -> bool {
    ours.is_empty() || !theirs.is_empty() && theirs.iter().all(|one| ours.contains(one))
}

fn callers_in(clauses: &[Clause], is_wanted: impl Fn(&Clause) -> bool) -> Vec<Callers> {
    let wanted = clauses.iter().filter(|clause| is_wanted(clause));
    Vec::from_iter(wanted.flat_map(|clause| clause.callers.clone()).collect::<BTreeSet<_>>())
}

/// Two patterns overlap only if one covers the other.
fn intersection(one: &[Callers], other: &[Callers]) -> Vec<Callers> {
    let within = |all: &[Callers], inner: &Callers| all.iter().any(|outer| outer.covers(inner));
    let first = one.iter().filter(|callers| within(other, callers));
    let both = first.chain(other.iter().filter(|callers| within(one, callers)));
    Vec::from_iter(both.cloned().collect::<BTreeSet<_>>())
}

#[cfg(any(test, feature = "testing"))]
impl AccessSummary {
    /// Returns a summary in which every field is set.
    pub(crate) fn sample() -> Self {
        use crate::policy::{HeaderMatch, ValueMatch};
        use crate::testing::name;
        let text = || "a".to_owned();
        let http = HttpMatch {
            methods: vec![name("GET")],
            path: PathMatch::Prefix("/a".to_owned()),
            headers: Vec::from_iter(HeaderMatch::new("a", "b")),
        };
        let clause = Clause {
            rule: text(),
            callers: vec![Callers::Services(name("*")), Callers::Node(Some(name("a")))],
            http: Some(http),
            users: Some([text()].into()),
            claims: [(text(), vec![text()])].into(),
            patterns: [(text(), ValueMatch::Present)].into(),
            client: vec![name("10.0.0.0/8")],
        };
        Self {
            allows: vec![clause.clone()],
            denies: vec![clause],
            users: [text()].into(),
            claim_headers: [text()].into(),
            trusted_proxies: vec![Callers::Node(None)],
            exceptions: [text()].into(),
            trusts_users: true,
            key_issuers: [text()].into(),
            authorize: Some(AuthorizeSummary { fails_open: true, skipped_paths: vec![text()] }),
        }
    }
}
