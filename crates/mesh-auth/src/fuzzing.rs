//! A sample configuration, and entry points for tests/fuzz. Nothing here opens a connection.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::Arc;

use mesh_core::compile::EdgeIndex;
use mesh_core::policy::IssuerOptions;
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::{Secret, SecretId, SecretMeta, SecretValue};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use serde_json::{Value, json};

use crate::discovery::Endpoints;
use crate::jwks::KeySet;
use crate::jwt::Jwt;
use crate::{AuthRuntime, LoginKeys};

/// A service that accepts every kind of credential and is also the gateway of a site with login.
pub const SAMPLE_POLICY: &str = r#"
issuer.corp = { url = "https://login.test", algorithms = ["EdDSA"] }
service.shop.protocol = "http"
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = { secret = "cert" }
to = "shop"
[site.shop.login]
issuer = "corp"
client = "shop"
secret = "client"
claims = ["groups"]
session = "1h"
public_paths = ["/public"]
[service.edge]
protocol = "http"
users.api = { issuer = "corp", audience = "orders" }
users.staff = { site = "shop" }
users.partners = { keys = "partners" }
"#;

/// An issuer whose URL cannot be fetched.
pub const OFFLINE_ISSUER: &str = "urn:offline";

/// Returns a runtime that knows where the issuers of `edge` send browsers, and nothing else.
pub fn offline_runtime(edge: &Arc<ServiceEdge>) -> Arc<AuthRuntime> {
    let (auth, url) = (AuthRuntime::new("/nowhere".into(), None), "https://login.test/");
    let document = json!({"issuer": url, "jwks_uri": url, "authorization_endpoint": url});
    for issuer in edge.issuers.values() {
        auth.providers
            .subscribe(edge, issuer, &Default::default())
            .set_endpoints(Endpoints::parse(&document, url).unwrap());
    }
    auth
}

/// Parses `document` as provider metadata, and returns the endpoints that an agent would call.
pub fn endpoints(document: &[u8], issuer: &str) -> Vec<String> {
    let Ok(found) = Endpoints::parse(&parse_json(document), issuer) else { return Vec::new() };
    [found.jwks, found.token, found.userinfo].into_iter().flatten().map(String::from).collect()
}

/// Parses `document` as a JWK set, and returns whether one of its keys signed `token`.
pub fn is_signed(document: &[u8], token: &[u8]) -> bool {
    let keys = KeySet::default().update(&parse_json(document), UnixMillis(0)).unwrap_or_default();
    Jwt::parse(token).is_ok_and(|token| keys.find_signer(&token, UnixMillis(0)).is_some())
}

/// Returns the user that `token` names, for an issuer with the default settings.
pub fn subject(token: &[u8]) -> Option<String> {
    Jwt::parse(token).ok()?.subject(&IssuerOptions::default()).ok()
}

/// Compiles `state`, which has [`SAMPLE_POLICY`], with new secrets and `issuer` as the issuer's URL.
pub fn compile_sample(state: &MeshState, issuer: &str) -> ServiceEdge {
    let mut edge = EdgeIndex::new(state).edge(state, &"edge".parse().unwrap()).unwrap();
    edge.issuers.values_mut().for_each(|found| found.url = issuer.to_owned());
    let (site, (keys, public_key)) =
        (edge.sites[0].site.name.clone(), LoginKeys::generate().unwrap());
    let secret = |value| Secret { version: 1, value, meta: SecretMeta::default() };
    let client_secret = secret(SecretValue(b"top secret\n".to_vec()));
    edge.secrets.insert(SecretId::Named("client".parse().unwrap()), client_secret);
    edge.secrets.insert(SecretId::LoginKeys(site.clone()), secret(keys));
    edge.assertion_keys.insert(site, public_key);
    edge
}

fn parse_json(document: &[u8]) -> Value {
    serde_json::from_slice(document).unwrap_or_default()
}
