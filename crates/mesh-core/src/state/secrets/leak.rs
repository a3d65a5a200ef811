//! What to replace after a leak. The steps come from the list of sealed values that a rotation of
//! the key-encryption key walks, so that a new kind of secret cannot be forgotten.

use std::collections::BTreeSet;

use super::SealedName;
use crate::secret::SecretId;
use crate::state::ClusterState;

impl ClusterState {
    /// Returns how to replace each secret that a server's disk and key-encryption key reveal,
    /// except for the keys of the CA.
    pub fn steps_after_leak(&self) -> Vec<String> {
        let mut steps = BTreeSet::new();
        self.clone().replace_sealed(|name, _| {
            steps.extend(self.step_after_leak(name));
            None
        });
        steps.into_iter().collect()
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn step_after_leak(&self, name: SealedName<'_>) -> Option<String> {
        Some(match name {
            SealedName::CaKey(_) => return None,
            SealedName::JwtKey(_) => {
                "replace the key that signs JWTs: `mesh ca rotate --jwt --compromised`".to_owned()
            }
            SealedName::AuthMethod(name) => format!(
                "get a new client secret from the provider: `mesh auth set {name} --file FILE \
                 --secret-file FILE`"
            ),
            SealedName::Secret(service, id) => match id {
                SecretId::Named(name) => format!(
                    "get a new value, and withdraw the old one where it is accepted: `mesh \
                     service secret set {name} --service {service} --file FILE`"
                ),
                SecretId::AcmeAccount(name) => {
                    format!("rename [acme.{name}] in policy, so that gateways open a new account")
                }
                SecretId::Certificate(site) | SecretId::Order(site) => format!(
                    "revoke the certificate of {site} at its CA, and get a new one: `mesh gateway \
                     site renew {site}`"
                ),
                SecretId::LoginKeys(site) if self.view().site(site).is_some() => {
                    format!("replace the keys of logins: `mesh gateway site rotate-keys {site}`")
                }
                SecretId::LoginKeys(_) => {
                    "in each peer whose logins this mesh accepts, replace the keys of its sites: \
                     `mesh gateway site rotate-keys SITE`"
                        .to_owned()
                }
            },
        })
    }
}
