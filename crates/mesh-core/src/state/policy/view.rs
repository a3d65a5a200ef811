//! Reads the policy, through the index if there is a current one.
//!
//! `MeshState` has no place for the index, so its methods scan the files. The methods of the same
//! names on `ClusterState` use the index, and give the same results.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Deref;

use crate::name::{Datacenter, ServiceName, SiteName};
use crate::policy::{
    AcmeProvider, Defaults, ExtensionKind, Issuer, PatternRule, PeerPolicy, PeerService,
    PolicyObject, Protocol, ProxyOptions, Rule, SamenessGroup, ServiceOptions, ServicePolicy, Site,
    SiteMode, SiteOptions, SpiffePolicy, UserSource, may_be_implicit_import,
};
use crate::replicated::policy_index::{PolicyIndex, Position, is_found};
use crate::state::{ClusterState, MeshState};

/// A state, with the index of its policy if there is one.
#[derive(Clone, Copy)]
pub(crate) struct PolicyView<'a> {
    pub(crate) state: &'a MeshState,
    index: Option<&'a PolicyIndex>,
}

impl<'a> PolicyView<'a> {
    /// Uses `index` only if it describes the policy of `state`.
    pub(crate) fn new(state: &'a MeshState, index: &'a PolicyIndex) -> Self {
        Self { state, index: Some(index).filter(|index| index.describes(&state.policy.files)) }
    }

