//! This server's view of the identity providers of auth methods. State kind: *ephemeral*.
//!
//! It fetches each provider's keys regularly, so that `mesh status` names a broken provider before
//! someone needs it, and jobs sign in with known keys while it is down.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mesh_auth::{MachineVerifier, OperatorSignIn};
use mesh_core::api::Condition;
use mesh_core::name::AuthMethodName;
use mesh_core::remedy;
use mesh_core::revision::Revision;
use mesh_core::sso::{AuthMethod, AuthSettings};
use mesh_net::clock;
use mesh_net::escape::one_line;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Semaphore;

const TICK: Duration = Duration::from_secs(2);
/// How often a provider is checked while it works, and while it does not.
const CHECK_EVERY: Duration = Duration::from_secs(30);
const RETRY_EVERY: Duration = Duration::from_secs(10);
/// How long a failed sign-in is reported if none succeeds on this server.
const FAILURE_SHOWN: Duration = Duration::from_secs(900);
/// The calls to providers that anonymous clients can have in progress.
const CALLS_MAX: usize = 128;

pub(crate) struct Providers {
    pub(crate) verifier: MachineVerifier,
    pub(crate) calls: Semaphore,
    node: Node,
    health: Mutex<BTreeMap<(AuthMethodName, Revision), Health>>,
}

/// What is known about one version of a method.
#[derive(Default)]
struct Health {
    checked_at: Option<Instant>,
    check_error: Option<String>,
    sign_in_error: Option<(Instant, String)>,
}

impl Providers {
    pub(crate) fn new(node: Node, verifier: MachineVerifier) -> Self {
        Self { verifier, calls: Semaphore::new(CALLS_MAX), node, health: Mutex::default() }
    }

    /// Records that the provider has completed a sign-in, or why it has not.
    pub(crate) fn record(&self, name: &AuthMethodName, method: &AuthMethod, error: Option<String>) {
        let error = error.map(|error| (Instant::now(), error));
        self.lock().entry((name.clone(), method.modified)).or_default().sign_in_error = error;
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let condition = |((name, _), health): (&(AuthMethodName, Revision), &Health)| {
            let recent =
                health.sign_in_error.as_ref().filter(|(at, _)| at.elapsed() < FAILURE_SHOWN);
            let error = health.check_error.as_ref().or(recent.map(|(_, error)| error))?;
            let message = format!(
                "the provider of the auth method {name} fails; sessions and API tokens still work: {}",
                one_line(error)
            );
            let fix = remedy::repair_provider(name).into();
            Some(Condition::warning("auth_provider", None, message, fix))
        };
        self.lock().iter().filter_map(condition).collect()
    }

    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) -> Result<(), Infallible> {
        let check_forever = async {
            loop {
                tokio::time::sleep(TICK).await;
                let state = self.node.cluster_state();
                self.lock().retain(|(name, modified), _| {
                    state.sso().method(name).is_some_and(|method| method.modified == *modified)
                });
                join_all(state.sso().methods().map(|(name, method)| self.check(name, method)))
                    .await;
            }
        };
        tokio::select! {
            () = check_forever => Ok(()),
            () = stop.requested() => Ok(()),
        }
    }

    async fn check(&self, name: &AuthMethodName, method: &AuthMethod) {
        let key = (name.clone(), method.modified);
        let is_recent = |health: &Health| {
            let interval = if health.check_error.is_some() { RETRY_EVERY } else { CHECK_EVERY };
            health.checked_at.is_some_and(|at| at.elapsed() < interval)
        };
        if self.lock().get(&key).is_some_and(is_recent) {
            return;
        }
        let result = match settings_of(name, &method.text) {
            Ok(settings) => {
                OperatorSignIn::new(&self.verifier, &settings, None, clock::now())
                    .check_provider()
                    .await
            }
            Err(error) => Err(error),
        };
        let mut all = self.lock();
        let health = all.entry(key).or_default();
        (health.checked_at, health.check_error) = (Some(Instant::now()), result.err());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(AuthMethodName, Revision), Health>> {
        self.health.lock().unpoisoned()
    }
}

/// Parses `text`, the file of the method `name`.
pub(crate) fn settings_of(name: &AuthMethodName, text: &str) -> Result<AuthSettings, String> {
    AuthSettings::parse(&format!("{name}.toml"), text).map_err(|errors| {
        let lines = errors.iter().map(|error| format!("line {}: {}", error.line, error.message));
        lines.collect::<Vec<_>>().join("; ")
    })
}
