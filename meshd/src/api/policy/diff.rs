//! Computes the diff of a policy apply, and warnings about likely mistakes in it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::{Datacenter, NodeName, ServiceName};
use mesh_core::policy::{
    ExtensionKind, PatternRule, PolicyFile, PolicyObject, Source, TableScope, lint, text,
};
use mesh_core::policy::{PeerPolicy, SamenessGroup};
use mesh_core::state::MeshState;

pub(super) const DIFF_WARNINGS_MAX: usize = 50;

/// The sorted IDs of the added, changed and removed policy objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Diff {
    pub(super) added: Vec<String>,
    pub(super) changed: Vec<String>,
    pub(super) removed: Vec<String>,
}

/// Returns how `after` differs from `before`. An object that only moved within or between files
/// counts as unchanged.
pub(super) fn diff<'a>(
    before: impl Iterator<Item = &'a PolicyFile>, after: impl Iterator<Item = &'a PolicyFile>,
) -> Diff {
    let (before, after) = (texts_by_id(before), texts_by_id(after));
    let added = after.keys().filter(|id| !before.contains_key(*id)).cloned().collect();
    let removed = before.keys().filter(|id| !after.contains_key(*id)).cloned().collect();
    let changed = after.iter().filter(|(id, text)| before.get(*id).is_some_and(|b| b != *text));
    Diff { added, changed: changed.map(|(id, _)| id.clone()).collect(), removed }
}

fn texts_by_id<'a>(files: impl Iterator<Item = &'a PolicyFile>) -> BTreeMap<String, String> {
    files
        .flat_map(|file| &file.objects)
        .map(|object| (object.id(), text::print(std::slice::from_ref(object))))
        .collect()
}

/// Returns warnings about likely mistakes in the files: unknown names, matches on headers that are
/// stripped, and settings that have no effect.
pub(super) fn warnings(state: &MeshState, files: &[PolicyFile]) -> Vec<String> {
    let declared: BTreeSet<&ServiceName> = files
        .iter()
        .flat_map(|file| &file.objects)
        .filter_map(|object| match object {
            PolicyObject::Service(policy) => Some(&policy.service),
            PolicyObject::External(external) => Some(&external.service),
            PolicyObject::Rule(_)
            | PolicyObject::Limit(_)
            | PolicyObject::Options(_)
            | PolicyObject::Site(_)
            | PolicyObject::Issuer(_)
            | PolicyObject::Acme(_)
            | PolicyObject::Extension(_) => None,
        })
        .collect();
    let local_datacenter = state.mesh.as_ref().map(|mesh| &mesh.datacenter);
    let sorted_names = LazyCell::new(|| {
        let mut names = state.service_names();
        names.extend(declared.iter().copied().cloned());
        names.sort();
        names
    });
    let new_group = files.iter().flat_map(PolicyFile::shared_objects).find_map(SamenessGroup::of);
    let group = new_group.or_else(|| state.sameness_group());
    let describe_unknown = |name: ReferencedName<'_>| match name {
        ReferencedName::Service(name) => {
            let entry = state.policy.services.get(name);
            let is_known = declared.contains(name)
                || entry.is_some_and(|entry| entry.service.is_some() || entry.external.is_some())
                || state.instances(name).next().is_some()
                // A service gets an address when a member of the group first lists it.
                || group.is_some_and(|group| group.shares(name)) && state.addresses.by_service.contains_key(name);
            (!is_known).then(|| format!("service {name}, which is not registered"))
        }
        ReferencedName::Prefix(prefix) => {
            let start = sorted_names.partition_point(|name| name.as_str() < prefix);
            let is_known =
                sorted_names.get(start).is_some_and(|name| name.as_str().starts_with(prefix));
            (!is_known).then(|| format!("{prefix}*, which matches no service"))
        }
        ReferencedName::Node(name) => {
            let is_known = state.nodes.contains_key(name);
            (!is_known).then(|| format!("node {name}, which never joined"))
        }
        ReferencedName::Datacenter(name) => {
            let new = files.iter().flat_map(|file| &file.objects).filter_map(PeerPolicy::of);
            let is_peer = new.chain(state.tables::<PeerPolicy>()).any(|table| table.name == *name)
                || group.is_some_and(|group| group.members.contains(name));
            let other =
                local_datacenter.filter(|local_datacenter| *local_datacenter != name && !is_peer);
            other.map(|local_datacenter| {
                format!("datacenter {name}, but this mesh is {local_datacenter} and has no [peer.{name}]")
            })
        }
    };
    let objects = || files.iter().flat_map(|file| &file.objects);
    let unknown_names = objects().flat_map(|object| {
        referenced_names(object).into_iter().filter_map(&describe_unknown).map(move |description| {
            let (origin, id) = (object.origin(), object.id());
            format!("{origin}: {id} names {description}: is it spelled right?")
        })
    });
    let context =
        objects().chain(related_files(state, files).into_iter().flat_map(|file| &file.objects));
    let lint_warnings = lint(objects(), context);
    unknown_names.chain(lint_warnings).take(DIFF_WARNINGS_MAX).collect()
}

