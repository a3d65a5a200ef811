//! Counts what each service holds of the agent. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use hashbrown::HashMap;
use mesh_core::api::Condition;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::fair_share::{Decision, Holdings};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// With this many accounts of one role, those that hold nothing are dropped.
const ACCOUNTS_MAX: usize = 1_024;

/// How many requests of a paced service start in one turn of a worker's event loop.
const REQUESTS_PER_TURN: usize = 8;

/// How long status names a service after it was last refused.
const SHOWN_FOR: Duration = Duration::from_secs(300);

/// What a service holds connections as. Each role has a share of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Caller,
    Callee,
    /// A site of a gateway.
    Site,
}

impl Role {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Caller => "caller",
            Self::Callee => "callee",
            Self::Site => "site",
        }
    }
}

/// A number of seats, each for one connection or request, and who holds them.
#[derive(Debug)]
pub(crate) struct Shares {
    pub(crate) capacity: AtomicUsize,
    total: Arc<AtomicUsize>,
    by_role: [ArcSwap<HashMap<Box<str>, Arc<Account>>>; 3],
    workers: usize,
}

/// The seats of one service in one role.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) role: Role,
    pub(crate) name: Box<str>,
    held: AtomicUsize,
    total: Arc<AtomicUsize>,
    /// The most seats that it gets while memory is short.
    pub(crate) ceiling: AtomicUsize,
    /// Its requests since the monitor last looked.
    pub(crate) requests: AtomicU32,
    /// Whether it floods the workers while another service needs them.
    pub(crate) is_paced: AtomicBool,
    /// Once it is at its share, how many seats each of its callers or destinations had, and when.
    pub(crate) other_ends: Mutex<Option<(Instant, BTreeMap<String, usize>)>>,
    /// One for each worker.
    turns: Box<[Semaphore]>,
}

/// Counts for an account until it is dropped.
#[derive(Debug)]
pub(crate) struct Seat(pub(crate) Arc<Account>);

impl Shares {
    /// Creates shares whose requests can be paced on `workers` workers.
    pub(crate) fn new(capacity: usize, workers: usize) -> Self {
        Self {
            capacity: capacity.into(),
            total: Arc::default(),
            by_role: Default::default(),
            workers,
        }
    }

    pub(crate) fn account(&self, role: Role, name: &str) -> Arc<Account> {
        let accounts = &self.by_role[role as usize];
        loop {
            if let Some(account) = accounts.load().get(name) {
                return Arc::clone(account);
            }
            accounts.rcu(|before| {
                let mut all = HashMap::clone(before);
                all.retain(|_, one| before.len() < ACCOUNTS_MAX || one.held() > 0);
                all.entry(name.into()).or_insert_with(|| self.new_account(role, name));
                all
            });
        }
    }

    fn new_account(&self, role: Role, name: &str) -> Arc<Account> {
        Arc::new(Account {
            role,
            name: name.into(),
            held: 0.into(),
            total: Arc::clone(&self.total),
            ceiling: usize::MAX.into(),
            requests: 0.into(),
            is_paced: false.into(),
            other_ends: Mutex::default(),
            turns: (0..self.workers).map(|_| Semaphore::new(REQUESTS_PER_TURN)).collect(),
        })
    }

    pub(crate) fn accounts(&self) -> Vec<Arc<Account>> {
        self.by_role.iter().flat_map(|all| Vec::from_iter(all.load().values().cloned())).collect()
    }

    pub(crate) fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.total() >= self.capacity.load(Relaxed)
    }

    /// Decides on one more seat for `account`, and returns the account that holds the most.
    pub(crate) fn decide(&self, account: &Arc<Account>) -> (Decision, Arc<Account>) {
        let all = self.accounts();
        let others = all.iter().filter(|one| !Arc::ptr_eq(one, account)).map(|one| one.held());
        let decision = Holdings::new(account.held(), others).decide(self.capacity.load(Relaxed));
        (decision, Arc::clone(all.iter().max_by_key(|one| one.held()).unwrap_or(account)))
    }
}

