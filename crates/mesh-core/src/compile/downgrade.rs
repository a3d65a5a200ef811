//! Rewrites resources for agents below feature level 4.
//!
//! The result contains no value that such an agent cannot decode, and allows no request that the
//! original could reject. Most proxy options are safe to ignore, because they only let more through.

use std::net::IpAddr;

use crate::feature::{Feature, OlderAgent};
use crate::inspect::Inspector;
use crate::policy::keys::KeyTable;
use crate::policy::{
    AccessMode, DirectResponse, Discovery, ExternalHost, Field, ProxyOptions, Respond,
    RouteActions, RuleKind, Source,
};
use crate::resource::{CompiledRoute, ExternalService, ServiceAccess, ServiceRoutes};
use crate::state::PolicyOfService;

impl PolicyOfService {
    /// Returns whether its resources contain values that an older agent cannot decode. This is much
    /// cheaper than compiling them.
    pub fn needs_downgrade(&self) -> bool {
        self.feature().is_some()
    }

    /// Returns the newest feature that its objects use, if any is above level 3.
    pub(super) fn feature(&self) -> Option<Feature> {
        let features = (self.service.iter().filter_map(|policy| policy.feature()))
            .chain(self.rules.iter().filter_map(|(rule, _)| rule.feature()))
            .chain(self.limits.iter().filter_map(|(limit, _)| limit.feature()))
            .chain(self.external.iter().filter_map(|(external, _)| external.feature()));
        Feature::newest(features)
    }
}

impl ServiceAccess {
    /// Returns the rules for an older agent, or `None` if it can enforce these and `options`.
    pub fn for_older_agent(&self, options: &ProxyOptions) -> Option<Self> {
        // The application would trust a PROXY header or a credential that nobody has checked, or a
        // deny on a forwarding header would match nothing.
        let is_unenforceable =
            options.key_features().any(|one| one.older_agent() == OlderAgent::Denies)
                || Inspector::new(Some(self), None, options).restricts_by_forwarding_header();
        if !is_unenforceable && !self.needs_level_4() {
            return None;
        }
        let mut access = self.clone();
        access.downgrade_rules();
        if is_unenforceable {
            access.deny_all();
        }
        Some(access)
    }

    fn needs_level_4(&self) -> bool {
        self.has_conditions()
            || self.rules.iter().flat_map(|rule| &rule.from).any(Source::is_pattern)
    }

    /// Removes conditions and caller patterns. A pattern then allows nobody, and denies everybody.
    fn downgrade_rules(&mut self) {
        self.remove_conditions();
        for rule in &mut self.rules {
            if rule.id.kind == RuleKind::Deny && rule.from.iter().any(Source::is_pattern) {
                rule.from = vec![Source::Any];
            }
            rule.from.retain(|source| !source.is_pattern());
        }
        self.rules.retain(|rule| !rule.from.is_empty());
    }

    /// Resolves all conditions as for a request that has no user and no client address.
    fn remove_conditions(&mut self) {
        self.rules.retain(|rule| rule.id.kind == RuleKind::Deny || rule.conditions().is_none());
        for rule in &mut self.rules {
            if let Some(from) = rule.conditions().map(|conditions| conditions.from.clone()) {
                rule.from = from;
            }
        }
        for limit in &mut self.limits {
            limit.key.retain(|key| !key.needs_context());
        }
    }

    pub(super) fn deny_all(&mut self) {
        self.mode = AccessMode::Enforce;
        self.rules.clear();
    }
}

impl ServiceRoutes {
    /// Returns the routes for an older agent, or `None` if it can use these.
    pub fn for_older_agent(&self) -> Option<Self> {
        let has_newer_external = self.outside.as_ref().is_some_and(|external| {
            external.hosts.iter().any(ExternalHost::is_remote_only)
                || Discovery::of(&external.hosts).is_some()
                || external.access.needs_level_4()
        });
        if !has_newer_external && !self.routes.iter().any(|route| uses_secret(&route.steering)) {
            return None;
        }
        let body =
            "this route sets a header from a secret: upgrade the agent on the caller's host\n";
        let mut routes = self.clone();
        routes
            .routes
            .iter_mut()
            .filter(|route| uses_secret(&route.steering))
            .for_each(|route| make_unavailable(route, body));
        if let Some(external) = &mut routes.outside {
            downgrade_external(external);
        }
        Some(routes)
    }

    /// Returns a copy for display that released API clients can decode. A header from a secret has
    /// the value `<secret NAME>`.
    pub fn for_display(&self) -> Self {
        let mut routes = self.clone();
        for changes in routes.routes.iter_mut().map(|route| &mut route.steering.headers.request) {
            for field in changes.set.iter_mut().chain(&mut changes.add) {
                if let Some(secret) = field.secret()
                    && let Ok(shown) = Field::new(field.name(), &format!("<secret {secret}>"))
                {
                    *field = shown;
                }
            }
        }
        if let Some(external) = &mut routes.outside {
            remove_newer_values(external);
        }
        routes
    }
}

fn uses_secret(actions: &RouteActions) -> bool {
    actions.headers.request.fields().any(|field| field.secret().is_some())
}

/// Makes `route` respond with 503 and `body`.
pub(super) fn make_unavailable(route: &mut CompiledRoute, body: &str) {
    let respond = Respond { status: 503, body: body.to_owned(), headers: Vec::new() };
    route.backends.clear();
    route.steering =
        RouteActions { answer: Some(DirectResponse::Respond(respond)), ..RouteActions::default() };
}

/// An older agent cannot enforce remote-only hosts. It denies every caller, unless each such host is
/// an address or TLS verifies its name.
fn downgrade_external(external: &mut ExternalService) {
    if Discovery::of(&external.hosts).is_some() {
        // It has no backup endpoints, and cannot check what a discovered name resolves to.
        let mut endpoints = ExternalHost::endpoints(&external.hosts);
        let only_backups = endpoints.iter().all(|endpoint| endpoint.backup);
        endpoints.retain(|endpoint| only_backups || !endpoint.backup);
        external.hosts = endpoints.iter().map(|one| one.host.with_remote_only(true)).collect();
    }
    let verifies_name = external.tls.as_ref().is_some_and(|tls| tls.name.is_none());
    let mut remote_only = external.hosts.iter().filter(|host| host.is_remote_only());
    if !verifies_name && remote_only.any(|host| host.name().parse::<IpAddr>().is_err()) {
        external.access.deny_all();
    }
    remove_newer_values(external);
}

fn remove_newer_values(external: &mut ExternalService) {
    external.access.downgrade_rules();
    let hosts = ExternalHost::expand(&external.hosts);
    external.hosts = hosts.iter().map(|host| host.with_remote_only(false)).collect();
}
