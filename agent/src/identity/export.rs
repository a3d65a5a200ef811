//! Exports a service's identity for a program that does its own TLS.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::UpstreamChainInfo;
use mesh_core::api_routes::route;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Bundle, CertDer};
use mesh_net::telemetry::Chain;
use mesh_net::tls::{Svid, TrustStore};
use mesh_net::{clock, pem};
use serde::Serialize;

use super::{Identities, IdentityStore};
use crate::api_clients::ApiClients;
use crate::registry::Host;

/// How long an export waits for the servers before it uses the chains on disk.
const FETCH_MAX: Duration = Duration::from_secs(3);

/// A service's identity in PEM. It does not implement `Debug`, because it holds a key.
#[derive(Serialize)]
pub(crate) struct ExportedIdentity {
    /// The certificate, its issuers and its key.
    identity_pem: String,
    /// The mesh's root CA certificates.
    roots_pem: String,
    /// When the first certificate of the chain expires.
    expires_at: UnixMillis,
}

pub(crate) struct IdentityExporter {
    pub(crate) store: IdentityStore,
    pub(crate) identities: Arc<Identities>,
    pub(crate) clients: Arc<ApiClients>,
}

impl IdentityExporter {
    /// Exports the identity of `service`, with the chain to the upstream CA if there is one.
    ///
    /// # Errors
    /// Returns a human-readable reason if it has none.
    pub(crate) async fn export(&self, service: &ServiceName) -> Result<ExportedIdentity, String> {
        let chains = self.upstream_chains().await;
        let svid = self.identities.service(service).map(|source| source.current());
        let svid = svid.ok_or_else(|| {
            format!(
                "{service} has no certificate here, expected a service that a host file declares"
            )
        })?;
        let (bundle, now) = (self.identities.trust().bundle(), clock::now());
        let chain_of = |root: &CertDer| {
            chains.iter().find(|chain| chain.root_pem == pem::certificates([root]))
        };
        let own_root = bundle.roots.iter().find(|root| is_issued_under(&svid, root, &bundle));
        if own_root.is_none() && !chains.is_empty() {
            // The files of the last export still lead to the upstream CA, and these would not.
            return Err(format!(
                "the certificate of {service} is from a retired root and is being replaced: try again in a few seconds"
            ));
        }
        let upstream = own_root.and_then(chain_of).filter(|chain| chain.expires_at > now);
        let mut parts: Vec<_> =
            svid.chain.iter().map(|cert| pem::encode("CERTIFICATE", cert)).collect();
        // OpenSSL follows the first issuer that fits, so this precedes a rotation's cross-certificate.
        parts.insert(
            parts.len().min(2),
            upstream.map(|one| one.chain_pem.clone()).unwrap_or_default(),
        );
        let anchor = |root| {
            let self_signed = chain_of(root).and_then(|chain| chain.self_signed_pem.clone());
            self_signed.unwrap_or_else(|| pem::certificates([root]))
        };
        Ok(ExportedIdentity {
            identity_pem: parts.concat() + &pem::encode("PRIVATE KEY", svid.reveal_key()),
            roots_pem: bundle.roots.iter().map(anchor).collect(),
            expires_at: upstream.map_or(svid.not_after, |one| one.expires_at.min(svid.not_after)),
        })
    }

    /// Returns the servers' chains, or else the last ones that this host has seen.
    async fn upstream_chains(&self) -> Vec<UpstreamChainInfo> {
        let client = self.clients.current();
        let fetch = client.route::<route::UpstreamChains>().send(&());
        let fetched = tokio::time::timeout(FETCH_MAX, fetch).await.ok().and_then(Result::ok);
        let store = self.store.clone();
        let merge = move || {
            let stored = store.upstream_chains().ok().flatten().unwrap_or_default();
            let Some(chains) = fetched.map(|response| response.value) else { return stored };
            if chains != stored
                && let Err(error) = store.put_upstream_chains(&chains)
            {
                tracing::warn!(error = %Chain(&error), "cannot store the chains to the upstream CA");
            }
            chains
        };
        tokio::task::spawn_blocking(merge).await.unwrap_or_default()
    }
}

/// Checks that the processes of `service`, or its container with the `network`, may read its key.
/// Attestation names a service and not an instance, so every unit and user that it may have matched must
/// have opted in.
pub(crate) fn check_export(
    host: &Host, service: &ServiceName, network: Option<&str>,
) -> Result<(), String> {
    let denied = |fix: &str| Err(format!("the leaf includes a private key: {fix} to allow it"));
    if network.is_some() {
        return match host
            .instances
            .values()
            .any(|instance| instance.network() == network && instance.export_key)
        {
            true => Ok(()),
            false => denied("give the container the label mesh.export_key=true"),
        };
    }
    let (allowed, others): (Vec<_>, Vec<_>) = (host.instances.values())
        .filter(|instance| {
            instance.service == *service && (instance.unit.is_some() || instance.user.is_some())
        })
        .filter(|instance| instance.calls_as.is_none())
        .partition(|instance| instance.export_key);
    let lacking = others.into_iter().find(|instance| {
        !allowed.iter().any(|other| other.unit == instance.unit && other.user == instance.user)
    });
    match lacking.map(|instance| (instance, instance.pool_name())) {
        Some((instance, _)) if instance.container.is_some() => {
            denied(&format!("give the container of {} the label mesh.export_key=true", instance.id))
        }
        Some((_, Some(pool))) => denied(&format!("set export_key = true in [pool.{pool}]")),
        Some((instance, None)) => {
            denied(&format!("set export_key = true in [instance.{}]", instance.id))
        }
        None if allowed.is_empty() => Err(format!("{service} has left this host")),
        None => Ok(()),
    }
}

/// Returns whether `root` has signed the intermediate of `svid`.
fn is_issued_under(svid: &Svid, root: &CertDer, bundle: &Bundle) -> bool {
    let trust_domain = bundle.trust_domain.clone();
    let alone = Bundle { trust_domain, roots: vec![root.clone()], revoked: Vec::new() };
    let own = svid.chain.get(..2).unwrap_or_default();
    TrustStore::new(&alone).and_then(|trust| trust.verify(own, clock::now())).is_ok()
}
