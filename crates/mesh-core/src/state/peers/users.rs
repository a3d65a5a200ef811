//! Stores the end users that peers vouch for, and follows their revocations.
//!
//! A peer's credentials count only while policy trusts it. Its revocations become this mesh's own, so
//! they outlast the peering.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::catalog::KeyHash;
use crate::command::Rejected;
use crate::name::{Datacenter, KeyName, KeySetName, ServiceName, SiteName};
use crate::peering::{SealedUserUpdate, UserPart, UserPartId, UserUpdate, peer_login_name};
use crate::policy::{PeerPolicy, PolicyObject, UserSource};
use crate::secret::{ApiKey, SecretId, SecretMeta, StoredSecret};
use crate::state::ClusterState;
use crate::state::apply::at_most;
use crate::state::secrets::{REVOCATION_KEPT_MS, has_room_for_revocations};
use crate::time::UnixMillis;

/// The most that is stored of one peer's users. It is what that mesh can store itself.
const BYTES_MAX: usize = 128 << 20;

/// How long the revocation of a peer's key is kept after no peer lists the key any more.
const REVOKED_KEY_KEPT_MS: u64 = 30 * 86_400_000;

impl ClusterState {
    /// Returns whether `peer` may vouch for the users of any service.
    pub fn trusts_any_users_of(&self, peer: &Datacenter) -> bool {
        self.sameness_group().is_some_and(|group| group.trust_users.contains(peer))
            || self.trusts_all_users_of(peer)
    }

    /// Returns whether `peer` may vouch for the users of `service`.
    pub(crate) fn trusts_users_of(&self, peer: &Datacenter, service: &ServiceName) -> bool {
        self.view().group_sharing(service).is_some_and(|group| group.trust_users.contains(peer))
            || self.trusts_all_users_of(peer)
    }

    fn trusts_all_users_of(&self, peer: &Datacenter) -> bool {
        self.tables::<PeerPolicy>().any(|table| table.name == *peer && table.trust_users)
    }

