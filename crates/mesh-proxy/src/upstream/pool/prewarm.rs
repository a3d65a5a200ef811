//! Links made before a call needs them: to where declared upstreams and services used lately are,
//! once each, and in place of those that are lost or near their end while they are in use. A service
//! that is declared is never left without any.
//!
//! What to make is a pure function, [`plan`]; [`follow`] asks it when the snapshot or a link
//! changed, and has it made by the workers, few at a time.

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

use super::metrics::Made;
use super::slots::Present;
use super::{LinkKey, Links, jitter};
use crate::state::config_store::Live;
use crate::upstream::pool::slots::{WARM_RETRY, WARM_RETRY_MAX};

/// Links made before a call needs them, beside those that are there.
const WARM_MAX: usize = 256;

/// Of which so many at a time ...
const WARM_AT_ONCE: usize = 4;

/// ... each begun this long after the one before, or up to twice that.
const WARM_PAUSE: Duration = Duration::from_millis(10);

/// After a change they begin within this, so that not all agents do at once.
const WARM_SPREAD: Duration = Duration::from_millis(500);

/// A local identity, a service that it may call, and the agents that host that.
#[derive(Clone, Debug)]
struct Wanted {
    source: SpiffeId,
    destination: SpiffeId,
    /// By an upstream, or a route of one: a link to some agent stays, though nobody calls.
    declared: bool,
    /// How long ago it was last called.
    used: Option<Duration>,
    agents: Vec<SocketAddr>,
}

/// A link to make.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Make {
    key: LinkKey,
    /// The worker whose link nears its end; `None` leaves the choice.
    replaces: Option<usize>,
}

/// What to make, in this order. `known` are the keys that once had a link: those are made anew
/// only if a call used them within `lately`, so that a link that idled out stays away, or if a
/// declared service has none left.
///
/// Successors come first and are not counted, for they replace what is there. Of the rest every
/// service gets one agent before any gets a second, those used last first, until `most` links are
/// there in all.
fn plan(
    wanted: &[Wanted], present: &[Present], known: &HashSet<LinkKey>, lately: Duration, most: usize,
) -> Vec<Make> {
    let is_lately = |used: Option<Duration>| used.is_some_and(|ago| ago < lately);
    let mut by_key: BTreeMap<&LinkKey, Vec<&Present>> = BTreeMap::new();
    for entry in present {
        by_key.entry(&entry.key).or_default().push(entry);
    }
    let leads_somewhere = |key: &LinkKey| {
        let of = |want: &&Wanted| want.source == key.source && want.destination == key.destination;
        wanted.iter().filter(of).any(|want| want.agents.contains(&key.address))
    };
    let ages = |entry: &&Present| entry.open > 0 && entry.open == entry.aging && !entry.waits;
    let mut makes: Vec<Make> = present
        .iter()
        .filter(ages)
        .filter(|entry| is_lately(entry.used) && leads_somewhere(&entry.key))
        .map(|entry| Make { key: entry.key.clone(), replaces: Some(entry.worker) })
        .collect();

    let mut room = most.saturating_sub(present.iter().map(|entry| entry.open).sum());
    let mut order: Vec<&Wanted> = wanted.iter().collect();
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
            if is_there || (known.contains(&key) && !is_lately(used) && !is_owed) {
                continue;
            }
            if room == 0 {
                return makes;
            }
            room -= 1;
            makes.push(Make { key, replaces: None });
        }
    }
    makes
}

/// Makes links ahead until the proxy closes.
pub(crate) async fn follow(pools: Vec<Arc<Links>>, live: Arc<Live>) {
    let first = &pools[0];
    let closing = first.closing.clone();
    tokio::select! {
        () = keep_warm(&pools, &live) => {}
        () = closing.cancelled() => {}
    }
}

async fn keep_warm(pools: &[Arc<Links>], live: &Live) {
    let (first, host) = (&pools[0], &pools[0].host);
    let lately = first.limits.idle;
    let places = Arc::new(Semaphore::new(WARM_AT_ONCE));
    let mut changed = live.changed();
    let (mut known, mut spread, mut retry) = (HashSet::new(), true, WARM_RETRY);
    loop {
        let present = host.present();
        let wanted = wanted(&live.load(), &present, lately);
        let most = WARM_MAX.min(first.limits.max / 2);
        remember(&mut known, &wanted, &present);
        let declared = wanted.iter().filter(|want| want.declared).take(most);
        host.declare(declared.map(|w| (w.source.clone(), w.destination.clone())).collect());
        let mut unmet = present.iter().any(is_unmet);
        for make in plan(&wanted, &present, &known, lately, most) {
            let Some(svid) = first.shows(&make.key.source) else {
                unmet = true; // its certificate is under way
                continue;
            };
            if spread && make.replaces.is_none() {
                tokio::time::sleep(part(WARM_SPREAD, jitter())).await;
                spread = false;
            }
            let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
            let why = if make.replaces.is_some() { Made::Successor } else { Made::Ahead };
            let at = make.replaces.unwrap_or_else(|| home(&make.key, pools.len()));
            let slot = host.slot(at, &make.key);
            pools[at].make_aside(&make.key, &svid, &slot, why, Some(place));
            tokio::time::sleep(WARM_PAUSE + part(WARM_PAUSE, jitter())).await;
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

/// Whether a link, or a successor of what ages, may have to be made and cannot be now.
fn is_unmet(entry: &Present) -> bool {
    entry.waits && entry.open == entry.aging
}

/// Adds the keys that have a link to those that had one; forgets those that lead nowhere.
fn remember(known: &mut HashSet<LinkKey>, wanted: &[Wanted], present: &[Present]) {
    let leads: HashSet<_> = wanted
        .iter()
        .flat_map(|want| want.agents.iter().map(move |a| (&want.source, &want.destination, a)))
        .collect();
    known.extend(present.iter().filter(|entry| entry.open > 0).map(|entry| entry.key.clone()));
    known.retain(|key| leads.contains(&(&key.source, &key.destination, &key.address)));
}

/// What local services may call by their declarations, with the services that its routes lead to,
/// and what was called within `lately`.
fn wanted(snapshot: &ProxySnapshot, present: &[Present], lately: Duration) -> Vec<Wanted> {
    // whether it is declared, and when it was called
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
        if used < lately {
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
        Some(Wanted { source, destination, declared, used, agents: agents.into_iter().collect() })
    };
    pairs.into_iter().filter_map(agents).collect()
}

/// The worker on which a key lives that no call chose one for.
fn home(key: &LinkKey, workers: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    usize::try_from(hasher.finish() % workers.max(1) as u64).unwrap_or(0)
}

/// A part of `whole`, by a draw.
fn part(whole: Duration, draw: u64) -> Duration {
    whole / 1000 * u32::try_from(draw % 1000).unwrap_or(0)
}

impl Links {
    /// The certificate of a local identity, if it has one.
    fn shows(&self, source: &SpiffeId) -> Option<Arc<SvidSource>> {
        match source.as_service() {
            Some((_, service)) => self.identities.service(service),
            None => Some(self.identities.node()),
        }
    }
}

#[cfg(test)]
mod tests;