    /// Returns the tables of type `T`: those of `service`, or all.
    pub(crate) fn tables<T: ExtensionKind + 'a>(
        self, service: Option<&ServiceName>,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.objects::<T>(service).filter_map(T::of)
    }

    /// Returns the sites of `gateway`, or all.
    pub(crate) fn sites(
        self, gateway: Option<&ServiceName>,
    ) -> impl Iterator<Item = &'a Site> + use<'a> {
        self.objects::<Site>(gateway).filter_map(|object| match object {
            PolicyObject::Site(site) => Some(&**site),
            _ => None,
        })
    }

    pub(crate) fn site(self, name: &SiteName) -> Option<&'a Site> {
        self.sites(None).find(|site| site.name == *name)
    }

    pub(crate) fn issuer(self, name: &ServiceName) -> Option<&'a Issuer> {
        self.objects::<Issuer>(Some(name)).find_map(|object| match object {
            PolicyObject::Issuer(issuer) => Some(issuer),
            _ => None,
        })
    }

    pub(crate) fn acme(self, name: &ServiceName) -> Option<&'a AcmeProvider> {
        self.objects::<AcmeProvider>(Some(name)).find_map(|object| match object {
            PolicyObject::Acme(provider) => Some(provider),
            _ => None,
        })
    }

    /// Returns the objects that hold the further keys of the rules and sites of `service`, and of
    /// the issuer and the ACME server with that name.
    pub(crate) fn companions(
        self, service: &ServiceName,
    ) -> impl Iterator<Item = &'a ServiceOptions> + use<'a> {
        self.objects::<ServiceOptions>(Some(service)).filter_map(|object| match object {
            PolicyObject::Options(table) => Some(table),
            _ => None,
        })
    }

    /// Returns the further keys of the rules and sites of `service`, and those of the issuers and
    /// ACME servers that it uses, with its `claim_headers`.
    pub(crate) fn access_options(self, service: &ServiceName) -> ProxyOptions {
        let own = self.options_or_default(service);
        let mut all =
            ProxyOptions { claim_headers: own.claim_headers.clone(), ..ProxyOptions::DEFAULT };
        all.exported_to = self.exported_to(service);
        for table in self.companions(service) {
            all.rules.extend(table.options.rules.clone());
            all.sites.extend(table.options.sites.clone());
        }
        let (mut issuers, mut acme) = (BTreeSet::new(), BTreeSet::new());
        for source in own.users.values() {
            if let UserSource::Jwt(jwt) = source {
                issuers.insert(&jwt.issuer);
            }
        }
        for site in self.sites(Some(service)) {
            issuers.extend(site.login.as_ref().map(|login| &login.issuer));
            if let SiteMode::Acme(name) = &site.mode {
                acme.insert(name);
            }
        }
        let tables = |names: BTreeSet<&'a ServiceName>| {
            names.into_iter().flat_map(move |name| self.companions(name))
        };
        all.issuers.extend(tables(issuers).flat_map(|table| table.options.issuers.clone()));
        all.acme.extend(tables(acme).flat_map(|table| table.options.acme.clone()));
        all
    }

    /// Returns the peers that `service` is exported to.
    pub(crate) fn exported_to(self, service: &ServiceName) -> BTreeSet<Datacenter> {
        let tables = self.tables::<PeerPolicy>(None).filter(|table| table.exports(service));
        let named = tables.filter(|_| self.state.is_exportable(service)).map(|table| &table.name);
        let members = self.group_sharing(service).into_iter().flat_map(|group| &group.members);
        let is_other = |name: &&_| self.state.mesh.iter().all(|mesh| mesh.datacenter != **name);
        named.chain(members.filter(is_other)).cloned().collect()
    }

    pub(crate) fn sameness_group(self) -> Option<&'a SamenessGroup> {
        let found = self.shared::<SamenessGroup>(std::iter::once(None));
        found.into_iter().find_map(|position| SamenessGroup::of(object_at(position)?))
    }

    pub(crate) fn spiffe(self) -> Option<&'a SpiffePolicy> {
        let found = self.shared::<SpiffePolicy>(std::iter::once(None));
        found.into_iter().find_map(|position| SpiffePolicy::of(object_at(position)?))
    }

    /// Returns the group, if `service` is one of its services.
    pub(crate) fn group_sharing(self, service: &ServiceName) -> Option<&'a SamenessGroup> {
        self.sameness_group().filter(|it| it.shares(service) && self.state.is_exportable(service))
    }

    /// Returns the service of a member of the group that `name` stands for.
    pub(crate) fn implicit_import(self, name: &ServiceName) -> Option<PeerService> {
        may_be_implicit_import(name).then(|| self.sameness_group()?.import(name)).flatten()
    }

    /// Returns the further keys of `site`.
    pub(crate) fn site_options(self, site: &Site) -> Option<&'a SiteOptions> {
        self.companions(&site.gateway).find_map(|table| table.options.sites.get(&site.name))
    }

    /// Returns the proxy options of `service`, or the defaults.
    pub(crate) fn options_or_default(self, service: &ServiceName) -> &'a ProxyOptions {
        static DEFAULT: ProxyOptions = ProxyOptions::DEFAULT;
        self.state.options(service).map_or(&DEFAULT, |table| &table.options)
    }

    pub(crate) fn defaults(self) -> Option<&'a Defaults> {
        let found = self.shared::<Defaults>(std::iter::once(None));
        found.into_iter().find_map(|position| Defaults::of(object_at(position)?))
    }

    /// Returns the further keys of `[defaults]`, if it sets any.
    pub(crate) fn default_options(self) -> Option<&'a ProxyOptions> {
        let found =
            self.shared::<ServiceOptions>([Some(ServiceName::whole_mesh().as_str())].into_iter());
        found.into_iter().find_map(|position| match object_at(position)? {
            PolicyObject::Options(keys) if keys.is_of_defaults() => Some(&keys.options),
            _ => None,
        })
    }

    pub(crate) fn effective_policy(self, service: &ServiceName) -> Option<Cow<'a, ServicePolicy>> {
        let own = self.state.service_policy(service);
        match self.defaults() {
            Some(defaults) => Some(Cow::Owned(defaults.apply(service, own))),
            None => own.map(Cow::Borrowed),
        }
    }

    pub(crate) fn pattern_rules(self, service: &ServiceName) -> Vec<(&'a PatternRule, u64)> {
        let mut rules = self.matching_rules(service);
        rules.retain(|(rule, _)| !self.is_exempt(service, rule));
        rules
    }

    /// Returns a mandatory rule that matches `service`, but does not apply to it.
    pub(crate) fn exemption(self, service: &ServiceName) -> Option<&'a PatternRule> {
        let mut rules = self.matching_rules(service).into_iter().map(|(rule, _)| rule);
        rules.find(|rule| self.is_exempt(service, rule))
    }

    fn matching_rules(self, service: &ServiceName) -> Vec<(&'a PatternRule, u64)> {
        let found = self.shared::<PatternRule>(super::shared::prefixes(service).map(Some));
        let rule = |at: Position<'a>| Some((PatternRule::of(object_at(at)?)?, at.0.version));
        let rules = found.into_iter().filter_map(rule);
        rules.filter(|(rule, _)| rule.services.matches(service)).collect()
    }

    /// A mandatory rule on requests spares a TCP service, which would otherwise keep an admin from
    /// denying a path everywhere. That needs policy of its own, because any host can register a
    /// name.
    fn is_exempt(self, service: &ServiceName, rule: &PatternRule) -> bool {
        let protocol = || self.effective_policy(service).and_then(|policy| policy.protocol);
        rule.mandatory
            && rule.denies_by_request()
            && self.state.policy.services.get(service).is_some_and(|entry| entry.has_policy())
            && !protocol().is_some_and(Protocol::is_http)
    }

    pub(crate) fn effective_rules(self, service: &ServiceName) -> Cow<'a, [(Rule, u64)]> {
        let own = self.state.policy.services.get(service).map_or(&[][..], |entry| &entry.rules);
        let inherited = self.pattern_rules(service);
        if inherited.is_empty() {
            return Cow::Borrowed(own);
        }
        let mut rules = own.to_vec();
        rules.extend(inherited.iter().map(|(rule, version)| (rule.for_service(service), *version)));
        rules.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
        Cow::Owned(rules)
    }

    fn objects<T>(
        self, key: Option<&ServiceName>,
    ) -> impl Iterator<Item = &'a PolicyObject> + use<'a, T> {
        let indexed = self.index.map(|index| index.find::<T>(key.map(ServiceName::as_str)));
        let scanned = self.index.is_none().then(|| {
            let key = key.cloned();
            let is_match =
                move |one: &&_| is_found::<T>(one, key.as_ref().map(ServiceName::as_str));
            self.state.policy_objects().filter(is_match)
        });
        indexed.into_iter().flatten().filter_map(object_at).chain(scanned.into_iter().flatten())
    }

    /// Returns at least the shared objects of type `T` that have one of `keys`: by file, and in
    /// each file from the last to the first, which is the order that the API shows.
    fn shared<'k, T>(self, keys: impl Iterator<Item = Option<&'k str>>) -> Vec<Position<'a>> {
        if !self.state.may_have_shared_policy() {
            return Vec::new();
        }
        let Some(index) = self.index else {
            let files = self.state.policy.files.values();
            let positions = files.flat_map(|active| {
                let (end, count) =
                    (active.file.objects.len(), active.file.shared_objects().count());
                (end - count..end).rev().map(move |position| (&**active, position))
            });
            return positions.collect();
        };
        let mut found: Vec<_> = keys.flat_map(|key| index.find::<T>(key)).collect();
        found.sort_by_key(|(active, position)| (&active.file.name, Reverse(*position)));
        found
    }
}

