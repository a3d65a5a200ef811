//! Prewarms links before requests need them. One link is opened to each agent of a declared
//! upstream or recently used service, and links that are lost or about to expire while in use are
//! replaced. A declared upstream is never left without a link.
//!
//! The pure function `plan` decides what to open. `run_prewarmer` calls it whenever the snapshot or
//! a link changes, and has the workers open a few links at a time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::resource::EndpointState;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::tls::SvidSource;
use tokio::sync::Semaphore;

use super::metrics::OpenReason;
use super::slots::SlotStatus;
use super::{LinkKey, WorkerLinks, random_u64};
use crate::state::config_store::ConfigStore;
use crate::upstream::pool::slots::{WARM_RETRY, WARM_RETRY_MAX};

/// Maximum number of links that are opened in advance, in addition to existing ones.
const WARM_MAX: usize = 256;

/// Maximum number of those that are opened concurrently.
const WARM_AT_ONCE: usize = 4;

/// The delay between starting two of them, with up to 100% jitter.
const WARM_PAUSE: Duration = Duration::from_millis(10);

/// After a change, prewarming starts at a random time within this period, so that agents do not all
/// start at once.
const WARM_SPREAD: Duration = Duration::from_millis(500);

/// A local identity, a service that it may call, and the agents that host that service.
#[derive(Clone, Debug)]
struct WarmTarget {
    source: SpiffeId,
    destination: SpiffeId,
    /// Whether an upstream or one of its routes declares the service. If so, one link stays open
    /// even without traffic.
    declared: bool,
    /// The time since the service was last called.
    since_last_use: Option<Duration>,
    agents: Vec<SocketAddr>,
}

/// A link to open.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PlannedLink {
    key: LinkKey,
    /// The worker whose link is about to expire, or `None` if any worker will do.
    replaces: Option<usize>,
}

/// Returns the links to open, in order. `known` holds the keys that have had a link before. Those
/// are only reopened if a request used them within `recent_window` or if a declared service has no link
/// left, so that a link that was closed for being idle stays closed.
///
/// Replacements come first and do not count against the limit. After that, every service gets one
/// agent before any gets a second, most recently used first, until there are `max_links` links in total.
fn plan(
    targets: &[WarmTarget], slots: &[SlotStatus], known: &HashSet<LinkKey>,
    recent_window: Duration, max_links: usize,
) -> Vec<PlannedLink> {
    let is_recent =
        |since_last_use: Option<Duration>| since_last_use.is_some_and(|ago| ago < recent_window);
    let mut by_key: BTreeMap<&LinkKey, Vec<&SlotStatus>> = BTreeMap::new();
    for entry in slots {
        by_key.entry(&entry.key).or_default().push(entry);
    }
    let is_target = |key: &LinkKey| {
        let same_pair = |target: &&WarmTarget| {
            target.source == key.source && target.destination == key.destination
        };
        targets.iter().filter(same_pair).any(|target| target.agents.contains(&key.address))
    };
    let needs_replacement =
        |entry: &&SlotStatus| entry.open > 0 && entry.open == entry.aging && !entry.blocked;
    let mut planned: Vec<PlannedLink> = slots
        .iter()
        .filter(needs_replacement)
        .filter(|entry| is_recent(entry.since_last_use) && is_target(&entry.key))
        .map(|entry| PlannedLink { key: entry.key.clone(), replaces: Some(entry.worker) })
        .collect();

    let mut remaining = max_links.saturating_sub(slots.iter().map(|entry| entry.open).sum());
    let mut order: Vec<&WarmTarget> = targets.iter().collect();
    order.sort_by_key(|target| target.since_last_use.unwrap_or(Duration::MAX));
    let open = slots.iter().filter(|entry| entry.open > 0).map(|entry| &entry.key);
    let linked: HashSet<_> = open.map(|key| (&key.source, &key.destination)).collect();
    let rounds = order.iter().map(|target| target.agents.len()).max().unwrap_or(0);
    for round in 0..rounds {
        for target in &order {
            let Some(address) = target.agents.get(round) else { continue };
            let has_none = !linked.contains(&(&target.source, &target.destination));
            let is_required = round == 0 && target.declared && has_none;
            let (source, destination) = (target.source.clone(), target.destination.clone());
            let key = LinkKey::new(source, destination, *address, None);
            let entries = by_key.get(&key).map(Vec::as_slice).unwrap_or_default();
            let exists = entries.iter().any(|entry| entry.open > 0 || entry.blocked);
            let since_last_use = entries.iter().filter_map(|entry| entry.since_last_use).min();
            if exists || (known.contains(&key) && !is_recent(since_last_use) && !is_required) {
                continue;
            }
            if remaining == 0 {
                return planned;
            }
            remaining -= 1;
            planned.push(PlannedLink { key, replaces: None });
        }
    }
    planned
}

/// Prewarms links until the proxy shuts down.
pub(crate) async fn run_prewarmer(pools: Vec<Arc<WorkerLinks>>, config: Arc<ConfigStore>) {
    let first = &pools[0];
    let closing = first.closing.clone();
    tokio::select! {
        () = keep_warm(&pools, &config) => {}
        () = closing.cancelled() => {}
    }
}

