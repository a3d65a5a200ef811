//! Fixtures for the secret store.

use super::{START, key, name};
use crate::command::{CommandKind, Restore1, Restore2, SecretChange1};
use crate::secret::ApiKey;
use crate::state::{ClusterState, MeshState};
use crate::trust::SealedKey;

/// The site `shop` of the gateway `edge`, with ACME and a login whose users `orders` accepts.
pub const SITE_POLICY: &str = r#"
[acme.public]
directory = "https://acme.test/directory"
accept_terms = true

[issuer.corp]
url = "https://login.test"

[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = { acme = "public" }
to = "orders"
login = { issuer = "corp", client = "shop" }

[service.orders]
protocol = "http"
users = { staff = { site = "shop" } }
"#;

pub fn put_secret(
    service: &str, id: &str, expected_version: Option<u64>, sealed: &[u8],
) -> CommandKind {
    let (service, id, sealed) = (name(service), name(id), SealedKey(sealed.to_vec()));
    SecretChange1::Put { service, id, expected_version, sealed, meta: Box::default() }.into()
}

pub fn delete_secret(service: &str, secret: &str) -> CommandKind {
    SecretChange1::Delete { service: name(service), name: name(secret) }.into()
}

/// Creates a key in the set `partners` that expires an hour after `START`.
pub fn create_api_key(services: &[&str], key_name: &str) -> CommandKind {
    let key = ApiKey {
        set: name("partners"),
        name: name(key_name),
        hash: key(200),
        claims: [("plan".to_owned(), vec!["gold".to_owned()])].into(),
        created_at: START,
        expires_at: Some(START.plus(3_600_000)),
    };
    SecretChange1::CreateKey { services: services.iter().copied().map(name).collect(), key }.into()
}

pub fn revoke_api_key(services: &[&str], key_name: &str) -> CommandKind {
    let services = services.iter().copied().map(name).collect();
    SecretChange1::RevokeKey { services, set: name("partners"), name: name(key_name) }.into()
}

pub fn renew_site(site: &str) -> CommandKind {
    SecretChange1::RenewCertificate { site: name(site) }.into()
}

pub fn revoke_user(site: &str, subject: &str) -> CommandKind {
    SecretChange1::RevokeUser { site: name(site), subject: subject.to_owned() }.into()
}

pub fn restore_cluster(epoch: u64, backup: &ClusterState) -> CommandKind {
    let core = Restore1 { epoch, state: Box::new(MeshState::clone(backup)) };
    CommandKind::Restore2(Box::new(Restore2 { core, extensions: backup.extensions.clone() }))
}
