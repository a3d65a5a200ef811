//! Sessions, which hold locks for as long as their owner renews them and its checks pass.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::{KvEntry, KvStore, KvWriter};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

/// A session. Its TTL is kept by the leader, outside the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Session {
    /// Its ID, a random UUID.
    pub id: String,
    /// The name that its client gave it.
    pub name: String,
    /// The service that created it, whose processes may use it on any node.
    pub service: ServiceName,
    /// The node on which it was created. It ends when that is removed.
    pub node: NodeName,
    /// Its TTL as the client wrote it, or empty.
    pub ttl: String,
    /// Its TTL in milliseconds, or 0 for none. It ends after twice that without a renewal.
    pub ttl_ms: u64,
    /// How long its keys cannot be locked after it has ended, in milliseconds.
    pub lock_delay_ms: u64,
    /// Whether its keys are deleted when it ends, instead of released.
    pub deletes_keys: bool,
    /// The IDs of the node's checks that it depends on. With `serfHealth` it ends when the node is gone.
    pub node_checks: Vec<String>,
    /// The IDs of the services' checks that it depends on.
    pub service_checks: Vec<String>,
    /// The same checks except `serfHealth`, by instance and by the check's name in the mesh.
    pub watched: Vec<(InstanceId, String)>,
    /// The index at which it was created.
    pub index: u64,
}

impl Session {
    /// The check that passes while a node's agent is alive.
    pub const NODE_CHECK: &str = "serfHealth";
    /// The longest lock delay, as in Consul. A longer one is shortened.
    pub const LOCK_DELAY_MS_MAX: u64 = 60_000;
    /// The range of a TTL in milliseconds, as in Consul.
    pub const TTL_MS: std::ops::RangeInclusive<u64> = 10_000..=86_400_000;
    /// The maximum number of sessions of one service.
    pub(crate) const PER_SERVICE_MAX: usize = 5_000;
    /// The maximum number of sessions.
    pub(crate) const COUNT_MAX: usize = 20_000;
    /// The maximum size of a session's texts together, in bytes.
    pub const TEXT_BYTES_MAX: usize = 4096;

    /// Creates a session with Consul's defaults.
    pub fn new(id: String, service: ServiceName, node: NodeName) -> Self {
        Self {
            id,
            name: String::new(),
            service,
            node,
            ttl: String::new(),
            ttl_ms: 0,
            lock_delay_ms: 15_000,
            deletes_keys: false,
            node_checks: vec![Self::NODE_CHECK.to_owned()],
            service_checks: Vec::new(),
            watched: Vec::new(),
            index: 0,
        }
    }

    /// Returns the size of its texts, in bytes.
    pub fn text_bytes(&self) -> usize {
        let checks = self.node_checks.iter().chain(&self.service_checks);
        let watched = self.watched.iter().map(|(id, name)| id.as_str().len() + name.len());
        let texts = checks.chain([&self.id, &self.name, &self.ttl]).map(|text| text.len() + 1);
        texts.chain(watched).sum()
    }

    /// Returns whether a delay that lasts `until` applies at `now`. One that ends far in the future
    /// came from a leader whose clock was ahead, and has passed.
    pub(super) fn is_delayed(until: UnixMillis, now: UnixMillis) -> bool {
        (1..=10 * Self::LOCK_DELAY_MS_MAX).contains(&until.since(now))
    }
}

impl KvStore {
    /// Returns the session `id`.
    pub fn session(&self, id: &str) -> Option<&Session> {
        self.sessions.get(id).map(Arc::as_ref)
    }

    /// Returns all sessions, by ID.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.values().map(Arc::as_ref)
    }

    /// Returns each locked key after the ID of its session.
    pub fn locks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.locks.keys().map(|(id, key)| (id.as_str(), key.as_str()))
    }
}

impl KvWriter<'_> {
    pub(crate) fn create_session(&mut self, session: &Session) {
        let session = Session { index: self.advance(), ..session.clone() };
        self.store.counters.sessions_index = session.index;
        self.store.sessions.insert(SmolStr::new(&session.id), Arc::new(session));
    }

    pub(crate) fn end_session(&mut self, id: &str) {
        let Some((id, session)) = self.store.sessions.remove_with_key(id) else { return };
        self.store.counters.sessions_index = self.advance();
        let locks = self.store.locks.clone();
        let own = locks.range((id.clone(), SmolStr::default())..).map(|(lock, ())| lock);
        for (_, key) in own.take_while(|(holder, _)| *holder == id) {
            match self.store.entries.get(key).filter(|_| !session.deletes_keys).cloned() {
                Some(held) => {
                    drop(self.put(key, KvEntry { session: None, ..KvEntry::clone(&held) }))
                }
                None => self.delete(key),
            }
            if session.lock_delay_ms > 0 {
                let delay_ms = session.lock_delay_ms.min(Session::LOCK_DELAY_MS_MAX);
                self.delay(key, self.now.plus(delay_ms));
            }
        }
    }
}
