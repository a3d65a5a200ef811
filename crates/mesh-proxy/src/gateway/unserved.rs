//! Finds the sites that no listener of this host's gateways can serve. Pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::api::Condition;
use mesh_core::diagnosis::SITE_NOT_LISTENING;
use mesh_core::policy::SiteMode;

use crate::state::model::{GatewayInstance, GatewayInstances, ProxyConfig, Site};

/// Returns a condition for each missing listener. It is the same on every host that lacks it.
pub(crate) fn unserved_sites(gateways: &GatewayInstances, config: &ProxyConfig) -> Vec<Condition> {
    let services = BTreeSet::from_iter(gateways.values().map(|gateway| &gateway.service));
    let mut found = Vec::new();
    for service in services {
        let own = gateways.values().filter(|gateway| gateway.service == *service);
        // By the missing listener, the first site that needs it.
        let mut missing = BTreeMap::new();
        for site in &config.service(service).sites {
            let lacks = own.clone().map(|gateway| missing_key(gateway, site));
            if let Some(key) = lacks.collect::<Option<Vec<_>>>().and_then(|mut keys| keys.pop()) {
                missing.entry(key).or_insert(&site.name);
            }
        }
        found.extend(missing.into_iter().map(|(key, site)| {
            let message =
                format!("site {site} is down: its gateway {service} has no listener for it");
            let fix = format!("add {key} to `gateway` in the gateway's service file there");
            Condition::outage(SITE_NOT_LISTENING, Some(service.clone()), message, fix)
        }));
    }
    found
}

/// Returns the key without which a gateway cannot serve a site.
fn missing_key(gateway: &GatewayInstance, site: &Site) -> Option<String> {
    if !serves(gateway, &site.mode) {
        return Some(needed_key(&site.mode));
    }
    let has_proxies = !gateway.proxy_protocol_from.is_empty() || !gateway.forwarded_from.is_empty();
    (site.require_https && !has_proxies).then(|| "forwarded_from = [\"NETWORK\"]".to_owned())
}

fn serves(gateway: &GatewayInstance, mode: &SiteMode) -> bool {
    match mode {
        SiteMode::Tcp(port) => gateway.tcp.iter().any(|address| address.port() == *port),
        SiteMode::Plaintext => gateway.http.is_some(),
        SiteMode::Acme(_) | SiteMode::Secret(_) | SiteMode::Passthrough => gateway.https.is_some(),
    }
}

fn needed_key(mode: &SiteMode) -> String {
    match mode {
        SiteMode::Tcp(port) => format!("tcp = [\"[::]:{port}\"]"),
        SiteMode::Plaintext => "http = \"[::]:80\"".to_owned(),
        SiteMode::Acme(_) | SiteMode::Secret(_) | SiteMode::Passthrough => {
            "https = \"[::]:443\"".to_owned()
        }
    }
}
