//! Notes the sites whose certificate comes without its issuer. Only their clients know whether that
//! issuer is a root, so the chain is unverified and no fault.

use mesh_core::api::Condition;
use mesh_core::policy::SiteMode;
use mesh_core::secret::SecretId;
use mesh_net::tls::PublicRoots;
use tokio::sync::watch;

use super::GatewayConfig;
use crate::status::StatusRegistry;

pub(super) async fn run(status: &StatusRegistry, mut config: watch::Receiver<GatewayConfig>) {
    loop {
        let current = config.borrow_and_update().clone();
        let found = match current.gateways.is_empty() {
            true => Ok(Vec::new()),
            false => tokio::task::spawn_blocking(move || unverified_chains(&current)).await,
        };
        status.report_all("chains", found.unwrap_or_default());
        if config.changed().await.is_err() {
            return;
        }
    }
}

/// Blocks the thread.
fn unverified_chains(config: &GatewayConfig) -> Vec<Condition> {
    let (roots, mut found) = (PublicRoots::load(), Vec::new());
    for edge in config.gateways.values().filter_map(|(service, _)| config.edges.of(service)) {
        for site in edge.sites.iter().map(|compiled| &compiled.site) {
            let SiteMode::Secret(name) = &site.mode else { continue };
            let secret = edge.secrets.get(&SecretId::Named(name.clone()));
            if let Some(issuer) = secret.and_then(|secret| roots.missing_issuer(&secret.value.0)) {
                let message = format!(
                    "the certificate of site {} comes without its issuer {issuer:?}, so only clients that trust that issuer as a root accept it",
                    site.name
                );
                found.push(Condition::notice(
                    "chain_unverified",
                    Some(edge.service.clone()),
                    message,
                ));
            }
        }
    }
    found
}
