//! Converts a registration into the host file that stores it. Pure.
//!
//! The file never has a unit, a user, an upstream or a command, so it grants nothing.

use std::net::{IpAddr, Ipv4Addr};

use mesh_core::catalog::{ConsulService, InstanceSpec};
use mesh_core::consul::labels;
use mesh_core::hash::fnv1a;
use mesh_core::hostfile::{self, InstanceDefinition, InstanceFile, InstanceOptions};
use mesh_core::limits::META_KEYS_MAX;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::policy::Origin;

use super::definition::ServiceDefinition;
use super::request::{ConsulError, invalid};
use crate::registry::registered::with_labels;

/// How much of a service ID goes into the instance's name, in characters.
const ID_CHARS: usize = 50;
/// The maximum size of what only Consul's API shows of a registration, in bytes.
const SHOWN_BYTES_MAX: usize = 8 << 10;

/// Returns the name of the instance that stores the registration `id`.
pub(super) fn instance_id(id: &str) -> Result<InstanceId, ConsulError> {
    // The hash keeps apart IDs that differ only in punctuation, and the instance that identifies
    // the caller, which often has the same name.
    let hash = fnv1a(id.as_bytes()) as u32;
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let name: String = id.chars().take(ID_CHARS).map(plain).collect();
    let parsed = format!("{name}-{hash:08x}").trim_start_matches('-').parse();
    parsed.or_else(|error| invalid(format!("Invalid service ID: {error}")))
}

/// Returns the registration `id` of `service` on loopback, without a port or a check.
pub(super) fn empty(service: &ServiceName, id: &str) -> Result<InstanceDefinition, ConsulError> {
    let mut file = InstanceFile {
        id: instance_id(id)?,
        service: service.clone(),
        port: 0,
        weight: InstanceSpec::WEIGHT,
        address: Ipv4Addr::LOCALHOST.into(),
        unit: None,
        user: None,
        meta: Default::default(),
        upstreams: Vec::new(),
        checks: Vec::new(),
        origin: Origin { file: String::new(), line: 0 },
        plaintext: None,
        metrics: None,
    };
    labels::put(&mut file.meta, labels::ID, &[id]);
    Ok(InstanceDefinition { file, options: InstanceOptions::default() })
}

/// Returns the registration for `definition`, without its checks.
pub(super) fn of_service(
    service: &ServiceName, definition: &ServiceDefinition, address: IpAddr,
) -> Result<InstanceDefinition, ConsulError> {
    let mut registration = empty(service, &definition.id)?;
    let (file, mut consul) = (&mut registration.file, definition.shown.clone());
    (file.port, file.address) = (definition.port, address);
    file.weight = consul.weights.map_or(1, |(passing, _)| passing) * ConsulService::WEIGHT_SCALE;
    file.meta.extend(definition.meta.clone());
    consul.name = Some(definition.name.clone()).filter(|name| name != service.as_str());
    *shown(&mut registration) = consul;
    Ok(registration)
}

/// Puts `registration` into the container network `key`, if there is one.
pub(super) fn set_network(registration: &mut InstanceDefinition, key: Option<&str>) {
    if let Some(key) = key {
        registration.options.container.get_or_insert_default().network = Some(key.to_owned());
    }
}

/// Returns the part of `registration` that only Consul's API shows.
pub(super) fn shown(registration: &mut InstanceDefinition) -> &mut ConsulService {
    registration.options.attributes.consul.get_or_insert_default()
}

/// Returns `registration` as a valid host file, and the instance as the servers will store it.
pub(super) fn print(
    mut registration: InstanceDefinition,
) -> Result<(String, InstanceFile), ConsulError> {
    // The ID, the tags and the checks take some of the keys that Consul allows for metadata.
    let excess = with_labels(&registration).file.meta.len().saturating_sub(META_KEYS_MAX);
    let plain = registration.file.meta.keys().filter(|key| !key.starts_with(labels::PREFIX));
    for key in plain.rev().take(excess).cloned().collect::<Vec<_>>() {
        let moved = registration.file.meta.remove_entry(&key);
        shown(&mut registration).other_meta.extend(moved);
    }
    let (text, stored) =
        (hostfile::print_definitions(&[registration.clone()]), with_labels(&registration));
    let stored_text = hostfile::print_definitions(std::slice::from_ref(&stored));
    if let Err(errors) = hostfile::parse_definitions("request", &stored_text) {
        let messages: Vec<_> = errors.into_iter().map(|error| error.message).collect();
        return invalid(format!("Invalid service: {}", messages.join("; ")));
    }
    let bytes = mesh_net::msgpack::len(&stored.options.attributes).unwrap_or(usize::MAX);
    if bytes > SHOWN_BYTES_MAX {
        return invalid(format!(
            "Invalid service: its tagged addresses, and its notes, tags and metadata with control characters, have {bytes} bytes, expected at most {SHOWN_BYTES_MAX}"
        ));
    }
    Ok((text, stored.file))
}