/// Returns the active files, other than those that `files` replace, about the same services and
/// about all that their routes lead to, and those with sites.
fn related_files<'a>(state: &'a MeshState, files: &[PolicyFile]) -> Vec<&'a PolicyFile> {
    let mut pending: Vec<&ServiceName> = Vec::new();
    for object in files.iter().flat_map(|file| &file.objects) {
        pending.push(object.service());
        pending.extend(destinations(object));
    }
    let mut services = BTreeSet::new();
    while let Some(service) = pending.pop() {
        if services.insert(service)
            && let Some(policy) = state.service_policy(service)
        {
            pending.extend(policy.destinations());
        }
    }
    let entries = services.into_iter().filter_map(|service| state.policy.services.get(service));
    let mut names: BTreeSet<&str> = entries.flat_map(|entry| entry.file_names()).collect();
    let shared = state.policy.files.values().flat_map(|active| active.file.shared_objects());
    names.extend(shared.map(|object| object.origin().file.as_str()));
    names.extend(state.sites().map(|site| site.origin.file.as_str()));
    for file in files {
        names.remove(file.name.as_str());
    }
    let active = names.into_iter().filter_map(|name| state.policy.files.get(name));
    active.map(|active_file| &active_file.file).collect()
}

/// Returns the services that the routes, the site or the authorization hook in `object` call.
pub(super) fn destinations(object: &PolicyObject) -> Vec<&ServiceName> {
    match object {
        PolicyObject::Service(policy) => policy.destinations().collect(),
        PolicyObject::Site(site) => site.destinations().collect(),
        PolicyObject::Options(table) => {
            let mirrored =
                table.options.further_mirrors().filter_map(|mirror| mirror.service.as_ref());
            let hook = table.options.authorize.iter().map(|hook| &hook.service);
            hook.chain(mirrored).chain(table.options.standbys()).collect()
        }
        PolicyObject::Rule(_)
        | PolicyObject::Limit(_)
        | PolicyObject::External(_)
        | PolicyObject::Issuer(_)
        | PolicyObject::Acme(_)
        | PolicyObject::Extension(_) => Vec::new(),
    }
}

