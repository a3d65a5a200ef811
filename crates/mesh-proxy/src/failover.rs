//! Probes the services that fail over, their standbys, and imports.
//!
//! The verdicts come from this host's own probes and the callees' own health checks, so they need no
//! control server. A probe also keeps a link to the standby open, and proves that it would work.

mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use mesh_core::api::Condition;
use mesh_core::diagnosis::{IMPORT_UNREACHABLE, PEER_UNREACHABLE};
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_http::message::Fields;
use mesh_link::{Code, LinkError, Target, TcpOpen};
use site::{ProbeResult, Site, UnlistedFailure};
use tokio::time::{Instant, sleep, timeout};

use crate::error::RequestError;
use crate::http::headers;
use crate::state::failover::Verdict;
use crate::state::model::ProxyConfig;
use crate::upstream::pool::LinkKey;
use crate::worker::Worker;

const TICK: Duration = Duration::from_millis(250);

/// The least pause between two rounds, however many requests fail.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

const PROBES_MAX: usize = 512;

/// A probe waits for the service's `connect_timeout`, within these bounds.
const PROBE_MS_MIN: u64 = 1_000;
const PROBE_MS_MAX: u64 = 5_000;

/// Keeps the verdicts current, for as long as the proxy runs.
pub(crate) async fn watch_sites(worker: Arc<Worker>) {
    let (shared, origin) = (&worker.shared, Instant::now());
    let (mut changed, mut probes) = (shared.config.changed(), FuturesUnordered::new());
    let (mut sites, mut called) = (BTreeMap::<ServiceName, Site>::new(), BTreeSet::new());
    loop {
        let (config, doubts) = (shared.config.current(), shared.config.failover.take_doubts());
        let now = u64::try_from(origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        called.extend(doubts.iter().cloned());
        called.retain(|name| config.snapshot.routes.contains_key(name));
        let declared = shared.config.declared_callers();
        let chains = chains(&config, |name| called.contains(name), &declared);
        // Each with a service on this host that would call it.
        let mut watched = BTreeMap::<_, Option<&ServiceName>>::new();
        for chain in &chains {
            for name in chain {
                let caller = watched.entry(*name).or_default();
                *caller = caller.or(declared.get(chain[0]));
            }
        }
        sites.retain(|name, _| watched.contains_key(name));

        let mut verdicts = BTreeMap::new();
        for (name, caller) in watched {
            let Some(all) = config.snapshot.endpoints.get(name) else { continue };
            let site = sites.entry(name.clone()).or_default();
            let room = PROBES_MAX.saturating_sub(probes.len());
            for endpoint in site.due_probes(&all.endpoints, doubts.contains(name), now, room) {
                probes.push(probe(&worker, caller.cloned(), name.clone(), endpoint.clone()));
            }
            let is_ejected = |one: &Endpoint| shared.resilience.is_ejected(name, one);
            let failover = config.service(name).failover.as_ref();
            verdicts.insert(name.clone(), site.judge(&all.endpoints, is_ejected, failover, now));
        }
        // The first site that works takes over at once, so that the others still wait their turn.
        for chain in &chains {
            for name in chain {
                let has_site = chain
                    .iter()
                    .any(|name| verdicts.get(*name).is_some_and(|one: &Verdict| one.share > 0.0));
                if let (false, Some(site), Some(verdict)) =
                    (has_site, sites.get_mut(*name), verdicts.get_mut(*name))
                {
                    verdict.share = site.promote();
                }
            }
        }
        let conditions = conditions(&config, &chains, (&sites, &verdicts));
        // With nowhere else to go, a request is worth trying even if the probes fail.
        let has_way = |chain: &&Vec<&ServiceName>| {
            chain.iter().any(|name| sites.get(*name).is_some_and(Site::is_up))
        };
        let served: BTreeSet<_> = chains.iter().filter(has_way).flatten().copied().collect();
        verdicts
            .iter_mut()
            .filter(|(name, _)| !served.contains(name))
            .for_each(|(_, one)| one.down.clear());
        shared.config.failover.publish(verdicts, conditions);
        drop((config, declared));

        // This thread also carries requests.
        let spent = origin.elapsed().saturating_sub(Duration::from_millis(now));
        sleep((spent * 10).clamp(ROUND_PAUSE, TICK)).await;
        let mut finished = Vec::new();
        // Cancel safe: no branch consumes anything that it does not return.
        tokio::select! {
            Some(result) = probes.next() => finished.push(result),
            () = shared.config.failover.has_doubts.notified() => {}
            _ = changed.changed() => {}
            () = sleep(TICK), if !sites.is_empty() => {}
            // An old process keeps its last verdicts, and opens no more links.
            () = shared.closing.cancelled() => return,
        }
        finished.extend(std::iter::from_fn(|| probes.next().now_or_never()?));
        for (name, endpoint, result) in finished {
            sites.entry(name).and_modify(|site| site.record(&endpoint, result));
        }
    }
}

/// Returns each service that this host calls and that fails over, with its standbys, and each import
/// that it has called or that has members of a cluster.
fn chains<'a>(
    config: &'a ProxyConfig, was_called: impl Fn(&ServiceName) -> bool,
    declared: &BTreeMap<ServiceName, ServiceName>,
) -> Vec<Vec<&'a ServiceName>> {
    let used = config.services().filter(|(name, settings)| match settings.failover {
        Some(_) => was_called(name) || declared.contains_key(*name),
        None => settings.import.is_some() && was_called(name),
    });
    let members = config
        .services()
        .map(|(_, settings)| settings)
        .flat_map(|settings| &settings.remote_members);
    let chains =
        used.map(|(name, settings)| [name].into_iter().chain(settings.standbys()).collect());
    chains.chain(members.map(|name| vec![name])).collect()
}

