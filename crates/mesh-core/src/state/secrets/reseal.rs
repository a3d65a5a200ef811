//! Replaces sealed values with the same values under another key-encryption key.
//!
//! Hosts get plaintext, so no resource changes. The key that opens the root CA's key is the one that
//! seals new values.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::command::{Rejected, Reseal};
use crate::identity::CaRole;
use crate::name::{AuthMethodName, ServiceName};
use crate::rotation::{CaHistory, Phase};
use crate::secret::{SecretId, StoredSecret};
use crate::sso::AuthMethod;
use crate::state::audit_format::entry_body;
use crate::state::table::{Applied, Context, Table};
use crate::state::{ChangeVisitor, ClusterState, Mesh, StateExtensions};
use crate::trust::{CertAuthority, SealedKey};

/// What a sealed value is.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum SealedName<'a> {
    /// The key of an intermediate CA, or with `None` of a root.
    CaKey(Option<CaRole>),
    /// A secret of a service.
    Secret(&'a ServiceName, &'a SecretId),
    /// The client secret of an auth method.
    AuthMethod(&'a AuthMethodName),
    /// The key with this ID, which signs JWT-SVIDs.
    JwtKey(&'a str),
}

impl ClusterState {
    /// Passes every sealed value to `replace`, the CA's keys first, and stores what that returns.
    pub fn replace_sealed(
        &mut self, mut replace: impl FnMut(SealedName<'_>, &SealedKey) -> Option<SealedKey>,
    ) {
        let (mut mesh, mut history) = (self.mesh.as_deref().cloned(), self.ca.as_deref().cloned());
        let mut has_changed = false;
        for (role, sealed) in ca_keys(mesh.as_mut(), history.as_mut()) {
            if let Some(new) = replace(SealedName::CaKey(role), sealed) {
                (*sealed, has_changed) = (new, true);
            }
        }
        if has_changed {
            let core = self.core_mut();
            (core.mesh, core.ca) = (mesh.map(Arc::new), history.map(Arc::new));
        }
        for (name, method) in &self.sso().methods.clone() {
            let old = method.secret.as_ref();
            if let Some(sealed) = old.and_then(|old| replace(SealedName::AuthMethod(name), old)) {
                let new = AuthMethod { secret: Some(sealed), ..AuthMethod::clone(method) };
                self.extensions.sso.methods.insert(name.clone(), Arc::new(new));
            }
        }
        for (id, key) in &self.extensions.jwt_keys.clone() {
            if let Some(sealed) = replace(SealedName::JwtKey(id), &key.sealed) {
                let new = crate::jwt_issuer::JwtKey { sealed, ..(**key).clone() };
                self.extensions.jwt_keys.insert(id.clone(), Arc::new(new));
            }
        }
        for (service, entry) in self.secrets().clone().iter() {
            for (id, secret) in entry.all_secrets() {
                if let Some(sealed) = replace(SealedName::Secret(service, id), &secret.sealed) {
                    let new = Some(StoredSecret { sealed, ..secret.clone() });
                    self.extensions
                        .secrets
                        .edit(service, |entry| entry.set_secret(id.clone(), new));
                }
            }
        }
    }
}

/// Returns the keys of the signing CA, of a rotation's other CA, of retired roots and of a request.
fn ca_keys<'a>(
    mesh: Option<&'a mut Mesh>, history: Option<&'a mut CaHistory>,
) -> Vec<(Option<CaRole>, &'a mut SealedKey)> {
    let (mut authorities, mut keys) = (Vec::from_iter(mesh.map(|mesh| &mut mesh.ca)), Vec::new());
    if let Some(CaHistory { rotations: _, rotation, former, request }) = history {
        authorities.extend(rotation.as_mut().map(|rotation| match &mut rotation.phase {
            Phase::Staged { next } | Phase::Acknowledged { next, .. } => next,
            Phase::Active { before, .. } => before,
        }));
        keys.extend(former.iter_mut().map(|retired| (None, &mut retired.root_key)));
        keys.extend(request.as_mut().map(|request| (None, &mut request.key)));
    }
    for CertAuthority { root: _, root_key, intermediates } in authorities {
        keys.push((None, root_key));
        keys.extend(intermediates.iter_mut().map(|(role, one)| (Some(*role), &mut one.key)));
    }
    keys
}

/// A further command for the table of secrets, which also restores and compares them.
pub(in crate::state) struct Resealing;

impl Table for Resealing {
    type Change<'a> = &'a Reseal;

    fn apply(
        state: &mut ClusterState, change: &Reseal, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let values: BTreeMap<_, _> =
            change.values.iter().map(|(old, new)| (&old.0[..], new)).collect();
        let mut count = 0_usize;
        state.replace_sealed(|_, old| {
            let new = values.get(Reseal::start_of(old)).copied().cloned();
            count += usize::from(new.is_some());
            new
        });
        let after = format!("{count} values encrypted again");
        Ok(Some(entry_body("rotate_kek", &change.key, String::new(), after)).into())
    }

    fn restore(_: &mut ClusterState, _: &StateExtensions, _is_same_mesh: bool) {}

    fn changes(_: &ClusterState, _: &ClusterState, _: &mut impl ChangeVisitor) {}
}