async fn keep_warm(pools: &[Arc<WorkerLinks>], config: &ConfigStore) {
    let (first, pool) = (&pools[0], &pools[0].pool);
    let recent_window = first.limits.idle;
    let permits = Arc::new(Semaphore::new(WARM_AT_ONCE));
    let mut changed = config.changed();
    let (mut known, mut spread, mut retry) = (HashSet::new(), true, WARM_RETRY);
    loop {
        let slots = pool.slot_statuses();
        let targets = warm_targets(&config.load(), &slots, recent_window);
        let max_links = WARM_MAX.min(first.limits.max / 2);
        update_known_keys(&mut known, &targets, &slots);
        let declared = targets.iter().filter(|target| target.declared).take(max_links);
        pool.set_declared(declared.map(|w| (w.source.clone(), w.destination.clone())).collect());
        let mut retry_needed = slots.iter().any(needs_retry);
        for planned in plan(&targets, &slots, &known, recent_window, max_links) {
            let Some(svid) = first.certificate_of(&planned.key.source) else {
                retry_needed = true; // Its certificate has not been issued yet.
                continue;
            };
            if spread && planned.replaces.is_none() {
                tokio::time::sleep(jitter(WARM_SPREAD, random_u64())).await;
                spread = false;
            }
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let reason = if planned.replaces.is_some() {
                OpenReason::Replacement
            } else {
                OpenReason::Prewarm
            };
            let worker = planned.replaces.unwrap_or_else(|| home_worker(&planned.key, pools.len()));
            let slot = pool.slot(worker, &planned.key);
            pools[worker].open_link_in_background(&planned.key, &svid, &slot, reason, Some(permit));
            tokio::time::sleep(WARM_PAUSE + jitter(WARM_PAUSE, random_u64())).await;
        }
        tokio::select! {
            changed = changed.changed() => {
                if changed.is_err() {
                    return;
                }
                (spread, retry) = (true, WARM_RETRY);
            }
            () = pool.changed.notified() => {}
            () = tokio::time::sleep(retry), if retry_needed => retry = (retry * 2).min(WARM_RETRY_MAX),
        }
    }
}

/// Returns whether a link or a replacement may be needed but cannot be opened right now.
fn needs_retry(entry: &SlotStatus) -> bool {
    entry.blocked && entry.open == entry.aging
}

/// Adds the keys that have a link to `known`, and removes those that are no longer wanted.
fn update_known_keys(known: &mut HashSet<LinkKey>, targets: &[WarmTarget], slots: &[SlotStatus]) {
    let target_keys: HashSet<_> = targets
        .iter()
        .flat_map(|target| {
            target.agents.iter().map(move |a| (&target.source, &target.destination, a))
        })
        .collect();
    known.extend(slots.iter().filter(|entry| entry.open > 0).map(|entry| entry.key.clone()));
    known.retain(|key| target_keys.contains(&(&key.source, &key.destination, &key.address)));
}

/// Returns the declared upstreams of local services, the backends of their routes, and the services
/// called within `recent_window`.
fn warm_targets(
    snapshot: &ProxySnapshot, slots: &[SlotStatus], recent_window: Duration,
) -> Vec<WarmTarget> {
    // The values are whether the pair is declared, and the time since it was last called.
    let mut pairs: BTreeMap<(SpiffeId, ServiceName), (bool, Option<Duration>)> = BTreeMap::new();
    for instance in snapshot.hosted.values() {
        let source = snapshot.host.service_id(&instance.service);
        for upstream in &instance.upstreams {
            pairs.entry((source.clone(), upstream.service.clone())).or_default().0 = true;
            let routes = snapshot.routes.get(&upstream.service);
            let backends =
                routes.iter().flat_map(|routes| &routes.routes).flat_map(|r| &r.backends);
            for backend in backends {
                pairs.entry((source.clone(), backend.service.clone())).or_default().0 = true;
            }
        }
    }
    for entry in slots {
        let (Some(since_last_use), Some(service)) =
            (entry.since_last_use, snapshot.service_at(&entry.key.destination))
        else {
            continue;
        };
        if since_last_use < recent_window {
            let pair = (entry.key.source.clone(), service.clone());
            let (_, last) = pairs.entry(pair).or_default();
            *last = Some(last.map_or(since_last_use, |last| last.min(since_last_use)));
        }
    }
    let agents = |((source, service), (declared, since_last_use))| {
        let endpoints = snapshot.endpoints.get(&service)?;
        let usable = endpoints.endpoints.iter().filter(|endpoint| {
            endpoint.state == EndpointState::Healthy && !snapshot.is_local(&service, endpoint)
        });
        let agents: BTreeSet<SocketAddr> = usable.map(|endpoint| endpoint.address).collect();
        let destination = snapshot.link_identity(&service);
        Some(WarmTarget {
            source,
            destination,
            declared,
            since_last_use,
            agents: agents.into_iter().collect(),
        })
    };
    pairs.into_iter().filter_map(agents).collect()
}

/// Returns the worker for a key that no request has chosen one for.
fn home_worker(key: &LinkKey, workers: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    usize::try_from(hasher.finish() % workers.max(1) as u64).unwrap_or(0)
}

/// Returns the fraction of `whole` that `random` selects.
fn jitter(whole: Duration, random: u64) -> Duration {
    whole / 1000 * u32::try_from(random % 1000).unwrap_or(0)
}

impl WorkerLinks {
    /// Returns the certificate of a local identity, if it has one.
    pub(super) fn certificate_of(&self, source: &SpiffeId) -> Option<Arc<SvidSource>> {
        match source.as_service() {
            Some((_, service)) => self.identities.service(service),
            None => Some(self.identities.node()),
        }
    }
}

#[cfg(test)]
mod tests;