fn conditions(
    config: &ProxyConfig, chains: &[Vec<&ServiceName>],
    (sites, verdicts): (&BTreeMap<ServiceName, Site>, &BTreeMap<ServiceName, Verdict>),
) -> Vec<Condition> {
    let share = |name: &ServiceName| verdicts.get(name).map_or(0.0, |one| one.share);
    let mut found = Vec::new();
    for (&name, standbys) in chains.iter().filter_map(|chain| chain.split_first()) {
        let bars = &config.service(name).failover_bars;
        let is_barred = |to: &ServiceName| bars.iter().any(|bar| bar.takes_away(to));
        let working = standbys.iter().filter(|to| share(to) > 0.0);
        let Some(to) = working.min_by_key(|to| is_barred(to)) else { continue };
        let Some(site) = sites.get(name).filter(|_| share(name) < 1.0) else { continue };
        // A service of a group need not run in every member.
        if config.service(to).is_counterpart && !site.has_run_lately() {
            continue;
        }
        let cause = site.failure().map_or_else(
            || "it has too few usable endpoints, or has only just recovered".to_owned(),
            |failure| failure.example,
        );
        let except =
            if is_barred(to) { ", except those that the rules there would weaken" } else { "" };
        let message = format!(
            "it sends {:.0}% of its calls for {name} to {to}{except}: {cause}",
            (1.0 - share(name)) * 100.0
        );
        let fix = remedy::await_return(name).into();
        found.push(Condition::warning("failover_active", Some(name.clone()), message, fix));
    }
    let standbys: BTreeSet<_> = chains.iter().flat_map(|chain| &chain[1..]).collect();
    let peer_of = |name| config.service(name).import.as_ref().map(|import| &import.peer);
    // One report for a whole peer leaves room for this host's other conditions.
    let mut lost = BTreeMap::new();
    for (name, site) in sites {
        let failure = site.failure().filter(|failure| failure.is_host_lost);
        lost.extend(peer_of(name).zip(failure));
    }
    lost.retain(|peer, _| {
        !sites.iter().any(|(name, site)| peer_of(name) == Some(*peer) && site.is_up())
    });
    for (name, site) in sites {
        let is_import = config.snapshot.is_import(name);
        let is_reported = peer_of(name).is_some_and(|peer| lost.contains_key(peer));
        let failure =
            site.failure().filter(|_| (is_import || standbys.contains(&name)) && !is_reported);
        let Some(UnlistedFailure { count, example, .. }) = failure else { continue };
        let message = format!("it cannot use {count} of the endpoints of {name}: {example}");
        let fix = "check that instance, and that this host can connect to the agent's port there";
        let kind =
            if is_import && !site.is_up() { IMPORT_UNREACHABLE } else { "standby_unreachable" };
        found.insert(0, Condition::warning(kind, Some(name.clone()), message, fix.to_owned()));
    }
    for (peer, UnlistedFailure { example, .. }) in lost {
        let fix = remedy::reach_peer_hosts(peer).into();
        let mut condition = Condition::warning(PEER_UNREACHABLE, None, example, fix);
        condition.subject = Some(peer.to_string());
        found.insert(0, condition);
    }
    found
}