fn object_at((active, position): Position<'_>) -> Option<&PolicyObject> {
    active.file.objects.get(position)
}

impl Deref for PolicyView<'_> {
    type Target = MeshState;

    fn deref(&self) -> &MeshState {
        self.state
    }
}

impl MeshState {
    pub(crate) fn view(&self) -> PolicyView<'_> {
        PolicyView { state: self, index: None }
    }

    /// Returns every object of the active policy.
    pub fn policy_objects(&self) -> impl Iterator<Item = &PolicyObject> {
        self.policy.files.values().flat_map(|active| &active.file.objects)
    }

    /// Returns the active tables of type `T`. This scans the whole policy.
    pub fn tables<'a, T: ExtensionKind + 'a>(&'a self) -> impl Iterator<Item = &'a T> {
        self.policy_objects().filter_map(T::of)
    }

    /// Returns the active sites. This scans the whole policy.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        self.view().sites(None)
    }

    /// Returns the active `[defaults]`.
    pub fn defaults(&self) -> Option<&Defaults> {
        self.view().defaults()
    }

    /// Returns the settings of `service`, including those that it inherits from `[defaults]`.
    pub fn effective_policy(&self, service: &ServiceName) -> Option<Cow<'_, ServicePolicy>> {
        self.view().effective_policy(service)
    }

    /// Returns the rules whose pattern matches `service`, each with the version of its file.
    pub fn pattern_rules(&self, service: &ServiceName) -> Vec<(&PatternRule, u64)> {
        self.view().pattern_rules(service)
    }

    /// Returns the rules of `service`, including those from patterns, sorted by ID. Each has the
    /// version of its file.
    pub fn effective_rules(&self, service: &ServiceName) -> Cow<'_, [(Rule, u64)]> {
        self.view().effective_rules(service)
    }
}

impl ClusterState {
    pub(crate) fn view(&self) -> PolicyView<'_> {
        PolicyView::new(&self.core, &self.extensions.policy_index)
    }

    /// Brings the policy index up to date. Call it after decoding or replacing either part.
    pub fn update_index(&mut self) {
        self.extensions.policy_index.update(&self.core.policy.files);
    }

    /// Returns the active tables of type `T`.
    pub fn tables<'a, T: ExtensionKind + 'a>(&'a self) -> impl Iterator<Item = &'a T> {
        self.view().tables(None)
    }

    /// Returns the active tables of type `T` that apply to exactly `service`.
    pub fn tables_of<'a, T: ExtensionKind + 'a>(
        &'a self, service: &ServiceName,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.view().tables(Some(service))
    }

    /// Returns the active sites.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        self.view().sites(None)
    }

    /// See [`MeshState::defaults`].
    pub fn defaults(&self) -> Option<&Defaults> {
        self.view().defaults()
    }

    /// See [`MeshState::effective_policy`].
    pub fn effective_policy(&self, service: &ServiceName) -> Option<Cow<'_, ServicePolicy>> {
        self.view().effective_policy(service)
    }

    /// See [`MeshState::pattern_rules`].
    pub fn pattern_rules(&self, service: &ServiceName) -> Vec<(&PatternRule, u64)> {
        self.view().pattern_rules(service)
    }

    /// See [`MeshState::effective_rules`].
    pub fn effective_rules(&self, service: &ServiceName) -> Cow<'_, [(Rule, u64)]> {
        self.view().effective_rules(service)
    }
}
