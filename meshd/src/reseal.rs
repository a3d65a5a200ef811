//! Finds out which key-encryption key seals each value of a state, and seals values with another.

use std::collections::BTreeMap;

use mesh_core::command::Reseal;
use mesh_core::state::{ClusterState, SealedName};
use mesh_core::trust::SealedKey;

use crate::ca::Kek;
use crate::ca::seal::{self, KeyName, decrypt, encrypt};
use crate::secrets;

/// The size at which a command is full. The CA's keys are far smaller, so the first has all of them.
const BATCH_BYTES: usize = 1 << 20;

/// Returns the number of values that each key of `kek` opens, by its ID. `None` counts the others.
pub(crate) fn count_by_key(state: &ClusterState, kek: &Kek) -> BTreeMap<Option<String>, u64> {
    let keys: Vec<_> = kek.split().map(|key| (key.id(), key)).collect();
    let mut counts = BTreeMap::new();
    visit(&mut state.clone(), |aad, sealed| {
        let opening = keys.iter().find(|(_, key)| decrypt(key, aad, sealed).is_some());
        *counts.entry(opening.map(|(id, _)| id.clone())).or_default() += 1;
        None
    });
    counts
}

/// Returns the commands that seal every value of `state` with the sealing key of `kek`.
pub(crate) fn commands(state: &ClusterState, kek: &Kek) -> Vec<Reseal> {
    let (mut commands, mut bytes) = (Vec::new(), BATCH_BYTES);
    replace_all(&mut state.clone(), kek, |old, new| {
        if bytes >= BATCH_BYTES {
            commands.push(Reseal::new(kek.id()));
            bytes = 0;
        }
        bytes += new.0.len();
        commands.last_mut()?.push(old, new);
        None
    });
    commands
}

/// Passes each value that another key of `kek` has sealed to `replace`, with the same value under
/// its sealing key. Stores what that returns.
pub(crate) fn replace_all(
    state: &mut ClusterState, kek: &Kek,
    mut replace: impl FnMut(&SealedKey, SealedKey) -> Option<SealedKey>,
) {
    let Some(others) = Kek::combine(kek.split().skip(1)) else { return };
    visit(state, |aad, old| replace(old, encrypt(kek, aad, &decrypt(&others, aad, old)?)?));
}

/// Like `ClusterState::replace_sealed`, with the text that each value is authenticated with.
fn visit(state: &mut ClusterState, mut replace: impl FnMut(&str, &SealedKey) -> Option<SealedKey>) {
    let Some(trust_domain) = state.mesh.as_ref().map(|mesh| mesh.trust_domain.clone()) else {
        return;
    };
    state.replace_sealed(|name, sealed| {
        let aad = match name {
            SealedName::CaKey(role) => {
                seal::aad(&KeyName { trust_domain: trust_domain.clone(), role })
            }
            SealedName::Secret(service, id) => secrets::aad(service, id),
            SealedName::AuthMethod(method) => secrets::client_secret_aad(method),
            SealedName::JwtKey(id) => crate::ca::jwt::aad(id),
            // Such a value counts as unreadable, which stops a rotation.
            _ => String::new(),
        };
        replace(&aad, sealed)
    });
}
