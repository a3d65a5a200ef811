//! Applies changes to the secret store.
//!
//! A change raises the revision of the access resource of every service whose hosts must learn of
//! it. Audit entries contain no value, and no hash or length of one.

mod leak;
mod logout;
mod quota;
mod reseal;
mod retention;
mod rotation;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) use logout::Logouts;
pub(super) use quota::has_room_for_revocations;
pub(super) use reseal::Resealing;
pub use reseal::SealedName;
pub(super) use retention::REVOCATION_KEPT_MS;
pub(super) use rotation::LoginKeyRotation;

use super::apply::not_found;
use super::audit_format::{entry_body, list};
use super::diff::sides;
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, MeshState, StateExtensions};
use crate::audit::EntryBody;
use crate::command::{Outcome, Rejected, SecretChange1};
use crate::feature::Feature;
use crate::name::{ServiceName, SiteName};
use crate::policy::{PolicyObject, Site, SiteMode, UserSource};
use crate::secret::{ApiKey, SecretId, SecretStore, ServiceSecrets, StoredSecret};
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write};

impl ClusterState {
    /// Returns the secrets, API keys and revoked users.
    pub fn secrets(&self) -> &SecretStore {
        &self.extensions.secrets
    }
}

pub(super) struct Secrets;

impl Table for Secrets {
    type Change<'a> = &'a SecretChange1;

    fn apply(
        state: &mut ClusterState, change: &SecretChange1, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        quota::check_change(change)?;
        let services = state.authorized_services(context.by, change)?;
        let may_itemize = state.supports(Feature::LargeEdges);
        let mut own = services.clone();
        if let SecretChange1::RevokeKey { set, name, .. } = change {
            own.retain(|service| {
                let entry = context.before.secrets().of(service);
                !state.revoke_peer_keys(service, (set, name), context.at)
                    || entry.is_some_and(|it| it.api_key(&(set.clone(), name.clone())).is_some())
            });
        }
        let (before, store) = (context.before.secrets(), &mut state.extensions.secrets);
        for service in &own {
            store.edit(service, |entry| write(entry, service, change, context.at))?;
            if may_itemize {
                store.edit(service, ServiceSecrets::itemize_if_large);
            }
        }
        let limits = if may_itemize { &quota::ITEMIZED } else { &quota::ONE_MESSAGE };
        quota::check_growth(context.by, &services, before, store, limits)?;

        let mut applied = Applied::from(describe(before, store, change));
        if let SecretChange1::Put { service, id, .. } = change {
            let version = store.get(service, id).map_or(0, |secret| secret.version);
            applied.outcome = Some(Outcome::Secret { revision: state.revision, version });
        }
        let core = state.core_mut();
        services.iter().for_each(|service| core.mark_policy_modified(service));
        if let SecretChange1::Put { id: SecretId::LoginKeys(site), .. }
        | SecretChange1::RevokeUser { site, .. } = change
        {
            core.mark_services_accepting(&BTreeSet::from([site]));
        }
        Ok(applied)
    }

    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        state.restore_secrets(&backup.secrets, is_same_mesh);
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        for item in before.secrets().0.diff(&after.secrets().0) {
            let (service, old, new) = sides(item);
            entry_changes(service, [old, new].map(|entry| entry.map(Arc::as_ref)), visitor);
        }
    }

    fn clean_up(state: &mut ClusterState, now: UnixMillis) {
        state.clean_up_secrets(now);
    }
}

