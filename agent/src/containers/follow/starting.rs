//! Lets a container take calls before its first HEALTHCHECK, if no other instance can take them.
//!
//! Docker waits 30 seconds for that check by default, and does not keep calls away meanwhile. The
//! instance's own check of its port still applies.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::resource::EndpointState;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::time::Instant;

use crate::containers::protocol::{Listing, Phase};

/// How long the servers may take to name the other instances.
const CATALOG_WAIT: Duration = Duration::from_secs(1);

/// By key, when a starting container was first seen, and whether it takes calls.
#[derive(Default)]
pub(super) struct Starting(BTreeMap<String, (Instant, bool)>);

impl Starting {
    /// Makes the admitted containers of `listing` ready, and returns whether others still wait. One
    /// stays admitted, because two would otherwise take turns.
    pub(super) fn admit(&mut self, listing: &mut Listing, config: &ConfigStore) -> bool {
        let before = std::mem::take(&mut self.0);
        let running = listing.containers.iter_mut().filter(|it| it.phase == Phase::Running);
        for listed in running.filter(|listed| listed.is_starting) {
            let Some((service, own)) = listed.service().zip(listed.instance()) else { continue };
            let (seen_at, was_admitted) =
                before.get(&listed.key).copied().unwrap_or_else(|| (Instant::now(), false));
            config.want(&service);
            // A TCP connection to its address can go to no other instance.
            let protocol = config.load().routes.get(&service).map(|routes| routes.protocol);
            let is_tcp = protocol.is_some_and(|it| !it.unwrap_or_default().is_http());
            let is_alone = match config.load().endpoints.get(&service) {
                Some(all) => {
                    let mut others = all.endpoints.iter().filter(|other| other.instance != own);
                    others.all(|other| other.state != EndpointState::Healthy)
                }
                None => seen_at.elapsed() >= CATALOG_WAIT,
            };
            let is_admitted = was_admitted || is_alone || is_tcp;
            self.0.insert(listed.key.clone(), (seen_at, is_admitted));
            listed.unready.take_if(|_| is_admitted);
        }
        self.0.values().any(|(_, is_admitted)| !is_admitted)
    }
}
