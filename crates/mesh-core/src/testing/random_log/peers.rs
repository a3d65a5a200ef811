//! Random changes to peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::access::AccessSummary;
use crate::command::{LogEntry, TableChange};
use crate::feature::Feature;
use crate::peering::{
    ExportedService, Invitation, PeerChange, PeerHealth, PeerMesh, UserPart, UserPartId, UserUpdate,
};
use crate::resource::EndpointState;
use crate::secret::{ApiKey, SecretValue};
use crate::state::ClusterState;
use crate::testing::peers::{exported, peer_entry, peer_mesh};
use crate::testing::{START, TestRng, key, name, server};
use crate::time::UnixMillis;
use crate::trust::SealedKey;
use crate::usage::QuotaBalance;

pub(super) fn any_entry(rng: &mut TestRng, state: &ClusterState) -> LogEntry {
    let (addresses, mesh) = (vec![format!("10.9.0.{}:7300", rng.below(3))], any_mesh(rng, state));
    let change = match (state.peers().get(&name("east")), rng.below(12)) {
        (None, 0..=3) => PeerChange::Invite(Invitation::new(key(1), START.plus(9), addresses)),
        (None, 4..=9) => PeerChange::Accept(key(1), mesh),
        (None, _) => PeerChange::Join(mesh, addresses),
        (Some(_), 0) => PeerChange::Remove,
        (Some(_), 1 | 2) => PeerChange::SetMesh(mesh),
        (Some(_), 3) if state.supports(Feature::PeerMoves) && rng.below(2) == 0 => {
            PeerChange::MoveByAdmin(addresses)
        }
        (Some(_), 3) => PeerChange::Move(addresses),
        (Some(_), 4 | 5) => PeerChange::SetHealth(PeerHealth {
            fault: Some((START, "refused".to_owned())),
            is_clock_off: true,
        }),
        (Some(peer), 6..=11) if state.sameness_group().is_some() && rng.below(4) > 0 => {
            return any_of_member(rng, state, peer.since);
        }
        (Some(peer), number) => {
            let service = exported(
                &[EndpointState::Healthy, EndpointState::Draining][..=usize::from(rng.byte(2))],
            );
            let is_described = state.supports(Feature::StandbyRules) && rng.below(2) == 0;
            let access = is_described.then(|| AccessSummary::sample().into());
            let (denied, has_local_users) = (vec![name("batch-*")], true);
            let service = ExportedService { denied, has_local_users, access, ..service };
            PeerChange::SetServices(
                peer.since,
                [(name("feed"), (number > 6).then_some(service))].into(),
            )
        }
    };
    peer_entry("east", change)
}

/// Returns what a member of the group may send. It is a copy of this mesh.
fn any_of_member(rng: &mut TestRng, state: &ClusterState, since: UnixMillis) -> LogEntry {
    let (peer, service) = (name("east"), name(rng.pick(&["shop", "cart", "batch-1"])));
    let change = match rng.below(4) {
        0 => {
            let open = |_: &_, _: &_, sealed: &SealedKey| Some(SecretValue(sealed.0.clone()));
            let mut updates = state.user_updates(&peer, &state.user_digests(&peer), &open);
            let own = ApiKey {
                set: name("partners"),
                name: name("remote"),
                hash: key(rng.byte(2)),
                claims: [("plan".to_owned(), vec!["free".to_owned()])].into(),
                created_at: START,
                expires_at: Some(START.plus(1)),
            };
            let id = UserPartId::of_key(&name("cart"), &own.hash);
            let part = UserPart {
                keys: vec![own],
                revoked_keys: vec![key(rng.byte(3))],
                ..UserPart::default()
            };
            updates.retain(|update| matches!(update.id, UserPartId::Login(_)));
            // Few states have a login of their own to imitate.
            if updates.is_empty() && state.revision.index.is_multiple_of(2) {
                let public_key = Some("key".to_owned());
                let part = UserPart { public_key, has_secret: true, ..UserPart::default() };
                let (id, secret) = (UserPartId::Login(name("shop")), SecretValue(vec![1; 32]));
                updates.push(UserUpdate::new(id, Some(part.into()), Some(secret)));
            }
            updates.push(UserUpdate {
                id,
                part: (rng.below(4) > 0).then(|| part.into()),
                secret: None,
            });
            let seal = |UserUpdate { id, part, secret }: UserUpdate| UserUpdate {
                id,
                part,
                secret: secret.map(|value| (name("edge"), SealedKey(value.0))),
            };
            PeerChange::SetUsers(since, updates.into_iter().map(seal).collect())
        }
        1 => {
            let balance = QuotaBalance { used: rng.below(9), granted: 1 };
            let accounts = state.accounts_offered_to(&peer, START).into_iter();
            let balances = accounts.map(|(own, _)| (own, vec![("web\t".to_owned(), balance)]));
            let mut entry =
                TableChange::PeerUsage(peer, balances.collect()).proposed_by(server(), None);
            entry.set_time(START);
            return entry;
        }
        _ => {
            let export = state.export_with_details(&peer, &service, &BTreeSet::new());
            PeerChange::SetServices(since, [(service, export.filter(|_| rng.below(6) > 0))].into())
        }
    };
    peer_entry("east", change)
}

fn any_mesh(rng: &mut TestRng, state: &ClusterState) -> Arc<PeerMesh> {
    let mut mesh = PeerMesh {
        digest: 1,
        exports: vec![name("feed")],
        is_stale: true,
        level: state.supports(Feature::ExportDetails).then_some(state.feature_level),
        ..Arc::unwrap_or_clone(peer_mesh("east.internal"))
    };
    let trust = Arc::make_mut(&mut mesh.trust);
    trust.identities = vec![crate::identity::SpiffeId::service(
        &trust.trust_domain,
        &trust.datacenter,
        &name("old"),
    )];
    (trust.keys, trust.serials) = (vec![key(rng.byte(2))], vec!["0a".to_owned()]);
    Arc::new(mesh)
}