    /// Returns the peers that may vouch for the users of `service`.
    pub(crate) fn vouching_peers<'a>(
        &'a self, service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Datacenter> {
        let peers = self.peers().iter().map(|(name, _)| name);
        peers.filter(|peer| self.trusts_users_of(peer, service))
    }

    /// Returns what the standbys of `service` in `peer` are called there.
    pub(crate) fn standbys_in(&self, peer: &Datacenter, service: &ServiceName) -> Vec<ServiceName> {
        let imports = self.standbys_of(service).into_iter().filter_map(|to| self.import_of(&to));
        imports.filter(|import| import.peer == *peer).map(|import| import.service).collect()
    }

    /// Returns the stored parts of `peer` about the API keys of `service` or of its standbys there.
    fn key_parts(&self, peer: &Datacenter, service: &ServiceName) -> Vec<&UserPart> {
        let mut names = BTreeSet::from_iter(self.standbys_in(peer, service));
        names.insert(service.clone());
        let of_name = |name: ServiceName| {
            let id = |number| (peer.clone(), UserPartId::Keys(name.clone(), number));
            self.peers().users.range(id(0)..=id(u8::MAX)).map(|(_, part)| &**part)
        };
        names.into_iter().flat_map(of_name).collect()
    }

    /// Returns the API keys of peers that are valid for `service`.
    pub fn peer_keys<'a>(&'a self, service: &'a ServiceName) -> Vec<&'a ApiKey> {
        self.keys_by_peer(service).into_iter().map(|(_, key)| key).collect()
    }

    /// Like `peer_keys`, each with its peer.
    pub fn keys_by_peer<'a>(
        &'a self, service: &'a ServiceName,
    ) -> Vec<(&'a Datacenter, &'a ApiKey)> {
        if self.peers().users.is_empty() {
            return Vec::new();
        }
        let of_peer = |peer| {
            let keys = self.key_parts(peer, service).into_iter().flat_map(|part| &part.keys);
            keys.map(move |key| (peer, key))
        };
        let is_revoked =
            |key: &ApiKey| self.peers().revoked_keys.contains_key(&(service.clone(), key.hash));
        self.vouching_peers(service).flat_map(of_peer).filter(|(_, key)| !is_revoked(key)).collect()
    }

    /// Returns the services that accept API keys.
    pub fn services_with_keys(&self) -> impl Iterator<Item = &ServiceName> {
        let tables = self.policy_objects().filter_map(PolicyObject::service_options);
        let has_keys = |source: &UserSource| matches!(source, UserSource::Keys(_));
        tables.filter(move |it| it.options.users.values().any(has_keys)).map(|it| &it.service)
    }

    /// Returns the keys that verify the assertions of peers for `site`, if `service` may accept those.
    pub(crate) fn peer_assertion_keys(
        &self, service: &ServiceName, site: &SiteName,
    ) -> Vec<(SiteName, String)> {
        let key_of = |peer: &Datacenter| {
            let part = self.peers().users.get(&(peer.clone(), UserPartId::Login(site.clone())))?;
            peer_login_name(site, peer).zip(part.public_key.clone())
        };
        self.vouching_peers(service).filter_map(key_of).collect()
    }

    /// Returns the gateway and the ID under which the login secret of `peer` for `site` is stored, if
    /// that gateway may use it.
    pub fn peer_login_secret(
        &self, peer: &Datacenter, site: &SiteName,
    ) -> Option<(&ServiceName, SecretId)> {
        let gateway = &self.view().site(site).filter(|site| site.login.is_some())?.gateway;
        let id = SecretId::LoginKeys(peer_login_name(site, peer)?);
        self.trusts_users_of(peer, gateway).then_some((gateway, id))
    }

    /// Returns the secrets of peers that gateways use.
    pub(in crate::state) fn peer_login_secrets(&self) -> Vec<(&ServiceName, SecretId)> {
        let secrets = self.peers().users.iter().filter_map(|((peer, id), part)| match id {
            UserPartId::Login(site) if part.has_secret => self.peer_login_secret(peer, site),
            _ => None,
        });
        secrets.collect()
    }

    /// Returns the digest of each stored part of `peer`, or 0 if its secret is missing.
    pub fn user_digests(&self, peer: &Datacenter) -> Vec<(UserPartId, u64)> {
        let digest = |id: &UserPartId, part: &UserPart| {
            let UserPartId::Login(site) = id else { return part.digest };
            let secret = self.peer_login_secret(peer, site).filter(|_| part.has_secret);
            let is_missing = secret.is_some_and(|(of, id)| self.secrets().get(of, &id).is_none());
            if is_missing { 0 } else { part.digest }
        };
        let parts = self.peers().users.iter().filter(|((of, _), _)| of == peer);
        parts.map(|((_, id), part)| (id.clone(), digest(id, part))).collect()
    }

    pub(super) fn set_users(
        &mut self, peer: &Datacenter, updates: &[SealedUserUpdate], at: UnixMillis,
    ) -> Result<(), Rejected> {
        for UserUpdate { id, part, secret } in updates {
            let (stored, key) = (&mut self.extensions.peers.users, (peer.clone(), id.clone()));
            match part {
                Some(part) => stored.insert(key, Arc::clone(part)),
                None => stored.remove(&key),
            };
            let UserPartId::Login(site) = id else { continue };
            let Some((gateway, id)) = self.peer_login_secret(peer, site) else { continue };
            let secret = secret.as_ref().filter(|(sealed_for, _)| sealed_for == gateway);
            let secret = secret.map(|(_, sealed)| StoredSecret {
                version: at.0,
                sealed: sealed.clone(),
                meta: SecretMeta::default(),
                updated_at: at,
                unused_since: None,
            });
            let gateway = gateway.clone();
            self.extensions.secrets.edit(&gateway, |entry| entry.set_secret(id, secret));
            self.core_mut().mark_policy_modified(&gateway);
        }
        let parts = self.peers().users.iter().filter(|((of, _), _)| of == peer);
        at_most("bytes of a peer's users", parts.map(|(_, it)| it.bytes()).sum(), BYTES_MAX)?;
        self.follow_revocations(at);
        self.mark_users_modified(&Vec::from_iter(updates.iter().map(|update| update.id.clone())));
        Ok(())
    }

    /// Raises the revision of the services that the parts `ids` of some peer apply to.
    pub(super) fn mark_users_modified(&mut self, ids: &[UserPartId]) {
        let (mut names, mut sites) = (BTreeSet::new(), BTreeSet::new());
        for id in ids {
            match id {
                UserPartId::Keys(service, _) => names.insert(service),
                UserPartId::Login(site) => sites.insert(site),
            };
        }
        let is_affected = |service: &&ServiceName| {
            let mut imports = self.standbys(service).iter().filter_map(|to| self.import(to));
            names.contains(service) || imports.any(|import| names.contains(&import.service))
        };
        let services = Vec::from_iter(self.services_with_keys().filter(is_affected).cloned());
        let core = self.core_mut();
        services.iter().for_each(|service| core.mark_policy_modified(service));
        core.mark_services_accepting(&sites);
    }

    /// Revokes the keys of peers that `service` knows as `id`. Returns whether there were any.
    pub(in crate::state) fn revoke_peer_keys(
        &mut self, service: &ServiceName, id: (&KeySetName, &KeyName), at: UnixMillis,
    ) -> bool {
        let keys = self.peer_keys(service).into_iter().filter(|it| (&it.set, &it.name) == id);
        let revoked = Vec::from_iter(keys.map(|key| ((service.clone(), key.hash), at)));
        self.extensions.peers.revoked_keys.extend(revoked.iter().cloned());
        !revoked.is_empty()
    }

    /// Makes the revocations of trusted peers this mesh's own.
    fn follow_revocations(&mut self, now: UnixMillis) {
        let known = self.clone();
        for service in known.services_with_keys() {
            let parts =
                known.vouching_peers(service).flat_map(|peer| known.key_parts(peer, service));
            let revoked: BTreeSet<&KeyHash> = parts.flat_map(|part| &part.revoked_keys).collect();
            if !revoked.is_empty() {
                self.revoke_by_hash(&known, service, &revoked, now);
            }
        }
        for ((peer, id), part) in &known.peers().users {
            let UserPartId::Login(site) = id else { continue };
            let Some(site) = known.view().site(site).filter(|site| site.login.is_some()) else {
                continue;
            };
            let mut entry = self.secrets().of(&site.gateway).cloned().unwrap_or_default();
            let mut has_changed = false;
            for (subject, until) in &part.revoked_users {
                let own = entry.revoked_users.get(&site.name).and_then(|users| users.get(subject));
                if own < Some(until) && now.since(*until) < REVOCATION_KEPT_MS {
                    let users = entry.revoked_users.entry(site.name.clone()).or_default();
                    users.insert(subject.clone(), *until);
                    has_changed = true;
                }
            }
            if !has_changed {
                continue;
            }
            if has_room_for_revocations(&entry) {
                self.extensions.secrets.edit(&site.gateway, |stored| *stored = entry);
            } else {
                // Its sessions are not accepted without its revocations.
                let emptied = UserPart { digest: part.digest, ..UserPart::default() };
                self.extensions.peers.users.insert((peer.clone(), id.clone()), Arc::new(emptied));
                if let Some((gateway, id)) = known.peer_login_secret(peer, &site.name) {
                    self.extensions.secrets.edit(gateway, |entry| entry.set_secret(id, None));
                }
            }
            self.core_mut().mark_policy_modified(&site.gateway);
            self.core_mut().mark_services_accepting(&BTreeSet::from([&site.name]));
        }
    }

    fn revoke_by_hash(
        &mut self, known: &Self, service: &ServiceName, revoked: &BTreeSet<&KeyHash>,
        now: UnixMillis,
    ) {
        let own = known.secrets().of(service).into_iter().flat_map(|entry| entry.all_api_keys());
        for key in own.filter(|key| revoked.contains(&key.hash)) {
            let id = (key.set.clone(), key.name.clone());
            self.extensions.secrets.edit(service, |entry| entry.set_key(id, None));
            self.core_mut().mark_policy_modified(service);
        }
        for key in known.peer_keys(service).iter().filter(|it| revoked.contains(&it.hash)) {
            self.extensions.peers.revoked_keys.insert((service.clone(), key.hash), now);
            self.core_mut().mark_policy_modified(service);
        }
    }

    /// Forgets the users of the peers that are gone or no longer trusted.
    pub(super) fn clean_up_peer_users(&mut self, now: UnixMillis) {
        let store = self.peers().clone();
        if store.users.is_empty() && store.revoked_keys.is_empty() {
            return;
        }
        let trusted = store.iter().map(|(name, _)| name).filter(|it| self.trusts_any_users_of(it));
        let (trusted, mut removed) = (BTreeSet::from_iter(trusted), Vec::new());
        for key in store.users.keys().filter(|(peer, _)| !trusted.contains(peer)) {
            self.extensions.peers.users.remove(key);
            removed.push(key.1.clone());
        }
        self.mark_users_modified(&removed);
        self.follow_revocations(now);
        let keys = self.peers().users.values().flat_map(|part| &part.keys);
        let listed = BTreeSet::from_iter(keys.map(|key| key.hash));
        for (key, at) in &store.revoked_keys {
            if !listed.contains(&key.1) && now.since(*at) > REVOKED_KEY_KEPT_MS {
                self.extensions.peers.revoked_keys.remove(key);
            }
        }
    }
}
