//! Creates and rotates the keys that sign JWT-SVIDs, and watches whether verifiers can find them.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::api::{Condition, Severity};
use mesh_core::command::TableChange;
use mesh_core::jwt_issuer::{JwtKeyChange, JwtKeyState, JwtKeyStep, next_step};
use mesh_core::policy::SpiffePolicy;
use mesh_core::remedy;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_sys::sync::Unpoisoned;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::auth::providers::Providers;
use crate::ca::jwt;
use crate::credentials::Credentials;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often the issuer's URL is fetched while it shows all keys, and while it does not.
const FETCH_EVERY: Duration = Duration::from_secs(30);
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// How long gateways get to receive a change, before the URL is fetched.
const GATEWAYS_WITHIN: Duration = Duration::from_secs(2);

const UNPUBLISHED: &str = "jwt_keys_unpublished";

/// The leader's care of the keys. State kind: *ephemeral*.
pub(crate) struct JwtKeyController {
    credentials: Arc<Credentials>,
    providers: Arc<Providers>,
    fault: Mutex<Option<Condition>>,
}

/// What an issuer's URL has shown.
struct Fetched {
    issuer: String,
    began_at: UnixMillis,
    at: Instant,
    key_ids: Result<Vec<String>, String>,
    /// Whether this server has ever reached it.
    was_reached: bool,
}

impl JwtKeyController {
    pub(crate) fn new(credentials: Arc<Credentials>, providers: Arc<Providers>) -> Self {
        Self { credentials, providers, fault: Mutex::default() }
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.fault.lock().unpoisoned().iter().cloned().collect()
    }

    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) -> Result<(), Infallible> {
        let mut fetched = None;
        loop {
            let check = async {
                sleep(CHECK_EVERY).await;
                self.check(&mut fetched).await
            };
            let fault = tokio::select! {
                fault = check => fault,
                () = stop.requested() => return Ok(()),
            };
            *self.fault.lock().unpoisoned() = fault;
        }
    }

    /// Takes the step that is due, and returns why verifiers may not have the right keys.
    async fn check(&self, fetched: &mut Option<Fetched>) -> Option<Condition> {
        let node = &self.credentials.node;
        let state = node.is_leader().then(|| node.cluster_state())?;
        let (policy, keys) = (state.spiffe()?, Vec::from_iter(state.jwt_keys()));
        let fault = match policy.site_fault(state.sites()) {
            Some(fault) => {
                let message = format!("verifiers cannot fetch the keys of JWTs: {fault}");
                Some(Condition::outage(
                    UNPUBLISHED,
                    None,
                    message,
                    remedy::restore_jwt_site().into(),
                ))
            }
            None if keys.is_empty() => None,
            None => self.watch_url(&state, policy, fetched).await,
        };
        let is_published =
            |_: &str| fault.as_ref().is_none_or(|fault| fault.severity == Severity::Notice);
        let change = match next_step(&keys, policy.site.is_some(), is_published, clock::now()) {
            Some(JwtKeyStep::Activate(id)) => JwtKeyChange::Activate(id.to_owned()),
            Some(JwtKeyStep::Withdraw(id)) => JwtKeyChange::Withdraw(id.to_owned()),
            Some(JwtKeyStep::Generate) => {
                // A server without the key-encryption key reports that by itself.
                let kek = self.credentials.sealing_kek()?;
                let (id, key) = spawn_blocking(move || jwt::generate(&kek)).await.ok()??;
                JwtKeyChange::Stage(id, Box::new(key))
            }
            _ => return fault,
        };
        let entry =
            TableChange::JwtKeys(change).proposed_by(Principal::Server(node.name().clone()), None);
        if let Err(error) = node.propose_entry(entry).await {
            tracing::warn!(%error, "cannot change the keys that sign JWTs");
        }
        fault
    }

    /// Compares the keys with those that the issuer's URL shows.
    async fn watch_url(
        &self, state: &ClusterState, policy: &SpiffePolicy, fetched: &mut Option<Fetched>,
    ) -> Option<Condition> {
        let issuer = &policy.issuer;
        fetched.take_if(|last| last.issuer != *issuer);
        // A change of the keys must not be judged by an earlier fetch.
        let is_fresh = |last: &Fetched| {
            let is_right =
                compare(state, policy, last).is_none_or(|fault| fault.severity == Severity::Notice);
            last.at.elapsed() < if is_right { FETCH_EVERY } else { RETRY_EVERY }
                && state.jwt_keys().all(|(_, key)| key.since < last.began_at)
        };
        if !fetched.as_ref().is_some_and(is_fresh) {
            let began_at = clock::now();
            sleep(GATEWAYS_WITHIN).await;
            let key_ids = self.providers.verifier.published_key_ids(issuer).await;
            let was_reached =
                key_ids.is_ok() || fetched.as_ref().is_some_and(|last| last.was_reached);
            *fetched = Some(Fetched {
                issuer: issuer.clone(),
                began_at,
                at: Instant::now(),
                key_ids,
                was_reached,
            });
        }
        compare(state, policy, fetched.as_ref()?)
    }
}

fn compare(state: &ClusterState, policy: &SpiffePolicy, fetched: &Fetched) -> Option<Condition> {
    let (issuer, has_site) = (&policy.issuer, policy.site.is_some());
    let fix = if has_site { remedy::restore_jwt_site() } else { remedy::publish_jwt_keys(issuer) };
    let warning = |message| Some(Condition::warning(UNPUBLISHED, None, message, fix.to_string()));
    let shown = match &fetched.key_ids {
        Ok(shown) => shown,
        // Servers often have no way to a public address.
        Err(error) if has_site && !fetched.was_reached => {
            let message =
                format!("this server cannot check that {issuer} shows the keys of JWTs: {error}");
            return Some(Condition::notice(UNPUBLISHED, None, message));
        }
        Err(error) => {
            return warning(format!(
                "the keys of JWTs cannot be fetched from {issuer}, so verifiers may lack them: {error}"
            ));
        }
    };
    let lacks = |key| state.jwt_key(key).is_some_and(|(id, _)| !shown.iter().any(|one| one == id));
    if lacks(JwtKeyState::Active) {
        let message = format!("{issuer} lacks the key that signs JWTs, so verifiers reject them");
        Some(Condition::outage(UNPUBLISHED, None, message, fix.to_string()))
    } else if lacks(JwtKeyState::Staged) {
        warning(format!(
            "the rotation of the JWT signing key waits until {issuer} shows the new key"
        ))
    } else {
        let foreign = shown.iter().find(|shown| state.jwt_keys().all(|(id, _)| id != *shown))?;
        warning(format!(
            "{issuer} shows the key {foreign:?}, which the mesh has withdrawn or never had"
        ))
    }
}
