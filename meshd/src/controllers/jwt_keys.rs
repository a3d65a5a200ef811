//! Creates and rotates the keys that sign JWT-SVIDs, and watches whether verifiers can find them.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mesh_core::api::Condition;
use mesh_core::command::TableChange;
use mesh_core::jwt_issuer::{JwtKeyChange, JwtKeyStep, next_step};
use mesh_core::policy::SpiffePolicy;
use mesh_core::remedy;
use mesh_core::state::ClusterState;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::auth::providers::Providers;
use crate::ca::jwt;
use crate::credentials::Credentials;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often the issuer's URL is fetched while it shows all keys, and while it does not.
const FETCH_EVERY: Duration = Duration::from_secs(300);
const RETRY_EVERY: Duration = Duration::from_secs(10);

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
    at: Instant,
    key_ids: Result<Vec<String>, String>,
}

impl JwtKeyController {
    pub(crate) fn new(credentials: Arc<Credentials>, providers: Arc<Providers>) -> Self {
        Self { credentials, providers, fault: Mutex::default() }
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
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
            *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
        }
    }

    /// Takes the step that is due, and returns why verifiers may not have the right keys.
    async fn check(&self, fetched: &mut Option<Fetched>) -> Option<Condition> {
        let node = &self.credentials.node;
        let state = node.is_leader().then(|| node.cluster_state())?;
        let (policy, keys) = (state.spiffe()?, Vec::from_iter(state.jwt_keys()));
        let fault = match policy.site {
            Some(_) => policy.site_fault(state.sites()).map(|fault| {
                let message = format!("verifiers cannot fetch the keys of JWTs: {fault}");
                Condition::outage(UNPUBLISHED, None, message, remedy::restore_jwt_site().into())
            }),
            None if keys.is_empty() => None,
            None => self.watch_url(&state, policy, fetched).await,
        };
        let change =
            match next_step(&keys, policy.site.is_some(), |_| fault.is_none(), clock::now()) {
                None => return fault,
                Some(JwtKeyStep::Activate(id)) => JwtKeyChange::Activate(id.to_owned()),
                Some(JwtKeyStep::Withdraw(id)) => JwtKeyChange::Withdraw(id.to_owned()),
                Some(JwtKeyStep::Generate) => {
                    // A server without the key-encryption key reports that by itself.
                    let kek = self.credentials.sealing_kek()?;
                    let (id, key) = spawn_blocking(move || jwt::generate(&kek)).await.ok()??;
                    JwtKeyChange::Stage(id, Box::new(key))
                }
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
        let is_fresh = |last: &Fetched| {
            let interval = if compare(state, last).is_none() { FETCH_EVERY } else { RETRY_EVERY };
            last.issuer == *issuer && last.at.elapsed() < interval
        };
        if !fetched.as_ref().is_some_and(is_fresh) {
            let key_ids = self.providers.verifier.published_key_ids(issuer).await;
            *fetched = Some(Fetched { issuer: issuer.clone(), at: Instant::now(), key_ids });
        }
        compare(state, fetched.as_ref()?)
    }
}

fn compare(state: &ClusterState, Fetched { issuer, key_ids, .. }: &Fetched) -> Option<Condition> {
    use mesh_core::jwt_issuer::JwtKeyState::{Active, Staged};
    let fix = String::from(remedy::publish_jwt_keys(issuer));
    let shown = match key_ids {
        Ok(shown) => shown,
        Err(error) => {
            let message = format!(
                "the keys of JWTs cannot be fetched from {issuer}, so verifiers may lack them: {error}"
            );
            return Some(Condition::warning(UNPUBLISHED, None, message, fix));
        }
    };
    let lacks = |key| state.jwt_key(key).is_some_and(|(id, _)| !shown.iter().any(|one| one == id));
    if lacks(Active) {
        let message = format!("{issuer} lacks the key that signs JWTs, so verifiers reject them");
        return Some(Condition::outage(UNPUBLISHED, None, message, fix));
    }
    let message =
        format!("the rotation of the JWT signing key waits until {issuer} shows the new key");
    lacks(Staged).then(|| Condition::warning(UNPUBLISHED, None, message, fix))
}