/// Asks the agent of `endpoint` whether that passes its checks. A peer accepts only services, so the
/// probe has the identity of `caller`, or of any service on this host.
async fn probe(
    worker: &Worker, caller: Option<ServiceName>, service: ServiceName, endpoint: Endpoint,
) -> (ServiceName, Endpoint, ProbeResult) {
    let (snapshot, identities) = (worker.load(), &worker.shared.identities);
    let target = Target { instance: endpoint.instance.to_string(), port: 0 };
    if snapshot.is_local(&service, &endpoint) {
        let result = if worker.is_serving(&service, &target) {
            ProbeResult::Up
        } else {
            ProbeResult::Unhealthy
        };
        return (service, endpoint, result);
    }
    let own =
        caller.into_iter().chain(identities.services()).find_map(|name| identities.service(&name));
    let svid = own.unwrap_or_else(|| identities.node());
    let key = LinkKey {
        local: None,
        source: svid.current().id.clone(),
        destination: snapshot.link_identity(&service),
        address: endpoint.address,
    };
    let ms = snapshot.routes.get(&service).map_or(0, |routes| routes.connect_timeout_ms);
    let limit = Duration::from_millis(ms.clamp(PROBE_MS_MIN, PROBE_MS_MAX));
    drop(snapshot);
    let mut open = TcpOpen { target, fields: Fields::new() };
    open.fields.set(headers::PROBE, b"health");
    let is_critical = endpoint.state == EndpointState::Critical;
    let asking = async {
        let link = match worker.links.get_link(&key, &svid, limit).await {
            Ok((link, _)) => link,
            Err(RequestError::Connect(cause)) => return ProbeResult::Unreachable(cause),
            Err(_) => return ProbeResult::Unknown,
        };
        link.wait_for_peer_settings().await;
        if !link.has_peer_settings() {
            return ProbeResult::Unreachable(format!(
                "{}: it rejects this host's certificate",
                key.address
            ));
        }
        if !link.accepts_probes() {
            return if is_critical { ProbeResult::Unhealthy } else { ProbeResult::Up };
        }
        match async { link.open_tcp(open)?.connected().await }.await {
            Err(LinkError::Reset(Code::UNAVAILABLE)) => ProbeResult::Unhealthy,
            Ok(()) | Err(LinkError::Reset(Code::DONE)) => ProbeResult::Up,
            // The link was replaced, or the agent is busy.
            Err(error) if error.unprocessed() => ProbeResult::Unknown,
            Err(error) => ProbeResult::Unreachable(format!("{}: {error}", key.address)),
        }
    };
    let silent = |_| ProbeResult::Unreachable(format!("{}: no response", key.address));
    (service, endpoint, timeout(limit, asking).await.unwrap_or_else(silent))
}
