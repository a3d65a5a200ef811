//! The Connect certificate endpoints: the mesh's roots, and a service's certificate and key.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::catalog::KeyHash;
use mesh_core::hash::sha256;
use mesh_core::name::ServiceName;
use mesh_net::pem;
use mesh_sys::sync::Unpoisoned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::ConsulDeps;
use super::client::{ClientOrigin, ConsulClient};
use super::read::no_catalog;
use super::request::{ConsulError, Params, Reply};

/// How often a blocking query looks for a new certificate.
const POLL_EVERY: Duration = Duration::from_secs(1);

pub(super) struct CertificateReader {
    deps: Arc<ConsulDeps>,
    /// The digest and index of the last response for each service's leaf, and for the roots.
    indexes: Mutex<BTreeMap<Option<ServiceName>, (KeyHash, u64)>>,
    stop: CancellationToken,
}

impl CertificateReader {
    pub(super) fn new(deps: Arc<ConsulDeps>, stop: CancellationToken) -> Self {
        Self { deps, indexes: Mutex::default(), stop }
    }

    /// Returns the leaf of the service of `client`, or else the roots.
    pub(super) async fn read(
        &self, client: Option<&ConsulClient>, params: &Params,
    ) -> Result<Reply, ConsulError> {
        let service = client.map(|client| &client.service);
        let (seen, wait) = params.blocking()?;
        let deadline = Instant::now() + wait;
        loop {
            let mut value = client.map_or_else(|| self.roots(), |client| self.leaf(client))?;
            let index = self.index(service, &value);
            if index != seen || Instant::now() >= deadline || self.stop.is_cancelled() {
                if service.is_some() {
                    (value["CreateIndex"], value["ModifyIndex"]) = (index.into(), index.into());
                }
                return Ok(Reply { index: Some(index), ..value.into() });
            }
            self.stop
                .run_until_cancelled(sleep_until(deadline.min(Instant::now() + POLL_EVERY)))
                .await;
        }
    }

    /// Returns the time at which `value` was first seen, which also increases across restarts.
    fn index(&self, service: Option<&ServiceName>, value: &Value) -> u64 {
        let (digest, now) = (KeyHash(sha256(value.to_string().as_bytes())), (self.deps.clock)().0);
        let mut indexes = self.indexes.lock().unpoisoned();
        let (known, index) = indexes.entry(service.cloned()).or_insert((digest, now));
        if *known != digest {
            (*known, *index) = (digest, now.max(*index + 1));
        }
        *index
    }

    fn roots(&self) -> Result<Value, ConsulError> {
        let active =
            self.deps.catalog.borrow().as_ref().ok_or_else(no_catalog)?.summary.active_root;
        let trust = self.deps.identities.trust();
        let bundle = trust.bundle();
        let roots = bundle.roots.iter().map(|root| {
            let id = KeyHash(sha256(&root.0));
            json!({
                "ID": with_colons(&id.to_string()),
                "Name": "Mesh CA Root Cert",
                "RootCert": pem::certificates([root]),
                "IntermediateCerts": null,
                "Active": Some(id) == active,
            })
        });
        Ok(json!({
            "ActiveRootID": active.map(|id| with_colons(&id.to_string())),
            "TrustDomain": bundle.trust_domain.as_str(),
            "Roots": roots.collect::<Vec<_>>(),
        }))
    }

    fn leaf(&self, ConsulClient { service, origin }: &ConsulClient) -> Result<Value, ConsulError> {
        let denied =
            |fix: &str| Err(ConsulError::Denied(format!("the leaf includes a private key: {fix}")));
        let network = match origin {
            ClientOrigin::Process(_) => None,
            ClientOrigin::Container(key) => Some(&**key),
            ClientOrigin::Token(_) => return denied("it does not leave this host"),
        };
        let host = self.deps.host.borrow().clone();
        crate::identity::check_export(&host, service, network).map_err(ConsulError::Denied)?;
        let missing = || ConsulError::Failed(format!("{service} has no certificate yet"));
        let svid = self.deps.identities.service(service).ok_or_else(missing)?.current();
        Ok(json!({
            "SerialNumber": with_colons(&svid.serial),
            "CertPEM": svid.chain.iter().map(|cert| pem::encode("CERTIFICATE", cert)).collect::<String>(),
            "PrivateKeyPEM": pem::encode("PRIVATE KEY", svid.reveal_key()),
            "Service": service,
            "ServiceURI": svid.id.to_string(),
            "ValidAfter": svid.not_before.to_string(),
            "ValidBefore": svid.not_after.to_string(),
        }))
    }
}

fn with_colons(hex: &str) -> String {
    hex.as_bytes().chunks(2).map(String::from_utf8_lossy).collect::<Vec<_>>().join(":")
}