impl ClusterState {
    /// Returns the services whose entries `change` writes, after the permission checks that depend
    /// on the state.
    fn authorized_services(
        &self, by: &Principal, change: &SecretChange1,
    ) -> Result<BTreeSet<ServiceName>, Rejected> {
        let service = match change {
            SecretChange1::Put { service, id: SecretId::Named(_), .. }
            | SecretChange1::Delete { service, .. } => service,
            SecretChange1::Put { service, id, .. } => {
                if !matches!(by, Principal::Node(node) if self.is_host(node, service)) {
                    return Err(Rejected::Forbidden {
                        by: format!("{by} (not a host of {service})"),
                    });
                }
                let mut sites = self.view().sites(Some(service));
                if !sites.any(|site| managed_secrets(site).contains(id)) {
                    return Err(not_found(
                        "a site that uses the secret",
                        format!("{service}/{id}"),
                    ));
                }
                service
            }
            SecretChange1::CreateKey { services, .. }
            | SecretChange1::RevokeKey { services, .. } => {
                return Ok(services.iter().cloned().collect());
            }
            SecretChange1::RenewCertificate { site } => {
                self.writable_gateway(by, site, "ACME site", |site| {
                    matches!(site.mode, SiteMode::Acme(_))
                })?
            }
            SecretChange1::RevokeUser { site, .. } => {
                self.writable_gateway(by, site, "login site", |site| site.login.is_some())?
            }
        };
        Ok(BTreeSet::from([service.clone()]))
    }

    /// Returns the gateway of the site `name`, if the site is of that `kind` and `by` may write it.
    fn writable_gateway(
        &self, by: &Principal, name: &SiteName, kind: &str, is_of_kind: fn(&Site) -> bool,
    ) -> Result<&ServiceName, Rejected> {
        let site = self.sites().find(|site| site.name == *name && is_of_kind(site));
        let gateway = &site.ok_or_else(|| not_found(kind, name))?.gateway;
        if !may_write(by, gateway) {
            return Err(Rejected::Forbidden {
                by: format!("{by} (writing the gateway {gateway})"),
            });
        }
        Ok(gateway)
    }
}

impl MeshState {
    /// Raises the revision of the services that accept the users of one of `sites`.
    pub(super) fn mark_services_accepting(&mut self, sites: &BTreeSet<&SiteName>) {
        let is_listed =
            |source: &UserSource| matches!(source, UserSource::Site(site) if sites.contains(site));
        let accepting = self.policy_objects().filter(|object| {
            matches!(object, PolicyObject::Options(table) if table.options.users.values().any(is_listed))
        });
        let services: Vec<_> = accepting.map(|object| object.service().clone()).collect();
        services.iter().for_each(|service| self.mark_policy_modified(service));
    }
}

/// Reports how the entry of `service` differs. Each of its items is an object of its own.
fn entry_changes(
    service: &ServiceName, entries: [Option<&ServiceSecrets>; 2], visitor: &mut impl ChangeVisitor,
) {
    let [mut old, mut new] = entries.map(Option::<&ServiceSecrets>::cloned);
    let [old_items, new_items] = [&mut old, &mut new]
        .map(|entry| entry.as_mut().and_then(|entry| entry.items.take()).unwrap_or_default());
    if old != new {
        visitor.object("secrets", service, old.as_ref(), new.as_ref());
    }
    for (id, old, new) in old_items.secrets.diff(&new_items.secrets).map(sides) {
        visitor.object("secret_items", (service, id), old, new);
    }
    for (id, old, new) in old_items.api_keys.diff(&new_items.api_keys).map(sides) {
        visitor.object("api_key_items", (service, id), old, new);
    }
}

/// Returns the secrets that gateway agents maintain for `site`.
fn managed_secrets(site: &Site) -> Vec<SecretId> {
    let name = || site.name.clone();
    let mut ids = Vec::from_iter(site.login.as_ref().map(|_| SecretId::LoginKeys(name())));
    if let SiteMode::Acme(provider) = &site.mode {
        ids.extend([
            SecretId::AcmeAccount(provider.clone()),
            SecretId::Certificate(name()),
            SecretId::Order(name()),
        ]);
    }
    ids
}

