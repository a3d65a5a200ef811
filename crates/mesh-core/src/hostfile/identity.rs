//! Finds the instances of a host whose processes would not get the intended caller identity.
//!
//! The kernel reports only a caller's user and cgroup, so services that share both cannot be told
//! apart. All but one of them must name that one in `calls_as`. A conflict does not make a file
//! invalid, because its instances can still be called.

use std::collections::BTreeMap;

use super::{InstanceFile, InstanceOptions};
use crate::name::{InstanceId, ServiceName};
use crate::policy::Origin;
use crate::unit::UnitPath;

/// An instance whose caller identity is ambiguous, or differs from the one that it states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdentityConflict {
    /// The instance.
    pub instance: InstanceId,
    /// Where it is defined.
    pub origin: Origin,
    /// The conflict and its fix.
    pub message: String,
    /// Whether the files show that the processes make calls. Otherwise the conflict may be
    /// harmless.
    pub breaks_calls: bool,
}

/// The unit and the user that identify an instance's processes.
type Selector<'a> = (Option<UnitPath>, Option<&'a str>);

/// Returns the conflicts among the `instances` of one host.
///
/// Only `root` has the same uid everywhere. A caller that runs on the host should replace the other
/// user names with their uids first.
pub fn identity_conflicts<'a>(
    instances: impl IntoIterator<Item = (&'a InstanceFile, &'a InstanceOptions)>,
) -> Vec<IdentityConflict> {
    let mut groups: BTreeMap<Selector<'a>, Vec<_>> = BTreeMap::new();
    for (file, options) in instances {
        let unit: Option<UnitPath> = file.unit.as_deref().and_then(|unit| unit.parse().ok());
        if unit.is_some() || file.user.is_some() {
            let user = file.user.as_deref().map(|user| if user == "root" { "0" } else { user });
            let group = groups.entry((unit, user)).or_default();
            group.push((file, options.calls_as.as_ref()));
        }
    }
    groups.values().flat_map(|group| group_conflicts(group)).collect()
}

/// Returns the conflicts among instances that have the same selector, each with its `calls_as`.
fn group_conflicts(group: &[(&InstanceFile, Option<&ServiceName>)]) -> Vec<IdentityConflict> {
    let callers: Vec<&InstanceFile> =
        group.iter().filter(|(_, calls_as)| calls_as.is_none()).map(|(file, _)| *file).collect();
    // The fix suggests the identity of an instance that has upstreams.
    let calling = callers.iter().find(|file| !file.upstreams.is_empty());
    let main = calling.or(callers.first());
    let mut conflicts = Vec::new();
    for (file, calls_as) in group {
        let id = &file.id;
        let message = match (calls_as, main) {
            (Some(service), _) if !callers.iter().any(|other| other.service == **service) => {
                format!(
                    "instance.{id} calls as {service}, expected an instance of {service} on this \
                     host with the same unit and user and without calls_as"
                )
            }
            (None, Some(main)) if main.service != file.service => format!(
                "instance.{id} has the same unit and user as instance.{}, so their calls are \
                 denied as ambiguous: if they are one process, add calls_as = \"{}\" to \
                 instance.{id}; otherwise give each its own unit or user",
                main.id, main.service
            ),
            (Some(_) | None, _) => continue,
        };
        conflicts.push(IdentityConflict {
            instance: id.clone(),
            origin: file.origin.clone(),
            message,
            breaks_calls: calls_as.is_some() || calling.is_some(),
        });
    }
    conflicts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hostfile::parse_definitions;

    /// Returns the conflicts of the services `a` and `b`, which have the given keys.
    fn conflicts(a: &str, b: &str) -> Vec<IdentityConflict> {
        let text = format!(
            "[instance.a]\nservice = \"a\"\nport = 1\n{a}\n\
             [instance.b]\nservice = \"b\"\nport = 2\n{b}\n"
        );
        let all = parse_definitions("host.toml", &text).unwrap();
        identity_conflicts(all.iter().map(|one| (&one.file, &one.options)))
    }

    #[test]
    fn shared_selector_needs_a_stated_identity() {
        let (user, calling) = ("user = 'mq'", "user = 'mq'\nupstreams = ['db']");
        let cases = [
            ("no selector", "", "", None),
            ("other users", user, "user = 'web'", None),
            ("more specific", user, "user = 'mq'\nunit = 'b.service'", None),
            ("same user", user, user, Some(("b", false))),
            ("same user with upstreams", user, calling, Some(("a", true))),
            (
                "same unit",
                "unit = 'a.service'",
                "unit = '/system.slice/a.service'",
                Some(("b", false)),
            ),
            ("stated", calling, "user = 'mq'\ncalls_as = 'a'", None),
            ("stated for another user", user, "user = 'web'\ncalls_as = 'a'", Some(("b", true))),
            ("root by name and by uid", "user = 'root'", "user = 0\ncalls_as = 'a'", None),
            ("unknown service", user, "user = 'mq'\ncalls_as = 'c'", Some(("b", true))),
        ];
        for (name, a, b, want) in cases {
            let found = conflicts(a, b);
            let found: Vec<_> =
                found.iter().map(|one| (one.instance.as_str(), one.breaks_calls)).collect();
            assert_eq!(found, Vec::from_iter(want), "{name}");
        }
        assert!(conflicts(calling, user)[0].message.contains("add calls_as = \"a\" to instance.b"));
        let cycle = conflicts("user = 'mq'\ncalls_as = 'b'", "user = 'mq'\ncalls_as = 'a'");
        assert_eq!(cycle.len(), 2, "{cycle:?}");
    }
}
