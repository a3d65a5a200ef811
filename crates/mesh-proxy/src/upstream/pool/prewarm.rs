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
    used: Option<Duration>,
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
/// agent before any gets a second, most recently used first, until there are `most` links in total.
fn plan(
    wanted: &[WarmTarget], present: &[SlotStatus], known: &HashSet<LinkKey>, recent_window: Duration,
    most: usize,
) -> Vec<PlannedLink> {
    let is_recent = |used: Option<Duration>| used.is_some_and(|ago| ago < recent_window);
    let mut by_key: BTreeMap<&LinkKey, Vec<&SlotStatus>> = BTreeMap::new();
    for entry in present {
        by_key.entry(&entry.key).or_default().push(entry);
    }
    let leads_somewhere = |key: &LinkKey| {
        let of =
            |want: &&WarmTarget| want.source == key.source && want.destination == key.destination;
        wanted.iter().filter(of).any(|want| want.agents.contains(&key.address))
    };
    let ages = |entry: &&SlotStatus| entry.open > 0 && entry.open == entry.aging && !entry.waits;
    let mut makes: Vec<PlannedLink> = present
        .iter()
        .filter(ages)
        .filter(|entry| is_recent(entry.used) && leads_somewhere(&entry.key))
        .map(|entry| PlannedLink { key: entry.key.clone(), replaces: Some(entry.worker) })
        .collect();

    let mut room = most.saturating_sub(present.iter().map(|entry| entry.open).sum());
    let mut order: Vec<&WarmTarget> = wanted.iter().collect();
    order.sort_by_key(|want| want.used.unwrap_or(Duration::MAX));
    let open = present.iter().filter(|entry| entry.open > 0).map(|entry| &entry.key);
    let linked: HashSet<_> = open.map(|key| (&key.source, &key.destination)).collect();
    let rounds = order.iter().map(|want| want.agents.len()).max().unwrap_or(0);
    for round in 0..rounds {
        for want in &order {
            let Some(address) = want.agents.get(round) else { continue };
            let has_none = !linked.contains(&(&want.source, &want.destination));
            let is_owed = round == 0 && want.declared && has_none;
            let (source, destination) = (want.source.clone(), want.destination.clone());
            let key = LinkKey { source, destination, address: *address };
            let entries = by_key.get(&key).map(Vec::as_slice).unwrap_or_default();
            let is_there = entries.iter().any(|entry| entry.open > 0 || entry.waits);
            let used = entries.iter().filter_map(|entry| entry.used).min();
            if is_there || (known.contains(&key) && !is_recent(used) && !is_owed) {
                continue;
            }
            if room == 0 {
                return makes;
            }
            room -= 1;
            makes.push(PlannedLink { key, replaces: None });
        }
    }
    makes
}

/// Prewarms links until the proxy shuts down.
pub(crate) async fn run_prewarmer(pools: Vec<Arc<WorkerLinks>>, live: Arc<ConfigStore>) {
    let first = &pools[0];
    let closing = first.closing.clone();
    tokio::select! {
        () = keep_warm(&pools, &live) => {}
        () = closing.cancelled() => {}
    }
}

async fn keep_warm(pools: &[Arc<WorkerLinks>], live: &ConfigStore) {
    let (first, host) = (&pools[0], &pools[0].host);
    let recent_window = first.limits.idle;
    let places = Arc::new(Semaphore::new(WARM_AT_ONCE));
    let mut changed = live.changed();
    let (mut known, mut spread, mut retry) = (HashSet::new(), true, WARM_RETRY);
    loop {
        let present = host.slot_statuses();
        let wanted = warm_targets(&live.load(), &present, recent_window);
        let most = WARM_MAX.min(first.limits.max / 2);
        update_known_keys(&mut known, &wanted, &present);
        let declared = wanted.iter().filter(|want| want.declared).take(most);
        host.set_declared(declared.map(|w| (w.source.clone(), w.destination.clone())).collect());
        let mut unmet = present.iter().any(needs_retry);
        for make in plan(&wanted, &present, &known, recent_window, most) {
            let Some(svid) = first.certificate_of(&make.key.source) else {
                unmet = true; // Its certificate has not been issued yet.
                continue;
            };
            if spread && make.replaces.is_none() {
                tokio::time::sleep(jitter(WARM_SPREAD, random_u64())).await;
                spread = false;
            }
            let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
            let why =
                if make.replaces.is_some() { OpenReason::Successor } else { OpenReason::Ahead };
            let at = make.replaces.unwrap_or_else(|| home_worker(&make.key, pools.len()));
            let slot = host.slot(at, &make.key);
            pools[at].open_link_in_background(&make.key, &svid, &slot, why, Some(place));
            tokio::time::sleep(WARM_PAUSE + jitter(WARM_PAUSE, random_u64())).await;
        }
        tokio::select! {
            changed = changed.changed() => {
                if changed.is_err() {
                    return;
                }
                (spread, retry) = (true, WARM_RETRY);
            }
            () = host.changed.notified() => {}
            () = tokio::time::sleep(retry), if unmet => retry = (retry * 2).min(WARM_RETRY_MAX),
        }
    }
}

/// Returns whether a link or a replacement may be needed but cannot be opened right now.
fn needs_retry(entry: &SlotStatus) -> bool {
    entry.waits && entry.open == entry.aging
}

/// Adds the keys that have a link to `known`, and removes those that are no longer wanted.
fn update_known_keys(known: &mut HashSet<LinkKey>, wanted: &[WarmTarget], present: &[SlotStatus]) {
    let leads: HashSet<_> = wanted
        .iter()
        .flat_map(|want| want.agents.iter().map(move |a| (&want.source, &want.destination, a)))
        .collect();
    known.extend(present.iter().filter(|entry| entry.open > 0).map(|entry| entry.key.clone()));
    known.retain(|key| leads.contains(&(&key.source, &key.destination, &key.address)));
}

/// Returns the declared upstreams of local services, the backends of their routes, and the services
/// called within `recent_window`.
fn warm_targets(
    snapshot: &ProxySnapshot, present: &[SlotStatus], recent_window: Duration,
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
    for entry in present {
        let (Some(used), Some((_, service))) = (entry.used, entry.key.destination.as_service())
        else {
            continue;
        };
        if used < recent_window {
            let pair = (entry.key.source.clone(), service.clone());
            let (_, last) = pairs.entry(pair).or_default();
            *last = Some(last.map_or(used, |last| last.min(used)));
        }
    }
    let agents = |((source, service), (declared, used))| {
        let of = snapshot.endpoints.get(&service)?;
        let usable = of.endpoints.iter().filter(|endpoint| {
            endpoint.state == EndpointState::Healthy && endpoint.node != snapshot.host.node
        });
        let agents: BTreeSet<SocketAddr> = usable.map(|endpoint| endpoint.address).collect();
        let destination = snapshot.host.service_id(&service);
        Some(WarmTarget {
            source,
            destination,
            declared,
            used,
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

/// Returns the fraction of `whole` that `draw` selects.
fn jitter(whole: Duration, draw: u64) -> Duration {
    whole / 1000 * u32::try_from(draw % 1000).unwrap_or(0)
}

impl WorkerLinks {
    /// Returns the certificate of a local identity, if it has one.
    fn certificate_of(&self, source: &SpiffeId) -> Option<Arc<SvidSource>> {
        match source.as_service() {
            Some((_, service)) => self.identities.service(service),
            None => Some(self.identities.node()),
        }
    }
}

#[cfg(test)]
mod tests;
