//! [`Load`]: what is known of one endpoint.

use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mesh_http::message::Part;
use mesh_traffic::balance::choice::Cost;
use mesh_traffic::balance::ewma::{Ewma, FAILURE_NS};
use mesh_traffic::retry::Outcome;
use prometheus_client::metrics::counter::Counter;

use crate::http::grpc;
use crate::upstream::resilience::{Place, Rest};

/// How long an endpoint that took no call counts as refusing. Short: one that restarted may not be
/// asked for a while, and must be there for the calls of the next one that does.
const REFUSING: Duration = Duration::from_secs(1);

/// Not seen yet; may not be used; may be used.
const NEW: u8 = 0;
const OUT: u8 = 1;
const IN: u8 = 2;

/// Instead of a time: no answer began.
const UNANSWERED: u64 = u64::MAX;

/// The load of one endpoint, and what its answers said.
#[derive(Debug)]
pub(super) struct Load {
    outstanding: AtomicU32,
    ewma: Mutex<Ewma>,
    /// Until when it asked to be left alone.
    later_ns: AtomicU64,
    /// Until when it counts as refusing calls.
    refusing_ns: AtomicU64,
    /// Since when it may be used.
    since_ns: AtomicU64,
    /// [`NEW`], [`OUT`] or [`IN`].
    state: AtomicU8,
    /// Answers that broke off after they began, of all endpoints of the service.
    broken: Counter,
}

impl Load {
    /// Of an endpoint that was not seen yet.
    pub(super) fn new(now_ns: u64, broken: Counter) -> Self {
        Self {
            outstanding: AtomicU32::new(0),
            ewma: Mutex::new(Ewma::new(now_ns)),
            later_ns: AtomicU64::new(0),
            refusing_ns: AtomicU64::new(0),
            since_ns: AtomicU64::new(now_ns),
            state: AtomicU8::new(NEW),
            broken,
        }
    }

    /// Takes note of whether it may be used; since when it may.
    pub(super) fn seen(&self, usable: bool, now_ns: u64) -> u64 {
        let before = self.state.swap(if usable { IN } else { OUT }, Ordering::Relaxed);
        if usable && before != IN {
            self.since_ns.store(now_ns, Ordering::Relaxed);
        }
        if usable && before == OUT {
            // it passes its checks again: how it fared before says nothing of it now
            *self.ewma.lock().unwrap_or_else(PoisonError::into_inner) = Ewma::new(now_ns);
        }
        self.since_ns()
    }

    /// Since when it may be used.
    pub(super) fn since_ns(&self) -> u64 {
        self.since_ns.load(Ordering::Relaxed)
    }

    /// Calls in flight.
    pub(super) fn outstanding(&self) -> f64 {
        f64::from(self.outstanding.load(Ordering::Relaxed))
    }

    /// Calls in flight, and the latency as it counts now, in nanoseconds.
    pub(super) fn figures(&self, now_ns: u64) -> (u32, f64) {
        let ewma = *self.ewma.lock().unwrap_or_else(PoisonError::into_inner);
        (self.outstanding.load(Ordering::Relaxed), ewma.decayed(now_ns))
    }

    /// What one more call costs if the endpoint is due `share` of a whole one.
    pub(super) fn cost(&self, share: f64, now_ns: u64) -> Cost {
        let ewma = *self.ewma.lock().unwrap_or_else(PoisonError::into_inner);
        ewma.cost(self.outstanding() / share, now_ns)
    }

    /// Whether nobody saw the last call to it, a moment ago.
    pub(super) fn is_refusing(&self, now_ns: u64) -> bool {
        now_ns < self.refusing_ns.load(Ordering::Relaxed)
    }

    /// Whether it asked to be left alone.
    pub(super) fn is_later(&self, now_ns: u64) -> bool {
        self.later(now_ns).is_some()
    }

    /// For how many more nanoseconds it asked to be left alone.
    pub(super) fn later(&self, now_ns: u64) -> Option<u64> {
        let left = self.later_ns.load(Ordering::Relaxed).saturating_sub(now_ns);
        (left > 0).then_some(left)
    }
}

/// Where the time of one try went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Times {
    /// A link was made, or waited for.
    pub(crate) connect: Duration,
    /// From then on, until its answer began ...
    pub(crate) took: Duration,
    /// ... and how much of that was the application's.
    pub(crate) app: Duration,
}

/// A call in flight on an endpoint until dropped; what came of it is told with [`InFlight::done`].
#[derive(Debug)]
pub(crate) struct InFlight {
    load: Arc<Load>,
    origin: Instant,
    /// Of `origin`, when it was begun with ...
    made_ns: u64,
    /// ... and when the endpoint could be asked, and had answered, or [`UNANSWERED`].
    began_ns: AtomicU64,
    answered_ns: AtomicU64,
    /// What the endpoint's agent says that its application took, in microseconds.
    app_us: u64,
    /// Its place among the calls that policy counts.
    place: Option<Place>,
    /// What is left of its answer, where policy looks at how endpoints fare.
    rest: Option<Rest>,
}

