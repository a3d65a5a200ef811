//! Tracks sites, issuers and ACME providers, which the per-service index does not store.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Files;
use super::delta::changed_objects;
use crate::name::ServiceName;
use crate::policy::{PolicyObject, SiteMode, TableScope, UserSource};
use crate::state::MeshState;

/// An object that the compiled edge resource of another service can depend on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Dependency<'a> {
    Service(&'a str),
    Site(&'a str),
    Issuer(&'a str),
    Acme(&'a str),
}

impl MeshState {
    /// Raises the revision of every service whose edge resource may differ from what it was with
    /// the files `before`.
    pub(in crate::state) fn mark_edge_dependents(&mut self, before: &Files) {
        self.mark_shared_dependents(before);
        self.mark_exported(before);
        let after = self.policy.files.clone();
        let (mut changed, mut dependents) = (BTreeSet::new(), BTreeSet::new());
        for object in changed_objects(before, &after) {
            changed.extend(as_dependency(object));
            if let (PolicyObject::Extension(_), TableScope::Service(service)) =
                (object, object.scope())
            {
                dependents.insert(service);
            }
            if let PolicyObject::Site(site) = object {
                dependents.insert(&site.gateway);
            }
        }
        for object in after.values().flat_map(|active| &active.file.objects) {
            if dependencies(object).iter().any(|one| changed.contains(one)) {
                dependents.insert(object.service());
            }
        }
        for service in dependents {
            self.mark_policy_modified(service);
        }
    }

    /// Raises the revision of the resources of `service`, without making it exist as a service.
    pub(in crate::state) fn mark_policy_modified(&mut self, service: &ServiceName) {
        let entry = self.policy.services.entry(service.clone()).or_default();
        Arc::make_mut(entry).modified = self.revision;
        self.evict_services_without_policy();
    }
}

/// Returns whether the per-service index covers `object`.
pub(super) fn is_indexed(object: &PolicyObject) -> bool {
    !matches!(
        object,
        PolicyObject::Site(_)
            | PolicyObject::Issuer(_)
            | PolicyObject::Acme(_)
            | PolicyObject::Extension(_)
    ) && object.added_table().is_none()
        && !object.is_shared()
        && !matches!(object, PolicyObject::Options(table) if !(table.options.issuers.is_empty() && table.options.acme.is_empty()))
}

/// Returns whether validating `object` needs files that the index does not lead to.
pub(super) fn has_cross_references(object: &PolicyObject) -> bool {
    match object {
        PolicyObject::Options(table) => {
            !table.options.users.is_empty()
                || table.added.is_some()
                || table.options.failover.is_some()
                || table.options.authorize.is_some()
                || table.options.further_mirrors().next().is_some()
        }
        other => !is_indexed(other),
    }
}

/// Returns whether `object` belongs to one of `services`, or is a site or hook that calls one.
pub(super) fn involves(object: &PolicyObject, services: &BTreeSet<&ServiceName>) -> bool {
    let calls_one = match object {
        PolicyObject::Site(site) => site.destinations().any(|to| services.contains(to)),
        PolicyObject::Options(table) => {
            let mirrored = table.options.further_mirrors().filter_map(|one| one.service.as_ref());
            let hook = table.options.authorize.iter().map(|hook| &hook.service);
            hook.chain(mirrored).chain(table.options.standbys()).any(|to| services.contains(to))
        }
        _ => false,
    };
    calls_one || services.contains(object.service())
}

fn as_dependency(object: &PolicyObject) -> Option<Dependency<'_>> {
    match object {
        PolicyObject::Service(policy) => Some(Dependency::Service(policy.service.as_str())),
        PolicyObject::Site(site) => Some(Dependency::Site(site.name.as_str())),
        PolicyObject::Issuer(issuer) => Some(Dependency::Issuer(issuer.name.as_str())),
        PolicyObject::Acme(provider) => Some(Dependency::Acme(provider.name.as_str())),
        PolicyObject::Rule(_)
        | PolicyObject::Limit(_)
        | PolicyObject::External(_)
        | PolicyObject::Options(_)
        | PolicyObject::Extension(_) => None,
    }
}

fn dependencies(object: &PolicyObject) -> Vec<Dependency<'_>> {
    let mut found = Vec::new();
    if let PolicyObject::Site(site) = object {
        found.extend(site.login.iter().map(|login| Dependency::Issuer(login.issuer.as_str())));
        if let SiteMode::Acme(provider) = &site.mode {
            found.push(Dependency::Acme(provider.as_str()));
        }
        // Routes inherit settings from their destinations.
        if !site.routes.is_empty() {
            found.extend(site.destinations().map(|to| Dependency::Service(to.as_str())));
        }
    } else if let PolicyObject::Options(table) = object {
        found.extend(table.options.users.values().filter_map(|source| match source {
            UserSource::Jwt(jwt) => Some(Dependency::Issuer(jwt.issuer.as_str())),
            UserSource::Site(site) => Some(Dependency::Site(site.as_str())),
            UserSource::Keys(_) => None,
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use crate::command::{CommandKind, EndTrial1, Outcome};
    use crate::compile::{self, EdgeIndex};
    use crate::policy::text;
    use crate::resource::ResourceKey;
    use crate::testing::{TestRng, World, admin, file, files, name, with_confirmation};

    /// The alternative texts of each file. They refer to the other files.
    const FILES: [[&str; 2]; 5] = [
        ["issuer.corp.url = 'https://a.example'", "issuer.corp.url = 'https://b.example'"],
        [
            "acme.ca = { directory = 'https://a.example', accept_terms = true }",
            "acme.ca = { directory = 'https://b.example', accept_terms = true }",
        ],
        ["service.web.protocol = 'http'", "service.web = { protocol = 'http', timeout = '1s' }"],
        [
            "[site.shop]\ngateway = 'edge'\nhosts = ['a.example']\ntls.acme = 'ca'\nto = 'web'\n\
             login = { issuer = 'corp', client = 'shop' }",
            "[site.shop]\ngateway = 'other'\nhosts = ['a.example']\ntls.secret = 'cert'\n\
             [[site.shop.route]]\nto = [{ service = 'web' }]",
        ],
        [
            "[service.api]\nprotocol = 'http'\nusers.staff = { site = 'shop' }",
            "[service.api]\nprotocol = 'http'\nusers.jwt = { issuer = 'corp', audience = 'api' }\n\
             authorize = { service = 'web', by = 'forward', path = '/check' }",
        ],
    ];

    /// Applies `command`, and asserts that no edge resource changes without a new revision.
    fn apply(world: &mut World, command: CommandKind) -> bool {
        let before = world.state.clone();
        let outcome = world.apply(&admin(), command);
        for service in ["edge", "other", "api"].map(name::<super::ServiceName>) {
            let key = ResourceKey::Access(service.clone());
            let [old, new] = [&before, &world.state].map(|state| {
                (EdgeIndex::new(state).edge(state, &service), compile::modified(state, &key))
            });
            assert!(old.0 == new.0 || old.1 < new.1, "{old:?} became {new:?}");
        }
        !matches!(outcome, Outcome::Rejected(_))
    }

    #[test]
    fn references_are_checked_and_dependents_get_a_new_revision() {
        let (mut world, mut rng, mut rejected) = (World::new(), TestRng(3), 0);
        world.level(4);
        for step in 0..400 {
            let number = rng.pick(&["0", "1", "2", "3", "4"]);
            let [one, two] = FILES[name::<usize>(number)];
            let new = file(number, &format!("{}\n# {step}", rng.pick(&[one, two, ""])));
            let mut all: Vec<_> =
                world.state.policy.files.values().map(|old| old.file.clone()).collect();
            all.retain(|old| old.name != new.name);
            all.push(new.clone());
            let is_applied = apply(&mut world, with_confirmation(files(vec![new], &[]), 60_000));
            assert_eq!(is_applied, text::check(&all).is_empty(), "step {step}");
            rejected += usize::from(!is_applied);
            let end = EndTrial1 { version: world.state.policy.version, keep: rng.below(4) > 0 };
            assert_eq!(apply(&mut world, CommandKind::EndTrial1(end)), is_applied);
        }
        assert!((20..300).contains(&rejected), "{rejected} were rejected");
        assert!(["corp", "ca"].iter().all(|one| !world.state.policy.services.contains_key(*one)));
    }
}
