//! The usage that this process has counted and the agent has not collected yet.
//!
//! A short request is added once, when it ends. A stream is added at every collection, so that a
//! crash loses no more of it than of other traffic.

mod allowances;
mod attempts;

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

pub use allowances::Allowances;
use attempts::{Attempt, OpenAttempts};
use hashbrown::HashMap;
use http::StatusCode;
use mesh_core::policy::{Metering, QuotaUnit, UsageQuota};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{Account, ROWS_MAX, UsageCounts, UsageTable, overflow_row};
use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

/// The counters of all meters and quotas on this host. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub struct Meters {
    /// By the address of their `Metering`.
    services: Mutex<HashMap<usize, ServiceCounts>>,
    streams: Mutex<Vec<Weak<MeteredRequest>>>,
    allowances: Mutex<Allowances>,
    attempts: Mutex<OpenAttempts>,
}

#[derive(Debug)]
struct ServiceCounts {
    metering: Arc<Metering>,
    /// For each meter, the counts by key and status class.
    meters: Vec<HashMap<String, Vec<(&'static str, UsageCounts)>>>,
}

impl Meters {
    /// Takes everything counted since the last call, as usage on the day of `at`.
    pub fn take(&self, at: UnixMillis) -> UsageTable {
        let mut open = Vec::new();
        self.streams
            .lock()
            .unpoisoned()
            .retain(|stream| stream.upgrade().map(|stream| open.push(stream)).is_some());
        open.into_iter().for_each(|stream| stream.flush());
        let overdue = self.attempts.lock().unpoisoned().expire(Some(Instant::now()));
        self.count(overdue);
        let mut table = self.allowances().take(at);
        let services = mem::take(&mut *self.services.lock().unpoisoned());
        for ServiceCounts { metering, meters } in services.into_values() {
            for (meter, rows) in metering.meters.iter().zip(meters) {
                let account = Account::of_meter(meter, at);
                for (key, by_status) in rows {
                    for (status, counts) in by_status {
                        table.add(&account, &format!("{key}{status}"), counts);
                    }
                }
            }
        }
        table
    }

    /// Locks the state of the quotas. Requests wait for the guard, so hold it briefly.
    pub fn allowances(&self) -> MutexGuard<'_, Allowances> {
        self.allowances.lock().unpoisoned()
    }

    /// Counts the failed attempts that still wait for their request's outcome.
    pub fn count_open_attempts(&self) {
        let all = self.attempts.lock().unpoisoned().expire(None);
        self.count(all);
    }

    /// Counts the request `id` under the `status` that its caller got, if its first attempt failed.
    pub(crate) fn settle(&self, id: u128, status: StatusCode) {
        let attempt =
            self.attempts.lock().unpoisoned().settle(id, status_class(status), Instant::now());
        self.count(attempt);
    }

    fn count(&self, attempts: impl IntoIterator<Item = Attempt>) {
        for Attempt { metering, keys, class } in attempts {
            self.add(
                (&metering, &keys),
                class,
                UsageCounts { requests: 1, ..UsageCounts::default() },
            );
        }
    }

    fn add(
        &self, (metering, keys): (&Arc<Metering>, &str), status: &'static str, counts: UsageCounts,
    ) {
        let mut services = self.services.lock().unpoisoned();
        let service =
            services.entry(Arc::as_ptr(metering).addr()).or_insert_with(|| ServiceCounts {
                metering: Arc::clone(metering),
                meters: vec![HashMap::new(); metering.meters.len()],
            });
        for ((meter, rows), key) in
            metering.meters.iter().zip(&mut service.meters).zip(keys.split('\n'))
        {
            let by_status = if rows.len() < ROWS_MAX || rows.contains_key(key) {
                rows.entry_ref(key).or_default()
            } else {
                rows.entry(overflow_row(&meter.key, key, rows.len())).or_default()
            };
            match by_status.iter_mut().find(|(class, _)| *class == status) {
                Some((_, sum)) => sum.add(counts),
                None => by_status.push((status, counts)),
            }
        }
    }
}

/// The rows that one request is counted in.
#[derive(Debug, Default)]
pub(crate) struct UsageKeys {
    /// One line for each meter.
    pub(crate) meters: String,
    /// The index and the row of each quota that applies.
    pub(crate) quotas: Vec<(usize, String)>,
}

impl UsageKeys {
    pub(crate) fn quotas<'a>(
        &'a self, metering: &'a Metering,
    ) -> impl Iterator<Item = (&'a UsageQuota, &'a str)> {
        self.quotas
            .iter()
            .filter_map(|(index, row)| Some((metering.quotas.get(*index)?, row.as_str())))
    }
}

