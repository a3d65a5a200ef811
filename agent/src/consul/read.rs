//! Blocking queries on the catalog.
//!
//! A waiting query holds no part of the catalog. Equal queries share one response body, so a change
//! that wakes a thousand of them is rendered once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mesh_core::name::ServiceName;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::query::{CatalogQuery, ScopedQuery};
use super::request::{ConsulError, Params, Reply};
use super::{Catalog, ConsulDeps};

/// The size at which the cache of bodies is emptied, in bytes.
const CACHE_BYTES_MAX: usize = 16 << 20;
/// The maximum size of all bodies, including those that clients have yet to read, in bytes.
const BODIES_BYTES_MAX: usize = 256 << 20;

pub(super) struct CatalogReader {
    deps: Arc<ConsulDeps>,
    /// Locked while a body is rendered, so that rendering takes at most one thread.
    bodies: Arc<Mutex<BodyCache>>,
    stop: CancellationToken,
}

impl CatalogReader {
    pub(super) fn new(deps: Arc<ConsulDeps>, stop: CancellationToken) -> Self {
        let budget = Arc::new(Semaphore::new(BODIES_BYTES_MAX));
        let bodies = BodyCache { entries: BTreeMap::new(), bytes: 0, budget };
        Self { deps, bodies: Arc::new(Mutex::new(bodies)), stop }
    }

    pub(super) async fn read(
        &self, caller: &ServiceName, query: CatalogQuery, params: &Params,
    ) -> Result<Reply, ConsulError> {
        let (seen, wait) = params.blocking()?;
        let mut changes = self.deps.catalog.clone();
        let changed = changes.wait_for(|catalog| {
            !scoped(&self.deps, catalog.as_deref(), caller, &query)
                .is_ok_and(|it| it.index() == seen)
        });
        self.stop.run_until_cancelled(timeout(wait, async { drop(changed.await) })).await;
        if params.has("consistent") && !self.deps.is_connected() {
            let message = "No cluster leader: remove ?consistent to read this agent's cache";
            return Err(ConsulError::Failed(message.to_owned()));
        }
        // Taken before queueing, so that all queries that one change wakes share its body.
        let catalog = changes.borrow().clone();
        let (deps, caller) = (Arc::clone(&self.deps), caller.clone());
        let mut bodies = Arc::clone(&self.bodies).lock_owned().await;
        let render =
            move || bodies.reply(&caller, &scoped(&deps, catalog.as_deref(), &caller, &query)?);
        spawn_blocking(render).await.map_err(|error| ConsulError::Failed(error.to_string()))?
    }
}

pub(super) fn no_catalog() -> ConsulError {
    ConsulError::Failed("No cluster leader: this agent has not received the catalog yet".to_owned())
}

fn scoped<'a>(
    deps: &'a ConsulDeps, catalog: Option<&'a Catalog>, caller: &ServiceName,
    query: &'a CatalogQuery,
) -> Result<ScopedQuery<'a>, ConsulError> {
    let catalog = catalog.ok_or_else(no_catalog)?;
    let scope = catalog.summary.readers.get(caller).ok_or_else(|| {
        ConsulError::Failed(format!(
            "the servers have not registered {caller} on this node; if this lasts, run \"mesh doctor\""
        ))
    })?;
    let (datacenter, instance_port) = (deps.identity.datacenter.as_str(), deps.instance_port);
    Ok(ScopedQuery { query, catalog, scope, datacenter, instance_port })
}

/// The latest body of each query, with its index.
struct BodyCache {
    entries: BTreeMap<(ServiceName, CatalogQuery), (u64, Bytes)>,
    bytes: usize,
    budget: Arc<Semaphore>,
}

impl BodyCache {
    fn reply(
        &mut self, caller: &ServiceName, query: &ScopedQuery<'_>,
    ) -> Result<Reply, ConsulError> {
        let (key, wanted) = ((caller.clone(), query.query.clone()), query.index());
        let cached = self.entries.remove(&key);
        self.bytes -= cached.as_ref().map_or(0, |(_, body)| key.1.size() + body.len());
        let (index, body) = match cached.filter(|(index, _)| *index >= wanted) {
            Some(cached) => cached,
            None => (wanted, self.render(query)?),
        };
        self.bytes += key.1.size() + body.len();
        self.entries.insert(key, (index, body.clone()));
        Ok(Reply { body, index: Some(index), is_filtered: query.is_filtered() })
    }

    fn render(&mut self, query: &ScopedQuery<'_>) -> Result<Bytes, ConsulError> {
        if self.bytes > CACHE_BYTES_MAX {
            (self.entries, self.bytes) = (BTreeMap::new(), 0);
        }
        let body = query.render().map_err(|error| ConsulError::Failed(error.to_string()))?;
        let size = u32::try_from(body.len()).unwrap_or(u32::MAX);
        let _permit = Arc::clone(&self.budget).try_acquire_many_owned(size).map_err(|_| {
            ConsulError::Busy("too many large responses are waiting for their clients: try again")
        })?;
        Ok(Bytes::from_owner(BudgetedBody { body, _permit }))
    }
}

struct BudgetedBody {
    body: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
