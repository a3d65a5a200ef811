//! Finds the bridges that would tie an identity to an address that the engine reuses. Pure.

use std::collections::BTreeMap;

use mesh_core::hostfile::Bridge;
use mesh_core::name::InstanceId;

use super::HostProblem;
use crate::registry::Host;

/// Returns the bridges that identify containers, and a problem for each of the others.
pub(crate) fn judge(host: &Host) -> (BTreeMap<InstanceId, Bridge>, Vec<HostProblem>) {
    let all =
        host.instances.values().filter_map(|instance| Some((instance, instance.bridge.as_ref()?)));
    let (mut usable, mut problems) = (BTreeMap::new(), Vec::new());
    for (declared, bridge) in all.clone() {
        let is_shared = all.clone().any(|(other, theirs)| {
            other.service != declared.service
                && theirs.interface == bridge.interface
                && !bridge.source.covers(&theirs.source)
        });
        let id = &declared.id;
        if declared.has_static_bridge || !is_shared && !bridge.source.is_one_address() {
            usable.insert(id.clone(), bridge.clone());
            continue;
        }
        let message = format!(
            "instance.{id}: a restart can give an address in {} to another container on {}: use a label, or fix the containers' addresses and add static = true to bridge",
            bridge.source, bridge.interface
        );
        problems.push(HostProblem { file: declared.source.display().to_string(), message });
    }
    (usable, problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn part_of_a_network_needs_fixed_addresses() {
        let (whole, half, other) = ("\"10.0.0.0/24\"", "\"10.0.0.0/25\"", "\"10.0.0.128/25\"");
        for (sources, want) in [
            (vec![whole], "a"),
            (vec![whole, whole], "ab"),
            (vec!["\"10.0.0.2/32\""], ""),
            (vec![half, other], ""),
            (vec![whole, half], "a"),
            (vec!["\"10.0.0.2/32\", static = true", other], "a"),
        ] {
            let instance = |((id, port), source): ((char, u16), &&str)| {
                format!(
                    "[instance.{id}]\nservice = \"{id}\"\nbridge = {{ interface = \"br\", source = {source} }}\n\
                     upstreams = [{{ service = \"c\", listen = \"10.0.0.1:{port}\" }}]\n"
                )
            };
            let text: String = ('a'..).zip(1..).zip(&sources).map(instance).collect();
            let (usable, problems) = judge(&host(&text));
            assert_eq!(String::from_iter(usable.keys().map(|id| id.as_str())), want, "{sources:?}");
            assert_eq!(problems.len() + usable.len(), sources.len());
        }
    }
}
