//! Scrapes the metrics of this host's applications, labels them by instance and merges them into
//! the agent's metrics endpoint.
//!
//! A scrape of the agent never waits for an application. It triggers a fetch, whose result appears
//! in the next scrape. A slow, broken or hostile application therefore cannot affect the agent's
//! metrics or those of other applications. State kind: *ephemeral*.

mod encode;
mod fetch;
mod merge;
mod parse;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use mesh_core::name::InstanceId;
use mesh_net::metrics::{EOF, Format, register_process};
use parse::Exposition;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::registry::{Host, Instance};

/// Maximum number of applications per host whose metrics are exposed.
const APPS_MAX: usize = 32;

/// The timeout for scraping an application.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum interval between scrapes of an application, however often the agent is scraped.
const SCRAPE_INTERVAL_MIN: Duration = Duration::from_millis(900);

/// Scrape results older than this are not exposed.
const SCRAPE_AGE_MAX: Duration = Duration::from_secs(120);

/// The latest scrape result of each application on this host.
#[derive(Debug)]
pub(crate) struct AppMetrics {
    node: String,
    results: ArcSwap<BTreeMap<InstanceId, Arc<ScrapeResult>>>,
    /// Counts scrapes of the agent. A change triggers the next fetch.
    agent_scrapes: watch::Sender<u64>,
    /// The agent's own `process_*` metrics. Applications use the same names, so these are merged
    /// like an application's.
    process: Registry,
}

/// The result of scraping one application.
#[derive(Debug)]
struct ScrapeResult {
    service: String,
    scraped_at: Instant,
    /// The parsed metrics, or the reason why they are omitted.
    page: Result<Exposition, String>,
}

/// An application to scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScrapeTarget {
    instance: InstanceId,
    service: String,
    address: SocketAddr,
    /// The Unix socket that stands for `address`, if there is one.
    socket: Option<PathBuf>,
    /// The key of the container network that `address` is in.
    network: Option<String>,
    path: String,
}

impl AppMetrics {
    pub(crate) fn new(node: String) -> Arc<Self> {
        let mut process = Registry::default();
        register_process(&mut process);
        Arc::new(Self {
            node,
            results: ArcSwap::default(),
            agent_scrapes: watch::Sender::new(0),
            process,
        })
    }

    /// Appends the metrics of the applications and of this process to `body`, an exposition in
    /// `format` whose names all begin with `mesh_`.
    pub(crate) fn append_to(&self, body: &mut Vec<u8>, format: Format) -> fmt::Result {
        let mut process = String::new();
        text::encode(&mut process, &self.process)?;
        let process = parse::page(&process).map_err(|_| fmt::Error)?;
        let fresh = self.fresh();
        let owner = |(instance, result): &(InstanceId, Arc<ScrapeResult>)| {
            // Names of services, instances and nodes need no escaping.
            let labels = self.owner_labels(instance.as_str(), result);
            labels.map(|(key, value)| format!("{key}=\"{value}\"")).join(",")
        };
        let owners: Vec<String> = fresh.iter().map(owner).collect();
        let mut pages = vec![("", &process)];
        for (owner, (_, result)) in owners.iter().zip(&fresh) {
            pages.extend(result.page.iter().map(|page| (owner.as_str(), page)));
        }
        let end = if format == Format::Protobuf { "" } else { EOF };
        body.truncate(body.len().saturating_sub(end.len()));
        for family in merge::merge(&pages, format) {
            encode::append(&family, format, body)?;
        }
        body.extend(end.bytes());
        Ok(())
    }

    /// Returns the results that are recent enough to expose.
    fn fresh(&self) -> Vec<(InstanceId, Arc<ScrapeResult>)> {
        let results = self.results.load();
        let fresh =
            results.iter().filter(|(_, results)| results.scraped_at.elapsed() < SCRAPE_AGE_MAX);
        fresh.map(|(instance, results)| (instance.clone(), Arc::clone(results))).collect()
    }