fn write(
    entry: &mut ServiceSecrets, service: &ServiceName, change: &SecretChange1, at: UnixMillis,
) -> Result<(), Rejected> {
    match change {
        SecretChange1::Put { id, expected_version, sealed, meta, .. } => {
            let now = entry.secret(id).map_or(0, |secret| secret.version);
            if let Some(expected) = expected_version.filter(|expected| *expected != now) {
                return Err(Rejected::SecretVersion { now, expected });
            }
            let secret = StoredSecret {
                // A plain counter would repeat a version after a deletion or a restore.
                version: now.saturating_add(1).max(at.0),
                sealed: sealed.clone(),
                meta: (**meta).clone(),
                updated_at: at,
                unused_since: None,
            };
            entry.set_secret(id.clone(), Some(secret));
        }
        SecretChange1::Delete { name, .. } => {
            let removed = entry.set_secret(SecretId::Named(name.clone()), None);
            removed.ok_or_else(|| not_found("secret", format!("{service}/{name}")))?;
        }
        SecretChange1::CreateKey { key, .. } => {
            let replaced = entry.set_key((key.set.clone(), key.name.clone()), Some(key.clone()));
            if replaced.is_some_and(|old| old.expires_at.is_none_or(|expiry| expiry > at)) {
                let name = format!("{service}/{}/{}", key.set, key.name);
                return Err(Rejected::Exists { what: "API key".to_owned(), name });
            }
        }
        SecretChange1::RevokeKey { set, name, .. } => {
            let removed = entry.set_key((set.clone(), name.clone()), None);
            removed.ok_or_else(|| not_found("API key", format!("{service}/{set}/{name}")))?;
        }
        SecretChange1::RenewCertificate { site } => {
            let requested = entry.renewals.entry(site.clone()).or_default();
            *requested = at.max(requested.plus(1));
        }
        SecretChange1::RevokeUser { site, subject } => {
            let users = entry.revoked_users.entry(site.clone()).or_default();
            let until = users.entry(subject.clone()).or_default();
            *until = at.max(*until);
        }
    }
    Ok(())
}

/// Returns the audit entry for `change`. The steps of an ACME order have none.
fn describe(
    before: &SecretStore, after: &SecretStore, change: &SecretChange1,
) -> Option<EntryBody> {
    let none = String::new;
    let secret = |action, service: &ServiceName, id: &SecretId| {
        let text = |store: &SecretStore| store.get(service, id).map_or_else(none, describe_secret);
        entry_body(action, format!("{service}/{id}"), text(before), text(after))
    };
    Some(match change {
        SecretChange1::Put { id: SecretId::Order(_), .. } => return None,
        SecretChange1::Put { service, id, .. } => secret("set_secret", service, id),
        SecretChange1::Delete { service, name } => {
            secret("delete_secret", service, &SecretId::Named(name.clone()))
        }
        SecretChange1::CreateKey {
            services,
            key: ApiKey { set, name, claims, expires_at, .. },
        } => {
            let expiry = expires_at.map_or("never".to_owned(), |at| at.to_string());
            let claims =
                list(claims.iter().map(|(name, values)| format!("{name}={}", values.join("|"))));
            let text = format!("for {}, expires {expiry}, claims {claims}", list(services));
            entry_body("create_key", format!("{set}/{name}"), none(), text)
        }
        SecretChange1::RevokeKey { services, set, name } => entry_body(
            "revoke_key",
            format!("{set}/{name}"),
            format!("for {}", list(services)),
            none(),
        ),
        SecretChange1::RenewCertificate { site } => {
            entry_body("renew_site", site, none(), "requested".to_owned())
        }
        SecretChange1::RevokeUser { site, subject } => {
            entry_body("revoke_user", site, none(), format!("user {subject}"))
        }
    })
}

fn describe_secret(StoredSecret { version, meta, .. }: &StoredSecret) -> String {
    let mut parts = vec![format!("version {version}")];
    if !meta.send_to.is_empty() {
        parts.push(format!("may be sent to {}", list(&meta.send_to)));
    }
    if let Some(leaf) = &meta.certificate {
        parts.push(format!(
            "certificate {} until {} for {}",
            leaf.serial,
            leaf.not_after,
            list(&leaf.names)
        ));
    }
    parts.join(", ")
}