impl InFlight {
    pub(super) fn new(load: Arc<Load>, origin: Instant, made_ns: u64) -> Self {
        load.outstanding.fetch_add(1, Ordering::Relaxed);
        Self {
            load,
            origin,
            made_ns,
            began_ns: AtomicU64::new(made_ns),
            answered_ns: AtomicU64::new(UNANSWERED),
            app_us: 0,
            place: None,
            rest: None,
        }
    }

    /// Keeps `place` until the call ends.
    pub(crate) fn hold(&mut self, place: Place) {
        self.place = Some(place);
    }

    /// Watches `rest` of the answer.
    pub(crate) fn watch(&mut self, rest: Option<Rest>) {
        self.rest = rest;
    }

    /// A part of the answer passes. A call of gRPC whose status was still to come is judged by the
    /// first, and what its trailers say may count against the endpoint.
    pub(crate) fn see(&mut self, part: &Part) {
        let ended = match part {
            Part::Data(_) => None,
            Part::Trailers(fields) => grpc::outcome_in(fields),
        };
        if let Some(place) = &mut self.place {
            place.judge(ended.unwrap_or(Outcome::Answered(200, None)));
        }
        let failed = ended.filter(|ended| !ended.is_good());
        if failed.is_some() {
            self.observe(FAILURE_NS);
        }
        if let Some(rest) = &mut self.rest {
            rest.see(failed);
        }
    }

    /// The answer was ended by policy, for which no endpoint is to blame or to praise.
    pub(crate) fn cut_short(&mut self) {
        if let Some(rest) = self.rest.take() {
            rest.forget();
        }
    }

    /// The answer broke off after it began: as bad as none.
    pub(crate) fn broke_off(&mut self) {
        self.load.broken.inc();
        self.observe(FAILURE_NS);
        if let Some(place) = &mut self.place {
            place.judge(Outcome::Broken);
        }
        if let Some(rest) = &mut self.rest {
            rest.see(Some(Outcome::Broken));
        }
    }

    /// The call begins now: making a link is no property of the endpoint, and counted as its
    /// latency it would keep calls off an endpoint for having been cold.
    pub(crate) fn link_ready(&self) {
        self.began_ns.store(nanos(self.origin), Ordering::Relaxed);
    }

    /// The call's answer began, well or not.
    pub(crate) fn done(&self, ok: bool) {
        let now = nanos(self.origin);
        self.answered_ns.store(now, Ordering::Relaxed);
        let took = now.saturating_sub(self.began_ns.load(Ordering::Relaxed));
        self.observe_at(if ok { took } else { took.max(FAILURE_NS) }, now);
        self.load.refusing_ns.store(0, Ordering::Relaxed);
    }

    /// Nobody saw the call: its endpoint refused it, or is out of reach.
    pub(crate) fn unseen(&self) {
        self.done(false);
        let until = (self.origin.elapsed() + REFUSING).as_nanos();
        self.load.refusing_ns.store(u64::try_from(until).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The call's answer began, and says nothing of the endpoint: the mesh itself refused the caller.
    pub(crate) fn refused(&self) {
        self.answered_ns.store(nanos(self.origin), Ordering::Relaxed);
    }

    /// The endpoint's agent says that its application took so long.
    pub(crate) fn app_took(&mut self, app_us: u64) {
        self.app_us = app_us;
    }

    /// Where its time went until its answer began.
    pub(crate) fn times(&self) -> Times {
        let began = self.began_ns.load(Ordering::Relaxed);
        let answered = self.answered_ns.load(Ordering::Relaxed);
        let answered = if answered == UNANSWERED { began } else { answered };
        Times {
            connect: Duration::from_nanos(began.saturating_sub(self.made_ns)),
            took: Duration::from_nanos(answered.saturating_sub(began)),
            app: Duration::from_micros(self.app_us),
        }
    }

    fn observe(&self, latency: u64) {
        self.observe_at(latency, nanos(self.origin));
    }

    fn observe_at(&self, latency: u64, now: u64) {
        let mut ewma = self.load.ewma.lock().unwrap_or_else(PoisonError::into_inner);
        *ewma = ewma.observe(latency, now);
    }

    pub(super) fn later(&self, until_ns: u64) {
        self.load.later_ns.store(until_ns, Ordering::Relaxed);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.load.outstanding.fetch_sub(1, Ordering::Relaxed);
        if *self.answered_ns.get_mut() == UNANSWERED {
            // whoever gave up waited at least so long, or an endpoint that hangs would look fast for ever
            let now = nanos(self.origin);
            let waited = now.saturating_sub(*self.began_ns.get_mut()).min(FAILURE_NS);
            let mut ewma = self.load.ewma.lock().unwrap_or_else(PoisonError::into_inner);
            *ewma = ewma.observe_least(waited, now);
        }
    }
}

pub(super) fn nanos(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
