//! The listeners whose callers are identified, and whether they may hold back FINs. State kind:
//! *ephemeral*.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::attest::release_fin;

#[derive(Debug, Default)]
pub(crate) struct CallerListeners {
    all: Mutex<Vec<Weak<TcpListener>>>,
    /// A process of an earlier release would never let a FIN through, so this is set only while no
    /// such process can accept.
    may_filter: AtomicBool,
    pub(crate) changed: Notify,
    pub(crate) prepared: Preparations,
}

/// What the firewall helper does for callers. Each token is cancelled once that work has been done,
/// has failed, or is not needed.
#[derive(Debug, Default)]
pub(crate) struct Preparations {
    pub(crate) filters: CancellationToken,
    pub(crate) stamps: CancellationToken,
    pub(crate) holds: CancellationToken,
}

impl CallerListeners {
    pub(crate) fn add(&self, listener: &Arc<TcpListener>) {
        let mut all = self.all.lock().unpoisoned();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(listener));
        self.changed.notify_one();
    }

    pub(crate) fn all(&self) -> Vec<Arc<TcpListener>> {
        let all = self.all.lock().unpoisoned();
        all.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn may_filter(&self) -> bool {
        self.may_filter.load(Ordering::SeqCst)
    }

    /// Allows the filters, or removes them before it returns.
    pub(crate) fn set_may_filter(&self, may_filter: bool) {
        if self.may_filter.swap(may_filter, Ordering::SeqCst) && may_filter {
            return;
        }
        for listener in self.all().iter().filter(|_| !may_filter) {
            release_fin(listener);
        }
        self.changed.notify_one();
    }
}