    fn store_result(&self, target: &ScrapeTarget, page: Result<Exposition, String>) {
        let before = self.results.load().get(&target.instance).cloned();
        let duplicates =
            |page: &Result<Exposition, _>| page.as_ref().map_or(0, |page| page.duplicates);
        if duplicates(&page) > 0
            && before.as_ref().is_none_or(|previous| duplicates(&previous.page) == 0)
        {
            tracing::warn!(
                instance = %target.instance,
                duplicates = duplicates(&page),
                "the application's metrics repeat a series; only its first value is exposed"
            );
        }
        let is_new = |error: &String| {
            before.is_none_or(|previous| previous.page.as_ref().err() != Some(error))
        };
        if let Err(error) = page.as_ref()
            && is_new(error)
        {
            tracing::warn!(instance = %target.instance, "omitting the application's metrics: {error}");
        }
        let service = target.service.clone();
        let previous = Arc::new(ScrapeResult { service, scraped_at: Instant::now(), page });
        self.results.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.insert(target.instance.clone(), Arc::clone(&previous));
            all
        });
    }

    fn owner_labels<'a>(
        &'a self, instance: &'a str, result: &'a ScrapeResult,
    ) -> [(&'a str, &'a str); 3] {
        [("service", &result.service), ("instance", instance), ("node", &self.node)]
    }

    fn retain_targets(&self, targets: &[ScrapeTarget]) {
        let is_target = |id: &InstanceId| targets.iter().any(|target| target.instance == *id);
        if !self.results.load().keys().all(is_target) {
            self.results.rcu(|all| {
                let mut all = BTreeMap::clone(all);
                all.retain(|id, _| is_target(id));
                all
            });
        }
    }
}

/// Scrapes the applications in `host` until `stop`. Each scrape of the agent triggers a fetch from
/// every application that has none in flight.
pub(crate) async fn run(
    apps: Arc<AppMetrics>, host: watch::Receiver<Arc<Host>>, stop: CancellationToken,
) {
    let mut agent_scrapes = apps.agent_scrapes.subscribe();
    let mut scrapes: JoinSet<(ScrapeTarget, Result<Exposition, String>)> = JoinSet::new();
    // When each application was last scraped, and which scrapes are in flight.
    let mut last_scraped: BTreeMap<InstanceId, Instant> = BTreeMap::new();
    let mut in_flight: BTreeSet<InstanceId> = BTreeSet::new();
    loop {
        // All branches are cancel safe.
        tokio::select! {
            () = stop.cancelled() => break,
            Some(done) = scrapes.join_next() => {
                // An error means that the task panicked, which is already logged. That application
                // is not scraped again.
                let Ok((target, page)) = done else { continue };
                in_flight.remove(&target.instance);
                apps.store_result(&target, page);
            }
            changed = agent_scrapes.changed() => {
                if changed.is_err() {
                    break;
                }
                let targets = scrape_targets(&host.borrow());
                apps.retain_targets(&targets);
                last_scraped.retain(|id, _| targets.iter().any(|target| target.instance == *id));
                for target in targets {
                    let last = last_scraped.get(&target.instance);
                    let is_early = last.is_some_and(|last| last.elapsed() < SCRAPE_INTERVAL_MIN);
                    if is_early || !in_flight.insert(target.instance.clone()) {
                        continue;
                    }
                    last_scraped.insert(target.instance.clone(), Instant::now());
                    scrapes.spawn(scrape(target));
                }
            }
        }
    }
    scrapes.shutdown().await;
}

async fn scrape(target: ScrapeTarget) -> (ScrapeTarget, Result<Exposition, String>) {
    let request = async {
        let text = fetch::get(&target).await?;
        parse::page(&text)
    };
    let page = timeout(SCRAPE_TIMEOUT, request).await;
    let page = page.unwrap_or_else(|_| Err(format!("no response within {SCRAPE_TIMEOUT:?}")));
    (target, page)
}

/// Returns the instances that expose metrics. If there are too many, the first ones by name are
/// used.
fn scrape_targets(host: &Host) -> Vec<ScrapeTarget> {
    let target = |(id, declared): (&InstanceId, &Arc<Instance>)| {
        let metrics = declared.metrics.as_ref()?;
        Some(ScrapeTarget {
            instance: id.clone(),
            service: declared.service.to_string(),
            address: SocketAddr::new(declared.address, metrics.port),
            socket: declared.socket.clone().filter(|_| metrics.port == declared.port),
            network: declared.network().map(str::to_owned),
            path: metrics.path.clone(),
        })
    };
    host.instances.iter().filter_map(target).take(APPS_MAX).collect()
}

/// Reports `mesh_app_up`, and triggers the next fetch.
impl Collector for AppMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.agent_scrapes.send_modify(|count| *count += 1);
        let fresh = self.fresh();
        if fresh.is_empty() {
            return Ok(());
        }
        let help = "Whether the last scrape of an application's metrics succeeded";
        let mut metric_encoder =
            encoder.encode_descriptor("mesh_app_up", help, None, MetricType::Gauge)?;
        for (instance, result) in &fresh {
            let labels = self.owner_labels(instance.as_str(), result);
            metric_encoder.encode_family(&labels)?.encode_gauge(&i64::from(result.page.is_ok()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
