//! A simulated agent that moves between servers with its cached config. A server that is behind
//! must not roll the agent back, and no other server may omit anything.

use mesh_core::batch_plan::{BatchPlan, HeldRevisions, plan};
use mesh_core::compile;
use mesh_core::name::ServiceName;
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_core::state::MeshState;
use mesh_core::trust::Bundle;
use tokio::time::sleep;

use super::clients::services;
use super::*;
use crate::wal::sim::Rng;

/// The simulated agent.
#[derive(Clone)]
pub(super) struct Watcher {
    live: ProxySnapshot,
    /// How often it queried a server that was behind it.
    behind: usize,
}

impl Watcher {
    pub(super) fn new(ca: &TestCa) -> Self {
        let (trust_domain, datacenter) = (ca.trust_domain.clone(), ca.datacenter.clone());
        let bundle = Bundle { trust_domain: trust_domain.clone(), roots: vec![], revoked: vec![] };
        let host = HostIdentity { trust_domain, datacenter, node: "web-7".parse().unwrap() };
        Self { live: ProxySnapshot::empty(host, bundle), behind: 0 }
    }

    /// Queries random servers until `stop`, and reports violations to the ledger.
    pub(super) async fn go(mut self, lab: &Lab, mut rng: Rng, stop: &AtomicBool) -> Self {
        while !stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(1 + rng.draw(100))).await;
            let Some((node, _)) = lab.any(&mut rng) else { continue };
            if let Err(wrong) = self.sync_from(&node.state()) {
                lab.ledger.record_violation(format!("{}: {wrong}", node.name()));
            }
        }
        self
    }

    /// Applies what a server in `state` would send, as a real agent does.
    fn sync_from(&mut self, state: &MeshState) -> Result<(), String> {
        let cursor = self.live.revision;
        let mut held: HeldRevisions = keys().map(|key| (key, Revision::ZERO)).collect();
        held.extend(self.live.held());
        let planned = plan(state, &self.live.host.node, &held, cursor);
        let Some(BatchPlan { revision, full, resources }) = planned else {
            self.behind += usize::from(state.revision < cursor);
            return Ok(());
        };
        let sent = resources.iter().filter_map(|(key, _)| compile::resource(state, key)).collect();
        let next = self.live.with_batch(revision, full, sent);
        self.live = next.ok_or_else(|| format!("an agent at {cursor} is sent {revision}"))?;
        self.compare(state)
    }

    /// Checks that the agent holds exactly what `state` compiles to.
    fn compare(&self, state: &MeshState) -> Result<(), String> {
        let all = keys().filter_map(|key| compile::resource(state, &key)).collect();
        if self.live.with_batch(state.revision, true, all).as_ref() == Some(&self.live) {
            return Ok(());
        }
        let (found, expected) = (self.live.revision, state.revision);
        Err(format!("an agent at {found} does not hold what {expected} compiles to"))
    }

    /// Checks that a server in the final `state` brings the agent fully up to date. Returns how
    /// often it queried a server that was behind.
    pub(super) fn verify(&self, state: &MeshState) -> Result<usize, String> {
        let mut last = self.clone();
        last.sync_from(state)?;
        last.compare(state)?;
        Ok(self.behind)
    }
}

/// Returns the agent's subscriptions, which cover everything that clients change.
fn keys() -> impl Iterator<Item = ResourceKey> {
    let both = |of: ServiceName| [ResourceKey::Routes(of.clone()), ResourceKey::Endpoints(of)];
    services().flat_map(both).chain([ResourceKey::Bundle])
}
