//! An ACME server, joined from the released type and its companion.

use std::collections::BTreeMap;
use std::ops::Deref;

use mesh_core::name::ServiceName;
use mesh_core::policy::{AcmeChallenge, AcmeOptions};
use mesh_proxy::state::model::ProxyConfig;

/// The keys of `[acme.NAME]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AcmeServer {
    pub(super) directory: String,
    pub(super) email: Option<String>,
    pub(super) challenge: Option<AcmeChallenge>,
    keys: AcmeOptions,
}

impl Deref for AcmeServer {
    type Target = AcmeOptions;

    fn deref(&self) -> &AcmeOptions {
        &self.keys
    }
}

/// Returns the ACME servers of this host's sites, by gateway and name.
pub(super) fn acme_servers(
    config: &ProxyConfig,
) -> BTreeMap<(ServiceName, ServiceName), AcmeServer> {
    let mut servers = BTreeMap::new();
    for edge in config.edges.all() {
        for (name, provider) in &edge.acme {
            let server = AcmeServer {
                directory: provider.directory.clone(),
                email: provider.email.clone(),
                challenge: provider.challenge,
                keys: config.service(&edge.service).acme.get(name).cloned().unwrap_or_default(),
            };
            servers.insert((edge.service.clone(), name.clone()), server);
        }
    }
    servers
}
