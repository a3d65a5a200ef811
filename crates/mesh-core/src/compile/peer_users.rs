//! Compiles what a peer learns of this mesh's end users.
//!
//! It learns the API keys of a service only if requests with them can go there, or if it may vouch for
//! that service's users itself. Whoever can open a site's cookies can also forge them, so only a peer
//! that may vouch for the gateway's users gets that secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::OpenSecret;
use crate::catalog::KeyHash;
use crate::hash::fnv1a;
use crate::name::{Datacenter, ServiceName};
use crate::peering::{UserPart, UserPartId, UserUpdate};
use crate::policy::Site;
use crate::secret::{ApiKey, SecretId};
use crate::state::ClusterState;

/// A response ends once it has this many bytes of users. The next one has the rest.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A part about API keys, before anything is copied.
#[derive(Default)]
struct KeyPart<'a> {
    keys: Vec<&'a ApiKey>,
    revoked: Vec<KeyHash>,
}

impl ClusterState {
    /// Returns the parts that differ from the `digests` that `peer` has. Those that it should no longer
    /// have come first.
    pub fn user_updates(
        &self, peer: &Datacenter, digests: &[(UserPartId, u64)], open: OpenSecret<'_>,
    ) -> Vec<UserUpdate> {
        let known: BTreeMap<_, _> = digests.iter().map(|(id, digest)| (id, *digest)).collect();
        let is_used = self.sameness_group().is_some_and(|group| group.members.contains(peer))
            || self.trusts_any_users_of(peer)
            || self.imports().any(|(_, import)| import.peer == *peer);
        let logins = self.sites().filter(|site| is_used && site.login.is_some());
        let logins: BTreeMap<_, _> =
            logins.map(|site| (UserPartId::Login(site.name.clone()), site)).collect();
        let keys = self.offered_keys(peer);
        let gone = known.keys().filter(|id| !keys.contains_key(id) && !logins.contains_key(id));
        let gone = gone.map(|id| UserUpdate { id: (*id).clone(), part: None, secret: None });
        let logins = logins
            .iter()
            .filter_map(|(id, site)| self.login_update(peer, site, known.get(id).copied(), open));
        let keys = keys.iter().filter_map(|(id, KeyPart { keys, revoked })| {
            // A key never changes, so its hash stands for it.
            let of_keys = keys.iter().map(|key| fnv1a(&key.hash.0));
            let hashes = of_keys.chain(revoked.iter().map(|hash| !fnv1a(&hash.0)));
            let digest = hashes.fold(0, u64::wrapping_add) | 1;
            (known.get(id) != Some(&digest)).then(|| {
                let (keys, revoked_keys) =
                    (keys.iter().copied().cloned().collect(), revoked.clone());
                let part = UserPart { digest, keys, revoked_keys, ..UserPart::default() };
                UserUpdate { id: id.clone(), part: Some(Arc::new(part)), secret: None }
            })
        });
        let mut bytes = 0;
        let fits = |update: &UserUpdate| {
            let before = bytes;
            bytes += update.part.as_ref().map_or(128, |part| part.bytes());
            before < RESPONSE_BYTES_MAX
        };
        gone.chain(logins).chain(keys).take_while(fits).collect()
    }

    /// Returns the names under which `peer` learns of the API keys and the quotas of `service`.
    pub(crate) fn names_offered_to(
        &self, peer: &Datacenter, service: &ServiceName,
    ) -> Vec<ServiceName> {
        let mut names = self.standbys_in(peer, service);
        let is_exported = || self.view().exported_to(service).contains(peer);
        if !names.contains(service) && self.trusts_users_of(peer, service) && is_exported() {
            names.push(service.clone());
        }
        names
    }

    fn offered_keys(&self, peer: &Datacenter) -> BTreeMap<UserPartId, KeyPart<'_>> {
        let mut parts = BTreeMap::<_, KeyPart<'_>>::new();
        for service in self.services_with_keys() {
            let hashes =
                (service.clone(), KeyHash([0; 32]))..=(service.clone(), KeyHash([255; 32]));
            for name in self.names_offered_to(peer, service) {
                for key in self.secrets().of(service).into_iter().flat_map(|it| it.all_api_keys()) {
                    parts.entry(UserPartId::of_key(&name, &key.hash)).or_default().keys.push(key);
                }
                for ((_, hash), _) in self.peers().revoked_keys.range(hashes.clone()) {
                    parts.entry(UserPartId::of_key(&name, hash)).or_default().revoked.push(*hash);
                }
            }
        }
        parts
    }

    fn login_update(
        &self, peer: &Datacenter, site: &Site, known: Option<u64>, open: OpenSecret<'_>,
    ) -> Option<UserUpdate> {
        let (entry, id) =
            (self.secrets().of(&site.gateway), SecretId::LoginKeys(site.name.clone()));
        let stored = entry.and_then(|entry| entry.secret(&id));
        let revoked = entry.and_then(|entry| entry.revoked_users.get(&site.name));
        let shared = stored.filter(|_| self.trusts_users_of(peer, &site.gateway));
        let secret = shared.and_then(|stored| open(&site.gateway, &id, &stored.sealed));
        let public_key = stored.and_then(|stored| stored.meta.public_key.clone());
        let digest =
            fnv1a(format!("{public_key:?} {} {revoked:?}", secret.is_some()).as_bytes()) | 1;
        // A server that cannot open the secret must not make the peer forget it.
        (known != Some(digest) && (known.is_none() || secret.is_some() == shared.is_some())).then(
            || {
                let (revoked_users, has_secret) =
                    (revoked.cloned().unwrap_or_default(), secret.is_some());
                let part = UserPart {
                    digest,
                    public_key,
                    revoked_users,
                    has_secret,
                    ..UserPart::default()
                };
                UserUpdate {
                    id: UserPartId::Login(site.name.clone()),
                    part: Some(part.into()),
                    secret,
                }
            },
        )
    }
}
