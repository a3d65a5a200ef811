//! The commands that change the secret store.

use serde::{Deserialize, Serialize};

use super::CommandKind;
use crate::name::{KeyName, KeySetName, SecretName, ServiceName, SiteName};
use crate::secret::{ApiKey, SecretId, SecretMeta};
use crate::trust::{Permission, Principal, SealedKey, may_write, permits};

/// See [`CommandKind::ChangeSecrets1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SecretChange1 {
    /// Creates or replaces a secret. Users write named secrets, and gateway hosts all others.
    Put {
        /// The service whose hosts receive the secret.
        service: ServiceName,
        /// The secret.
        id: SecretId,
        /// The version to replace, or 0 if the secret must not exist. Only users may omit it.
        expected_version: Option<u64>,
        /// The encrypted value.
        sealed: SealedKey,
        /// What is stored without encryption.
        meta: Box<SecretMeta>,
    },
    /// Deletes a named secret.
    Delete {
        /// The service that has the secret.
        service: ServiceName,
        /// The secret's name.
        name: SecretName,
    },
    /// Stores an API key. It may replace only a key that has expired.
    CreateKey {
        /// The services for which the key is valid.
        services: Vec<ServiceName>,
        /// The key.
        key: ApiKey,
    },
    /// Deletes an API key.
    RevokeKey {
        /// The services that lose the key.
        services: Vec<ServiceName>,
        /// The key's set.
        set: KeySetName,
        /// The key's name.
        name: KeyName,
    },
    /// Asks the gateway to order a new certificate.
    RenewCertificate {
        /// A site that uses ACME.
        site: SiteName,
    },
    /// Ends a user's current sessions.
    RevokeUser {
        /// A site that has a login.
        site: SiteName,
        /// The user's `sub` claim.
        subject: String,
    },
}

impl SecretChange1 {
    /// Checks the permissions that do not depend on the state. `apply` checks the others.
    pub(super) fn is_permitted(&self, by: &Principal) -> bool {
        match self {
            Self::Put { service, id: SecretId::Named(_), .. } | Self::Delete { service, .. } => {
                may_write(by, service)
            }
            Self::Put { expected_version, .. } => {
                matches!(by, Principal::Node(_)) && expected_version.is_some()
            }
            Self::CreateKey { services, .. } | Self::RevokeKey { services, .. } => {
                !services.is_empty() && services.iter().all(|service| may_write(by, service))
            }
            Self::RenewCertificate { .. } | Self::RevokeUser { .. } => {
                permits(by, Permission::WritePolicy)
            }
        }
    }
}

impl From<SecretChange1> for CommandKind {
    fn from(change: SecretChange1) -> Self {
        Self::ChangeSecrets1(Box::new(change))
    }
}