impl Account {
    pub(crate) fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    pub(crate) fn seat(self: Arc<Self>) -> Seat {
        self.held.fetch_add(1, Relaxed);
        self.total.fetch_add(1, Relaxed);
        Seat(self)
    }

    /// Counts a request on `worker`. If the service is paced, returns what it must wait for, so that
    /// the requests of others wait for only a few of its own.
    pub(crate) fn turn(&self, worker: usize) -> Option<BoxFuture<'_, ()>> {
        self.requests.fetch_add(1, Relaxed);
        let turns = self.turns.get(worker).filter(|_| self.is_paced.load(Relaxed))?;
        Some(Box::pin(async {
            let _permit = turns.acquire().await;
            // It resumes once the worker has looked for new input.
            tokio::task::yield_now().await;
        }))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.held.fetch_sub(1, Relaxed);
        self.0.total.fetch_sub(1, Relaxed);
    }
}

/// The shares of the agent's file descriptors and memory, and who has exceeded any share.
#[derive(Debug)]
pub(crate) struct HostShares {
    pub(crate) host: Shares,
    exceeded: Mutex<BTreeMap<(Role, Box<str>), Excess>>,
}

#[derive(Debug)]
struct Excess {
    at: Instant,
    held: usize,
    refused: usize,
    limit: &'static str,
    /// The service to which a caller had the most connections, and their number.
    destination: Option<(String, usize)>,
}

impl HostShares {
    pub(crate) fn new(workers: usize) -> Self {
        Self { host: Shares::new(usize::MAX, workers), exceeded: Mutex::default() }
    }

    /// Records that `account` has lost `count` connections or requests to `limit`.
    pub(crate) fn record_excess(
        &self, account: &Account, count: usize, limit: &'static str,
        destination: Option<(String, usize)>,
    ) {
        let (mut all, key, held) =
            (self.recent(), (account.role, account.name.clone()), account.held());
        let before = all.get(&key).map(|excess| excess.refused);
        if before.is_none() {
            tracing::warn!(
                name = &*account.name,
                role = account.role.as_str(),
                held,
                "refusing connections beyond {limit}"
            );
        }
        all.insert(
            key,
            Excess {
                at: Instant::now(),
                held,
                refused: before.unwrap_or(0) + count,
                limit,
                destination,
            },
        );
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let condition = |((role, name), excess): (&(Role, Box<str>), &Excess)| {
            let Excess { held, refused, limit, destination, .. } = excess;
            let hangs =
                destination.as_ref().map(|(to, _)| format!("{to} hangs, or {name} leaks them"));
            let (holder, cause) = match role {
                Role::Caller => {
                    let most =
                        destination.iter().map(|(to, count)| format!(", {count} of them for {to}"));
                    let most: String = most.collect();
                    let cause =
                        hangs.as_deref().unwrap_or("it leaks them, or calls a service that hangs");
                    (format!("{name} held {held} connections to the agent{most}"), cause)
                }
                Role::Callee => (
                    format!("{name} had {held} open connections and requests"),
                    "it hangs, or its callers leak connections",
                ),
                Role::Site => (
                    format!("site {name} had {held} connections"),
                    "its service hangs, or it is flooded",
                ),
            };
            let message = format!("{holder}, so {refused} beyond {limit} were refused or closed");
            let fix = format!("check whether {cause}; if it needs that many, raise the limit");
            let service = name.parse().ok().filter(|_| *role != Role::Site);
            Condition::warning("share_exceeded", service, message, fix)
        };
        self.recent().iter().map(condition).collect()
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<(Role, Box<str>), Excess>> {
        let (mut all, now) = (self.exceeded.lock().unpoisoned(), Instant::now());
        all.retain(|_, excess| now - excess.at < SHOWN_FOR);
        all
    }
}
