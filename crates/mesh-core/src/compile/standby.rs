//! Compares the protection of a service with that of its standbys, so that a failover admits
//! nothing that the service refuses.

use std::collections::BTreeMap;

use crate::access::{AccessSummary, AuthorizeSummary, Weakness};
use crate::catalog::ServiceGlob;
use crate::feature::Feature;
use crate::hash::fnv1a;
use crate::name::{Datacenter, ServiceName};
use crate::path::Spellings;
use crate::policy::{Callers, FailoverBar, ProxyOptions, Source, UserSource};
use crate::state::ClusterState;

impl ClusterState {
    /// Returns the callers of `service` that may not use one of its standbys.
    pub(crate) fn failover_bars(&self, service: &ServiceName) -> Vec<FailoverBar> {
        let of_standby = |standby: &ServiceName| {
            let bar = |Weakness { callers, except, admitted, reason: _ }| FailoverBar {
                standby: standby.clone(),
                callers,
                except,
                is_loss: !admitted.is_empty(),
            };
            Vec::from_iter(self.weaknesses(service, standby).into_iter().map(bar))
        };
        self.standbys_of(service).iter().flat_map(of_standby).collect()
    }

    /// Returns the standby that stands in for `service`, as far as the servers know, for a client without
    /// an identity. One in a stale peer is the last resort.
    pub fn serving_standby(&self, service: &ServiceName) -> Option<ServiceName> {
        let is_usable = |name: &ServiceName| match self.import_of(name) {
            Some(_) => self.imported_endpoints(name).iter().any(|one| one.state.usable()),
            None => super::endpoints(self, name).endpoints.iter().any(|one| one.state.usable()),
        };
        let mut standbys = self.standbys_of(service);
        if standbys.is_empty() || is_usable(service) {
            return None;
        }
        let bars = self.failover_bars(service);
        standbys.retain(|to| is_usable(to) && !bars.iter().any(|bar| bar.takes_away(to)));
        let is_stale = |to: &ServiceName| {
            let peer = self.import_of(to).and_then(|import| self.peers().get(&import.peer));
            peer.is_some_and(|peer| peer.health.fault.is_some())
        };
        standbys.into_iter().min_by_key(is_stale)
    }

    /// Returns the ways in which `standby` admits more than `service`.
    pub(crate) fn weaknesses(&self, service: &ServiceName, standby: &ServiceName) -> Vec<Weakness> {
        let compare = || Some(self.protection(service)?.weaknesses_of(&self.protection(standby)?));
        self.supports(Feature::StandbyRules).then(compare).flatten().unwrap_or_default()
    }

    /// Returns whether a rule of `service` may allow a request of this mesh's `caller`.
    pub(crate) fn may_admit(&self, service: &ServiceName, caller: &ServiceName) -> bool {
        let (summary, id) = (self.protection(service), self.service_id(caller));
        summary.zip(id).is_none_or(|(summary, id)| summary.may_admit(&id))
    }

    /// Returns how `service` is protected from the callers of this mesh. An import that is not
    /// exported has neither rules nor endpoints.
    pub(crate) fn protection(&self, service: &ServiceName) -> Option<AccessSummary> {
        if self.import_of(service).is_none() {
            return self.access_summary(service, None);
        }
        let known = self.imported(service)?;
        let by_names = || AccessSummary::of_callers(&known.allowed, &known.denied);
        Some(known.access.as_deref().cloned().unwrap_or_else(by_names))
    }

