//! Creates the login keys of each site and the key of each ACME account, once.
//!
//! Every gateway host offers a key for each one that is missing. The first write wins, and hosts
//! only use the key that comes back from the servers.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_auth::LoginKeys;
use mesh_core::api::ManagedSecretRequest;
use mesh_core::name::ServiceName;
use mesh_core::secret::{SecretId, SecretMeta, SecretValue};
use tokio::sync::watch;
use tokio::time::timeout;

use super::GatewayConfig;
use super::secret_store::{SecretStore, WriteBackoff};

/// How often the keys are checked while the config does not change.
const RECHECK: Duration = Duration::from_secs(3600);

pub(super) async fn run(store: &impl SecretStore, mut config: watch::Receiver<GatewayConfig>) {
    let mut backoff = WriteBackoff::default();
    loop {
        let missing = find_missing(&config.borrow_and_update());
        let mut failure = None;
        for (service, id) in missing {
            failure = Box::pin(create(store, service, id)).await.err().or(failure);
        }
        let pause = match failure {
            Some(error) => backoff.fail("store the gateway's keys", &*error),
            None => {
                backoff = WriteBackoff::default();
                RECHECK
            }
        };
        if let Ok(Err(_closed)) = timeout(pause, config.changed()).await {
            return;
        }
    }
}

fn find_missing(config: &GatewayConfig) -> BTreeSet<(ServiceName, SecretId)> {
    let mut missing = BTreeSet::new();
    for edge in config.gateways.values().filter_map(|(service, _)| config.edges.of(service)) {
        let logins = edge.sites.iter().filter(|compiled| compiled.site.login.is_some());
        let logins = logins.map(|compiled| SecretId::LoginKeys(compiled.site.name.clone()));
        let accounts = edge.acme.keys().cloned().map(SecretId::AcmeAccount);
        let absent = logins.chain(accounts).filter(|id| !edge.secrets.contains_key(id));
        missing.extend(absent.map(|id| (edge.service.clone(), id)));
    }
    missing
}

async fn create(
    store: &impl SecretStore, service: ServiceName, id: SecretId,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let (value, public_key) = if matches!(id, SecretId::LoginKeys(_)) {
        let (value, public_key) = LoginKeys::generate()?;
        (value, Some(public_key))
    } else {
        let (_, key) = instant_acme::Key::generate_pkcs8()?;
        (SecretValue(key.secret_pkcs8_der().to_vec()), None)
    };
    let meta = SecretMeta { public_key, ..SecretMeta::default() };
    store
        .put(&ManagedSecretRequest { service, id, expected_version: 0, value, meta, wait: false })
        .await?;
    Ok(())
}