/// An admitted request or connection. What is left to count is counted when it is dropped.
#[derive(Debug)]
pub(crate) struct MeteredRequest {
    meters: Arc<Meters>,
    metering: Arc<Metering>,
    keys: UsageKeys,
    /// One request, retry or connection.
    itself: UsageCounts,
    /// Set if the caller will report the outcome after a failure.
    request_id: Option<u128>,
    started_at: Instant,
    status: OnceLock<&'static str>,
    is_sent: AtomicBool,
    is_counted: AtomicBool,
    counted_us: AtomicU64,
    request_bytes: AtomicU64,
    response_bytes: AtomicU64,
}

impl MeteredRequest {
    pub(crate) fn new(
        meters: &Arc<Meters>, metering: &Arc<Metering>, keys: UsageKeys,
        (itself, request_id): (UsageCounts, Option<u128>),
    ) -> Arc<Self> {
        Arc::new(Self {
            meters: Arc::clone(meters),
            metering: Arc::clone(metering),
            keys,
            itself,
            request_id,
            started_at: Instant::now(),
            status: OnceLock::new(),
            is_sent: AtomicBool::new(false),
            is_counted: AtomicBool::new(false),
            counted_us: AtomicU64::new(0),
            request_bytes: AtomicU64::new(0),
            response_bytes: AtomicU64::new(0),
        })
    }

    /// Sets the status class. A stream is from now on counted while it runs.
    pub(crate) fn set_status(self: &Arc<Self>, class: &'static str, is_stream: bool) {
        self.status.get_or_init(|| class);
        if is_stream {
            self.meters.streams.lock().unpoisoned().push(Arc::downgrade(self));
        }
    }

    /// Records whether the application may have seen the request. If not, it uses nothing.
    pub(crate) fn set_sent(&self, is_sent: bool) {
        self.is_sent.store(is_sent, Relaxed);
    }

    pub(crate) fn add_request_bytes(&self, bytes: u64) {
        self.request_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_response_bytes(&self, bytes: u64) {
        self.response_bytes.fetch_add(bytes, Relaxed);
    }

    fn flush(&self) {
        let status = self.status.get().copied().unwrap_or("none");
        let now = Instant::now();
        let elapsed_us = u64::try_from((now - self.started_at).as_micros()).unwrap_or(u64::MAX);
        let counts = UsageCounts {
            request_bytes: self.request_bytes.swap(0, Relaxed),
            response_bytes: self.response_bytes.swap(0, Relaxed),
            duration_us: elapsed_us.saturating_sub(self.counted_us.swap(elapsed_us, Relaxed)),
            ..if self.is_counted.swap(true, Relaxed) { UsageCounts::default() } else { self.itself }
        };
        let has_failed = counts.requests > 0 && matches!(status, "4xx" | "5xx" | "none");
        let open_id = self.request_id.filter(|_| has_failed);
        let requests = if open_id.is_some() { 0 } else { counts.requests };
        self.meters.add(
            (&self.metering, &self.keys.meters),
            status,
            UsageCounts { requests, ..counts },
        );
        if let Some(id) = open_id {
            let (metering, keys) = (Arc::clone(&self.metering), self.keys.meters.clone());
            let due = self.meters.attempts.lock().unpoisoned().add(
                id,
                Attempt { metering, keys, class: status },
                now,
            );
            self.meters.count(due);
        }
        for (quota, row) in self.keys.quotas(&self.metering) {
            let (unit, mut allowances) = (quota.limit.unit, self.meters.allowances());
            let allowance = allowances.of(quota, row, mesh_net::clock::of(now.into_std()));
            // Requests are charged when they are admitted.
            if unit == QuotaUnit::Bytes {
                allowance.charge(counts.amount(unit));
            }
            allowance.settle(counts.amount(unit));
        }
    }
}

impl Drop for MeteredRequest {
    fn drop(&mut self) {
        if self.status.get().is_some() || *self.is_sent.get_mut() {
            return self.flush();
        }
        for (quota, row) in self.keys.quotas(&self.metering) {
            let amount = self.itself.amount(quota.limit.unit);
            self.meters.allowances().of(quota, row, mesh_net::clock::now()).refund(amount);
        }
    }
}

pub(crate) fn status_class(status: StatusCode) -> &'static str {
    match status.as_u16() {
        ..200 => "1xx",
        200..300 => "2xx",
        300..400 => "3xx",
        400..500 => "4xx",
        500.. => "5xx",
    }
}