/// A name in policy that can be misspelled without making the policy invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ReferencedName<'a> {
    Service(&'a ServiceName),
    Node(&'a NodeName),
    /// A pattern of services, without its `*`.
    Prefix(&'a str),
    Datacenter(&'a Datacenter),
}

/// Returns the names that an object refers to, other than a service that it declares itself.
fn referenced_names(object: &PolicyObject) -> BTreeSet<ReferencedName<'_>> {
    match object {
        PolicyObject::Service(policy) => {
            let targets = policy.routes.iter().flat_map(|route| &route.to);
            let targets = targets.filter_map(|target| target.service.as_ref());
            let faults = policy.routes.iter().map(|route| &route.steering.fault);
            let faults = faults.chain([&policy.fault]).flatten();
            let callers = policy.routes.iter().flat_map(|route| &route.matches.from);
            let callers = callers.chain(faults.flat_map(|fault| &fault.from));
            targets.map(ReferencedName::Service).chain(callers.flat_map(names_in_source)).collect()
        }
        PolicyObject::Rule(rule) => {
            let called = ReferencedName::Service(&rule.id.service);
            rule.callers().iter().flat_map(names_in_source).chain([called]).collect()
        }
        PolicyObject::Extension(_) => match object.scope() {
            TableScope::Service(service) => BTreeSet::from([ReferencedName::Service(service)]),
            TableScope::Pattern(_) | TableScope::Mesh => {
                let callers = PatternRule::of(object).into_iter().flat_map(PatternRule::callers);
                callers.flat_map(names_in_source).collect()
            }
        },
        PolicyObject::Limit(limit) => BTreeSet::from([ReferencedName::Service(&limit.id.service)]),
        PolicyObject::Options(one) => {
            let routing = one.options.accept_routes_from.iter().map(ReferencedName::Service);
            one.options.trusted_proxies.iter().flat_map(names_in_source).chain(routing).collect()
        }
        PolicyObject::Site(site) => {
            site.destinations().chain([&site.gateway]).map(ReferencedName::Service).collect()
        }
        PolicyObject::External(_) | PolicyObject::Issuer(_) | PolicyObject::Acme(_) => {
            BTreeSet::new()
        }
    }
}

/// Returns the names that a caller pattern refers to.
fn names_in_source(source: &Source) -> impl Iterator<Item = ReferencedName<'_>> {
    let (service, dc, node) = match source {
        Source::Service { service, dc } => {
            (Some(ReferencedName::Service(service)), dc.as_ref(), None)
        }
        Source::Pattern { services, dc } => {
            (Some(ReferencedName::Prefix(services.prefix())), dc.as_ref(), None)
        }
        Source::Node(node) => (None, None, Some(node)),
        Source::Any | Source::Spiffe(_) | Source::Conditional(_) => (None, None, None),
    };
    let location =
        dc.map(ReferencedName::Datacenter).into_iter().chain(node.map(ReferencedName::Node));
    // Only a peer knows its services.
    service.filter(|_| dc.is_none()).into_iter().chain(location)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn file(name: &str, source: &str) -> PolicyFile {
        text::parse(name, source).unwrap()
    }

    #[test]
    fn moved_objects_are_unchanged() {
        let rule = "[[allow.orders]]\nname = \"a\"\nfrom = [\"web\"]\n";
        let other = "[[allow.orders]]\nname = \"a\"\nfrom = [\"job\"]\n";
        let before = [file("a.toml", rule)];
        let moved = [file("b.toml", &format!("# moved\n\n{rule}"))];
        assert_eq!(diff(before.iter(), moved.iter()), Diff::default());
        let changed = diff(before.iter(), [file("a.toml", other)].iter());
        assert_eq!(changed.changed, ["allow.orders/a"]);
        let added = diff([].iter(), before.iter());
        assert_eq!(added.added, ["allow.orders/a"]);
        assert_eq!(diff(before.iter(), [].iter()).removed, ["allow.orders/a"]);
    }

    #[test]
    fn misspelled_callers_of_patterns_produce_warnings() {
        let files = [file("a.toml", "[service.web]\n[[deny.'*']]\nfrom = ['we*', 'wbe', 'wb*']\n")];
        let warnings = warnings(&MeshState::default(), &files);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("service wbe") && warnings[1].contains("wb*, which"));
    }

    #[test]
    fn unknown_services_produce_warnings() {
        let files = [file("a.toml", "[service.orders]\n\n[[allow.orders]]\nfrom = [\"wbe\"]\n")];
        let warnings = warnings(&MeshState::default(), &files);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].starts_with("a.toml:3: "), "{warnings:?}");
        assert!(warnings[0].contains("service wbe"), "{warnings:?}");
    }

    #[test]
    fn unknown_callers_are_found_in_rules_routes_and_faults() {
        let service = "[service.a]\nprotocol = \"http\"\n";
        let route = format!("{service}[[service.a.route]]\nto = [{{}}]\n");
        let fault =
            |from: &str| format!("fault = {{ delay = {{ time = \"1s\" }}, from = {from} }}\n");
        let cases = [
            ("rule", "[[deny.a]]\nfrom = [\"node:n-1\", \"a\"]\n".to_owned(), "node n-1"),
            ("route", format!("{route}match = {{ from = [\"wbe\"] }}\n"), "service wbe"),
            ("fault", format!("{service}{}", fault("[\"node:n-1\"]")), "node n-1"),
            ("fault of a route", format!("{route}{}", fault("[\"a\", \"wbe\"]")), "service wbe"),
        ];
        for (name, source, want) in cases {
            let files = [file("a.toml", &source), file("b.toml", "[service.a]\n")];
            let warnings = warnings(&MeshState::default(), &files);
            let right = warnings.len() == 1 && warnings[0].contains(&format!(" names {want}, "));
            assert!(right, "{name}: {warnings:?}");
        }
    }

    #[test]
    fn ineffective_settings_produce_warnings() {
        let limit = "[[limit.a]]\nrate = \"1/s\"\nkey = [\"header:x-forwarded-for\"]\n";
        let files = [file("a.toml", limit), file("b.toml", "[service.a]\ntimeout = \"5s\"\n")];
        let warnings = warnings(&MeshState::default(), &files);
        let right = warnings.len() == 2
            && warnings[0].contains("x-forwarded-for")
            && warnings[1].starts_with("b.toml:1: service.a has a timeout");
        assert!(right, "{warnings:?}");
    }
}