    /// Summarizes the protection of `service` from the callers of `peer`, or else of this mesh.
    pub(crate) fn access_summary(
        &self, service: &ServiceName, peer: Option<&Datacenter>,
    ) -> Option<AccessSummary> {
        let (mut access, view) = (self.access(service)?, self.view());
        if let Some(peer) = peer {
            self.deny_local_ids(&mut access);
            access = access.for_peer(peer);
        }
        let (own, further) = (view.options_or_default(service), view.access_options(service));
        let describe = |source: &UserSource| {
            let text = self.describe_users(source, &further);
            match source {
                UserSource::Keys(_) => {
                    self.key_issuers(service).map(|it| format!("{text} of {it}")).collect()
                }
                // Only a gateway makes an assertion, so no client can bring that of another mesh.
                UserSource::Site(_)
                    if peer.is_some_and(|peer| !self.trusts_users_of(peer, service)) =>
                {
                    vec![format!("{text} of a peer")]
                }
                UserSource::Site(_) | UserSource::Jwt(_) => vec![text],
            }
        };
        let users: BTreeMap<_, Vec<_>> =
            own.users.iter().map(|(name, one)| (name, describe(one))).collect();
        let mesh = self.mesh.as_ref()?;
        let home = peer.unwrap_or(&mesh.datacenter);
        let callers_of = |source: &Source| match source {
            Source::Spiffe(id) if id.trust_domain != mesh.trust_domain => Vec::new(),
            source => callers_of(source, home),
        };
        let mut summary = AccessSummary::of_rules((&access, &further), &users, callers_of);
        summary.users = own.users.values().map(|one| self.describe_users(one, &further)).collect();
        let as_seen =
            |source: &Source| peer.map_or(Some(source.clone()), |peer| source.within(peer, false));
        let trusted = self.trusted_proxies(service);
        let trusted = trusted.iter().filter_map(as_seen);
        summary.trusted_proxies = trusted.flat_map(|source| callers_of(&source)).collect();
        let spellings = Spellings::NAMED
            .into_iter()
            .filter(|(_, one)| access.path_allows.and(*one) == access.path_allows);
        let spellings = spellings.map(|(name, _)| format!("{name} in path_allows"));
        let escapes = own.path_escapes.iter().map(|byte| format!("%{byte:02X} in path_allows"));
        let upgrades =
            own.upgrades.iter().map(|name| format!("{} in upgrades", name.to_ascii_lowercase()));
        summary.exceptions = spellings.chain(escapes).chain(upgrades).collect();
        summary.trusts_users = peer.is_none_or(|peer| self.trusts_users_of(peer, service));
        let has_keys = own.users.values().any(|source| matches!(source, UserSource::Keys(_)));
        summary.key_issuers = self.key_issuers(service).filter(|_| has_keys).collect();
        summary.claim_headers = own.claim_headers.keys().cloned().collect();
        summary.authorize = own.authorize.as_ref().map(|hook| AuthorizeSummary {
            fails_open: hook.fail_open,
            skipped_paths: own.unchecked_paths.clone(),
        });
        Some(summary)
    }

    /// Names the meshes whose API keys `service` accepts, as each of them would.
    fn key_issuers<'a>(&'a self, service: &'a ServiceName) -> impl Iterator<Item = String> + 'a {
        let peers = self.vouching_peers(service).filter_map(|peer| self.peers().get(peer));
        let peers = peers.map(|peer| (&peer.mesh.trust.trust_domain, &peer.mesh.trust.datacenter));
        let own = self.mesh.iter().map(|mesh| (&mesh.trust_domain, &mesh.datacenter));
        own.chain(peers).map(|(domain, datacenter)| format!("{domain} ({datacenter})"))
    }

    fn describe_users(&self, source: &UserSource, options: &ProxyOptions) -> String {
        match source {
            UserSource::Keys(set) => format!("the API keys {set}"),
            UserSource::Site(site) => format!("the login of site {site}"),
            UserSource::Jwt(jwt) => {
                let (issuer, keys) = (self.view().issuer(&jwt.issuer), options.issuer(&jwt.issuer));
                let urls = issuer.map(|issuer| &issuer.url).into_iter().chain(&keys.accept_issuers);
                let urls = Vec::from_iter(urls.map(String::as_str)).join(" or ");
                let any = if keys.require_audience == Some(false) { " or for nobody" } else { "" };
                let own_keys = keys
                    .jwks
                    .as_ref()
                    .map(|jwks| format!("the jwks {:016x}", fnv1a(jwks.trim().as_bytes())));
                let fetched = issuer
                    .and_then(|issuer| issuer.jwks_url.as_ref())
                    .map(|url| format!("the keys at {url}"));
                let claim =
                    keys.audience_claim.as_ref().map(|claim| format!("the audience in {claim}"));
                let further: String = [own_keys, fetched, claim]
                    .into_iter()
                    .flatten()
                    .map(|one| format!(", with {one}"))
                    .collect();
                format!("JWTs of {urls} for {}{any}{further}", jwt.audience)
            }
        }
    }
}

/// Returns the callers in the datacenter `home` that `source` names.
fn callers_of(source: &Source, home: &Datacenter) -> Vec<Callers> {
    let named = |text: &str| text.parse::<ServiceGlob>().ok().map(Callers::Services);
    let is_home = |dc: Option<&Datacenter>| dc.is_none_or(|dc| dc == home);
    let callers = match source {
        Source::Any => return named("*").into_iter().chain([Callers::Node(None)]).collect(),
        Source::Service { service, dc } => named(service.as_str()).filter(|_| is_home(dc.as_ref())),
        Source::Pattern { services, dc } => {
            is_home(dc.as_ref()).then(|| Callers::Services(services.clone()))
        }
        Source::Node(node) => Some(Callers::Node(Some(node.clone()))),
        Source::Spiffe(id) if is_home(id.datacenter()) => match id.as_service() {
            Some((_, service)) => named(service.as_str()),
            None => id.as_node().map(|node| Callers::Node(Some(node.clone()))),
        },
        Source::Spiffe(_) | Source::Conditional(_) => None,
    };
    Vec::from_iter(callers)
}

#[cfg(test)]
mod tests;
