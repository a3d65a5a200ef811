//! Limits the size of registrations. Pure.
//!
//! The servers store at most 4 MiB of instances per node. Registrations may take half of that, and
//! the rest is reserved for service files.

use mesh_core::consul::labels;
use mesh_core::hostfile::InstanceFile;
use mesh_core::limits::CHECK_OUTPUT_BYTES_MAX;

use super::request::{ConsulError, invalid};
use crate::registry::Host;
use crate::registry::check_names::with_names;

/// The maximum size of all registrations on a host.
const HOST_BYTES_MAX: usize = 2 << 20;
/// The maximum size of the registrations of one service on a host.
const SERVICE_BYTES_MAX: usize = 1 << 20;

/// The most that an instance takes without metadata and checks, even if drained and in maintenance.
const INSTANCE_BYTES: usize = 800;
/// The most that a check takes besides its name.
const CHECK_BYTES: usize = CHECK_OUTPUT_BYTES_MAX + 32;
/// The most that a metadata entry takes besides its key and value.
const ENTRY_BYTES: usize = 6;

/// Rejects `new` if it is larger than the registration that it replaces and exceeds a limit.
pub(super) fn check(host: &Host, new: &InstanceFile) -> Result<(), ConsulError> {
    let new_bytes = size(new);
    if host.instances.get(&new.id).is_some_and(|old| new_bytes <= size(old.file())) {
        return Ok(());
    }
    let (mut of_service, mut of_host) = (new_bytes, new_bytes);
    for file in host.instances.values().map(|instance| instance.file()) {
        if file.id != new.id && file.meta.contains_key(labels::ID) {
            let bytes = size(file);
            of_host += bytes;
            of_service += if file.service == new.service { bytes } else { 0 };
        }
    }
    let totals = [
        (new.service.as_str(), of_service, SERVICE_BYTES_MAX),
        ("all services", of_host, HOST_BYTES_MAX),
    ];
    match totals.into_iter().find(|(_, bytes, max)| bytes > max) {
        Some((owner, bytes, max)) => invalid(format!(
            "Invalid service: the registrations of {owner} on this host would take {bytes} bytes, expected at most {max}: use less Meta and fewer Tags, or deregister some"
        )),
        None => Ok(()),
    }
}

/// Returns an upper bound of the bytes that the servers store for `file`, whatever its health.
fn size(file: &InstanceFile) -> usize {
    let meta = file.meta.iter().map(|(key, value)| key.len() + value.len() + ENTRY_BYTES);
    let checks = with_names(&file.checks).into_iter().map(|(name, _)| name.len() + CHECK_BYTES);
    INSTANCE_BYTES + meta.chain(checks).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::host;

    /// Returns a host with one registration of `service`, which has `keys` values of 500 bytes.
    fn registered(service: &str, number: usize, keys: usize) -> Host {
        let mut lines = vec![format!(
            "[instance.{service}-{number}]\nservice = '{service}'\nport = 80\nmeta.'consul:id' = 'a'"
        )];
        lines.extend((0..keys).map(|key| format!("meta.k{key} = '{}'", "x".repeat(500))));
        host(&lines.join("\n"))
    }

    #[test]
    fn only_growth_beyond_a_share_is_rejected() {
        let (of_service, of_host) = ("expected at most 1048576", "expected at most 2097152");
        let cases = [
            ("many ordinary ones", vec![("web", 255, 6)], ("web", 255, 6), ""),
            ("the last that fits", vec![("web", 32, 60)], ("web", 32, 60), ""),
            ("one too many", vec![("web", 33, 60)], ("web", 33, 60), of_service),
            ("another service", vec![("web", 33, 60)], ("db", 0, 60), ""),
            ("a full host", vec![("web", 33, 60), ("db", 33, 60)], ("mq", 0, 60), of_host),
            ("unchanged above the share", vec![("web", 34, 60)], ("web", 0, 60), ""),
            ("larger above the share", vec![("web", 34, 60)], ("web", 0, 61), of_service),
        ];
        for (name, existing, new, want) in cases {
            let mut state = Host::default();
            for (service, count, keys) in existing {
                let all = (0..count).flat_map(|number| registered(service, number, keys).instances);
                state.instances.extend(all);
            }
            let new = registered(new.0, new.1, new.2).instances.into_values().next().unwrap();
            match check(&state, new.file()) {
                Ok(()) => assert_eq!(want, "", "{name}"),
                Err(error) => {
                    assert!(
                        !want.is_empty() && error.to_string().contains(want),
                        "{name}: {error}"
                    );
                }
            }
        }
    }
}
