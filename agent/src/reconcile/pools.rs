//! What the proxy must know about the slots that are not instances at present. Pure.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::catalog::Health;
use mesh_core::hostfile::Pool;
use mesh_core::snapshot::HostedInstance;
use mesh_proxy::attest::CallerRule;
use mesh_proxy::state::config_store::Hosted;

use crate::registry::Host;

/// Makes each pool and its stopped slots destinations of last resort, whose requests the pool's
/// gate holds or redirects. This also keeps the proxy's own listeners off the slots' ports.
pub(super) fn with_stopped_slots(mut hosted: Hosted, host: &Host) -> Hosted {
    for pool in host.instances.values().filter_map(|instance| instance.pool.as_ref()) {
        let Some(own) = hosted.get_mut(&pool.name) else { continue };
        Arc::make_mut(own).health = Health::Draining;
        let blank = HostedInstance {
            upstreams: Vec::new(),
            dials: Vec::new(),
            ..HostedInstance::clone(own)
        };
        for (id, port) in pool.ports.clone().filter_map(|port| Some((pool.slot_id(port)?, port))) {
            let address = SocketAddr::new(blank.address.ip(), port);
            hosted
                .entry(id.clone())
                .or_insert_with(|| Arc::new(HostedInstance { id, address, ..blank.clone() }));
        }
    }
    hosted
}

/// Returns the pool's `rule` for each slot. An instance makes calls before it passes its checks.
pub(super) fn slot_rules(pool: &Pool, rule: &CallerRule) -> Vec<CallerRule> {
    let units = pool.slots().filter_map(|slot| slot.file.unit?.parse().ok());
    units.map(|unit| CallerRule { unit: Some(unit), ..rule.clone() }).collect()
}
