//! A worker's verdicts on the certificates of calls within the host. State kind: *derived*.

use std::sync::{Arc, Mutex, Weak};

use hashbrown::HashMap;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::tls::SvidSource;
use mesh_sys::sync::Unpoisoned;

use crate::connection::peer::Peer;

/// The most pairs of caller and callee whose verdict a worker keeps.
const VERDICTS_MAX: usize = 1_024;

/// That the certificates of a caller and its callee are valid.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) expires_at: UnixMillis,
    /// An external service has none.
    pub(crate) has_callee_certificate: bool,
    /// The caller, as the inbound side sees it.
    pub(crate) peer: Peer,
}

#[derive(Debug)]
struct KeptVerdict {
    verdict: Verdict,
    generation: u64,
    /// Keeps the address in its key from being reused.
    _caller: Weak<SvidSource>,
}

/// The verdicts, by the address of the caller's `SvidSource` and by callee.
#[derive(Debug, Default)]
pub(crate) struct LocalVerdicts(Mutex<HashMap<(usize, ServiceName), KeptVerdict>>);

impl LocalVerdicts {
    /// Returns the `peer` and `has_callee_certificate` of a verdict. Calls `decide` unless one has
    /// been made in this `generation` of the identities, and has not expired by `now`.
    pub(crate) fn get<E>(
        &self, (caller, callee): (&Arc<SvidSource>, &ServiceName),
        (generation, now): (u64, UnixMillis), decide: impl FnOnce() -> Result<Verdict, E>,
    ) -> Result<(Peer, bool), E> {
        let (key, mut all) =
            ((Arc::as_ptr(caller).addr(), callee.clone()), self.0.lock().unpoisoned());
        let holds = |it: &&KeptVerdict| it.generation == generation && now < it.verdict.expires_at;
        let parts = |verdict: &Verdict| (Arc::clone(&verdict.peer), verdict.has_callee_certificate);
        if let Some(kept) = all.get(&key).filter(holds) {
            return Ok(parts(&kept.verdict));
        }
        let kept = KeptVerdict { verdict: decide()?, generation, _caller: Arc::downgrade(caller) };
        if all.len() >= VERDICTS_MAX {
            all.clear();
        }
        Ok(parts(&all.entry(key).insert(kept).get().verdict))
    }
}
