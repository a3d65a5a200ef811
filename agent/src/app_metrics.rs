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

use crate::registry::HostState;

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
    told: ArcSwap<BTreeMap<InstanceId, Arc<ScrapeResult>>>,
    /// Counts scrapes of the agent. A change triggers the next fetch.
    read: watch::Sender<u64>,
    /// The agent's own `process_*` metrics. Applications use the same names, so these are merged
    /// like an application's.
    process: Registry,
}

/// The result of scraping one application.
#[derive(Debug)]
struct ScrapeResult {
    service: String,
    at: Instant,
    /// The parsed metrics, or the reason why they are omitted.
    page: Result<Exposition, String>,
}

/// An application to scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScrapeTarget {
    instance: InstanceId,
    service: String,
    address: SocketAddr,
    path: String,
}

impl AppMetrics {
    pub(crate) fn new(node: String) -> Arc<Self> {
        let mut process = Registry::default();
        register_process(&mut process);
        Arc::new(Self { node, told: ArcSwap::default(), read: watch::Sender::new(0), process })
    }

    /// Appends the metrics of the applications and of this process to `body`, an exposition in
    /// `format` whose names all begin with `mesh_`.
    pub(crate) fn append_to(&self, body: &mut Vec<u8>, format: Format) -> fmt::Result {
        let mut process = String::new();
        text::encode(&mut process, &self.process)?;
        let process = parse::page(&process).map_err(|_| fmt::Error)?;
        let fresh = self.fresh();
        let owner = |(instance, told): &(InstanceId, Arc<ScrapeResult>)| {
            // Names of services, instances and nodes need no escaping.
            let labels = self.owner_labels(instance.as_str(), told);
            labels.map(|(key, value)| format!("{key}=\"{value}\"")).join(",")
        };
        let owners: Vec<String> = fresh.iter().map(owner).collect();
        let mut pages = vec![("", &process)];
        for (owner, (_, told)) in owners.iter().zip(&fresh) {
            pages.extend(told.page.iter().map(|page| (owner.as_str(), page)));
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
        let told = self.told.load();
        let fresh = told.iter().filter(|(_, told)| told.at.elapsed() < SCRAPE_AGE_MAX);
        fresh.map(|(instance, told)| (instance.clone(), Arc::clone(told))).collect()
    }

    fn store_result(&self, source: &ScrapeTarget, page: Result<Exposition, String>) {
        let before = self.told.load().get(&source.instance).cloned();
        let duplicates =
            |page: &Result<Exposition, _>| page.as_ref().map_or(0, |page| page.duplicates);
        if duplicates(&page) > 0 && before.as_ref().is_none_or(|told| duplicates(&told.page) == 0) {
            tracing::warn!(
                instance = %source.instance,
                duplicates = duplicates(&page),
                "the application's metrics repeat a series; only its first value is exposed"
            );
        }
        let is_new = |why: &String| before.is_none_or(|told| told.page.as_ref().err() != Some(why));
        if let Err(why) = page.as_ref()
            && is_new(why)
        {
            tracing::warn!(instance = %source.instance, "omitting the application's metrics: {why}");
        }
        let service = source.service.clone();
        let told = Arc::new(ScrapeResult { service, at: Instant::now(), page });
        self.told.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.insert(source.instance.clone(), Arc::clone(&told));
            all
        });
    }

    fn owner_labels<'a>(
        &'a self, instance: &'a str, told: &'a ScrapeResult,
    ) -> [(&'a str, &'a str); 3] {
        [("service", &told.service), ("instance", instance), ("node", &self.node)]
    }

    fn retain_targets(&self, sources: &[ScrapeTarget]) {
        let is_there = |id: &InstanceId| sources.iter().any(|source| source.instance == *id);
        if !self.told.load().keys().all(is_there) {
            self.told.rcu(|all| {
                let mut all = BTreeMap::clone(all);
                all.retain(|id, _| is_there(id));
                all
            });
        }
    }
}

/// Scrapes the applications in `host` until `stop`. Each scrape of the agent triggers a fetch from
/// every application that has none in flight.
pub(crate) async fn run(
    apps: Arc<AppMetrics>, host: watch::Receiver<Arc<HostState>>, stop: CancellationToken,
) {
    let mut read = apps.read.subscribe();
    let mut asking: JoinSet<(ScrapeTarget, Result<Exposition, String>)> = JoinSet::new();
    // When each application was last scraped, and which scrapes are in flight.
    let mut asked: BTreeMap<InstanceId, Instant> = BTreeMap::new();
    let mut busy: BTreeSet<InstanceId> = BTreeSet::new();
    loop {
        // All branches are cancel safe.
        tokio::select! {
            () = stop.cancelled() => break,
            Some(done) = asking.join_next() => {
                // An error means that the task panicked, which is already logged. That application
                // is not scraped again.
                let Ok((source, page)) = done else { continue };
                busy.remove(&source.instance);
                apps.store_result(&source, page);
            }
            changed = read.changed() => {
                if changed.is_err() {
                    break;
                }
                let sources = scrape_targets(&host.borrow());
                apps.retain_targets(&sources);
                asked.retain(|id, _| sources.iter().any(|source| source.instance == *id));
                for source in sources {
                    let last = asked.get(&source.instance);
                    let is_early = last.is_some_and(|last| last.elapsed() < SCRAPE_INTERVAL_MIN);
                    if is_early || !busy.insert(source.instance.clone()) {
                        continue;
                    }
                    asked.insert(source.instance.clone(), Instant::now());
                    asking.spawn(scrape(source));
                }
            }
        }
    }
    asking.shutdown().await;
}

async fn scrape(source: ScrapeTarget) -> (ScrapeTarget, Result<Exposition, String>) {
    let asking = async {
        let text = fetch::get(source.address, &source.path).await?;
        parse::page(&text)
    };
    let page = timeout(SCRAPE_TIMEOUT, asking).await;
    let page = page.unwrap_or_else(|_| Err(format!("no response within {SCRAPE_TIMEOUT:?}")));
    (source, page)
}

/// Returns the instances that expose metrics. If there are too many, the first ones by name are
/// used.
fn scrape_targets(host: &HostState) -> Vec<ScrapeTarget> {
    let source = |(id, declared): (&InstanceId, &Arc<crate::registry::DeclaredInstance>)| {
        let metrics = declared.file.metrics.as_ref()?;
        Some(ScrapeTarget {
            instance: id.clone(),
            service: declared.file.service.to_string(),
            address: SocketAddr::new(declared.file.address, metrics.port),
            path: metrics.path.clone(),
        })
    };
    host.instances.iter().filter_map(source).take(APPS_MAX).collect()
}

/// Reports `mesh_app_up`, and triggers the next fetch.
impl Collector for AppMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.read.send_modify(|count| *count += 1);
        let fresh = self.fresh();
        if fresh.is_empty() {
            return Ok(());
        }
        let help = "Whether the last scrape of an application's metrics succeeded";
        let mut of = encoder.encode_descriptor("mesh_app_up", help, None, MetricType::Gauge)?;
        for (instance, told) in &fresh {
            let labels = self.owner_labels(instance.as_str(), told);
            of.encode_family(&labels)?.encode_gauge(&i64::from(told.page.is_ok()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
