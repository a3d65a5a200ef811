//! Blocking queries on the catalog.
//!
//! A waiting query holds no part of the catalog. Equal queries share one response body, so a change
//! that wakes a thousand of them is rendered once. They keep waiting if that body is the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mesh_core::name::ServiceName;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::budget::BodyBudget;
use super::query::{CatalogQuery, ScopedQuery};
use super::request::{ConsulError, Params, Reply};
use super::{Catalog, ConsulDeps};

/// The size at which the cache of bodies is emptied, in bytes.
const CACHE_BYTES_MAX: usize = 16 << 20;

pub(super) struct CatalogReader {
    deps: Arc<ConsulDeps>,
    /// Locked while a body is rendered, so that rendering takes at most one thread.
    bodies: Arc<Mutex<BodyCache>>,
    stop: CancellationToken,
}

impl CatalogReader {
    pub(super) fn new(deps: Arc<ConsulDeps>, budget: BodyBudget, stop: CancellationToken) -> Self {
        let bodies = BodyCache { entries: BTreeMap::new(), bytes: 0, budget };
        Self { deps, bodies: Arc::new(Mutex::new(bodies)), stop }
    }

    pub(super) async fn read(
        &self, caller: &ServiceName, query: CatalogQuery, params: &Params,
    ) -> Result<Reply, ConsulError> {
        let (seen, wait) = params.blocking()?;
        let (deadline, mut checked) = (Instant::now() + wait, seen);
        let mut changes = self.deps.catalog.clone();
        loop {
            let changed = changes.wait_for(|catalog| {
                !scoped(&self.deps, catalog.as_deref(), caller, &query)
                    .is_ok_and(|it| it.index() == checked)
            });
            let waiting = timeout_at(deadline, async { changed.await.is_ok() });
            let has_changed =
                matches!(self.stop.run_until_cancelled(waiting).await, Some(Ok(true)));
            if params.has("consistent") && !self.deps.is_connected() {
                let message = "No cluster leader: remove ?consistent to read this agent's cache";
                return Err(ConsulError::Failed(message.to_owned()));
            }
            // Taken before queueing, so that all queries that one change wakes share its body.
            let catalog = changes.borrow().clone();
            checked = scoped(&self.deps, catalog.as_deref(), caller, &query)?.index();
            let reply = self.render(catalog, caller.clone(), query.clone()).await?;
            if !has_changed || reply.index != Some(seen) {
                return Ok(reply);
            }
        }
    }

    async fn render(
        &self, catalog: Option<Arc<Catalog>>, caller: ServiceName, query: CatalogQuery,
    ) -> Result<Reply, ConsulError> {
        let (deps, mut bodies) =
            (Arc::clone(&self.deps), Arc::clone(&self.bodies).lock_owned().await);
        let render =
            move || bodies.reply(&caller, &scoped(&deps, catalog.as_deref(), &caller, &query)?);
        spawn_blocking(render).await.map_err(|error| ConsulError::Failed(error.to_string()))?
    }
}

pub(super) fn no_catalog() -> ConsulError {
    ConsulError::Failed("No cluster leader: this agent has not received the catalog yet".to_owned())
}

fn scoped<'a>(
    deps: &'a ConsulDeps, catalog: Option<&'a Catalog>, caller: &'a ServiceName,
    query: &'a CatalogQuery,
) -> Result<ScopedQuery<'a>, ConsulError> {
    let catalog = catalog.ok_or_else(no_catalog)?;
    let scope = catalog.summary.readers.get(caller).ok_or_else(|| {
        ConsulError::Failed(format!(
            "the servers have not registered {caller} on this node; if this lasts, run \"mesh doctor\""
        ))
    })?;
    let (datacenter, instance_port) = (deps.identity.datacenter.as_str(), deps.instance_port);
    Ok(ScopedQuery { query, catalog, caller, scope, datacenter, instance_port })
}

/// The latest body of each query.
struct BodyCache {
    entries: BTreeMap<(ServiceName, CatalogQuery), CachedBody>,
    bytes: usize,
    budget: BodyBudget,
}

struct CachedBody {
    body: Bytes,
    /// The index at which the body last changed.
    index: u64,
    /// The query's index at which it was last rendered.
    rendered_at: u64,
}

impl BodyCache {
    fn reply(
        &mut self, caller: &ServiceName, query: &ScopedQuery<'_>,
    ) -> Result<Reply, ConsulError> {
        let (key, wanted) = ((caller.clone(), query.query.clone()), query.index());
        let cached = self.entries.remove(&key);
        self.bytes -= cached.as_ref().map_or(0, |old| key.1.size() + old.body.len());
        let entry = match cached {
            Some(cached) if cached.rendered_at >= wanted => cached,
            outdated => {
                if self.bytes > CACHE_BYTES_MAX {
                    (self.entries, self.bytes) = (BTreeMap::new(), 0);
                }
                let body = self.budget.charge(query.render())?;
                let index = outdated.filter(|old| old.body == body).map_or(wanted, |old| old.index);
                CachedBody { body, index, rendered_at: wanted }
            }
        };
        let (body, index) = (entry.body.clone(), Some(entry.index));
        self.bytes += key.1.size() + body.len();
        self.entries.insert(key, entry);
        Ok(Reply { body, index, is_filtered: query.is_filtered(), ..Reply::default() })
    }
}
