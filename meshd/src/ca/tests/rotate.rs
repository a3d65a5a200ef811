//! Rotation tests with real keys: who trusts whom before, during and after a rotation.

use std::sync::Arc;

use mesh_core::command::{CaStep, Command, CommandKind, ServerRecord, StageCa1, StepCa1};
use mesh_core::identity::CaRole;
use mesh_core::policy::AccessMode;
use mesh_core::rotation::MissingNodes;
use mesh_core::state::{Mesh as MeshOf, MeshState};
use mesh_core::trust::{CertDer, Principal, Revocation, Revoked, Role};
use mesh_net::tls::{
    ClientAuth, Expected, Resolver, Svid, SvidSource, TrustStore, client_config,
    pinned_client_config, server_config,
};

use super::handshake::run_handshake;
use super::*;
use crate::credentials::former_roots;

/// A mesh whose CA can be taken through rotations.
pub(super) struct RotatingMesh {
    pub(super) mesh: Mesh,
    pub(super) state: MeshState,
    index: u64,
    pub(super) at: UnixMillis,
}

/// A node or server with its certificate and its trust store.
pub(super) struct Host {
    pub(super) source: Arc<SvidSource>,
    trust: Arc<TrustStore>,
}

impl RotatingMesh {
    pub(super) fn new() -> Self {
        // Start far enough in the past that leaves issued then have expired.
        let at = UnixMillis(now().0 - 10 * DAY_MS);
        let mesh = Mesh::at("td.mesh.internal", at);
        let of = MeshOf {
            trust_domain: mesh.trust_domain.clone(),
            datacenter: "dc1".parse().unwrap(),
            access: AccessMode::Enforce,
            ca: mesh.ca.clone(),
            created_at: at,
        };
        let state =
            MeshState { feature_level: 2, mesh: Some(Arc::new(of)), ..MeshState::default() };
        Self { mesh, state, index: 1, at }
    }

    fn apply(&mut self, kind: CommandKind) {
        self.apply_by(Principal::Server("ctl-1".parse().unwrap()), kind);
    }

    pub(super) fn apply_as_admin(&mut self, kind: CommandKind) {
        let (id, role) = ("root".parse().unwrap(), Role::Admin);
        self.apply_by(Principal::Token { id, role }, kind);
    }

    fn apply_by(&mut self, by: Principal, kind: CommandKind) {
        self.index += 1;
        let outcome = self.state.apply(self.index, &Command { at: self.at, by, kind });
        outcome.revision().unwrap();
    }

    /// Records `host`'s key as that of an enrolled server.
    fn enrol(&mut self, name: &str, host: &Host) {
        let record = ServerRecord {
            name: name.parse().unwrap(),
            id: 2,
            api_address: "127.0.0.1:1".to_owned(),
            raft_address: "127.0.0.1:1".to_owned(),
            key: host.source.current().key_hash,
            feature_level: 2,
        };
        self.state.servers.insert(record.name.clone(), Arc::new(record));
    }

    fn stage(&mut self, make: impl FnOnce(Stage<'_>) -> Result<StageCa1, StageError>) {
        let stage = make(Stage::new(&self.state, &self.mesh.kek, self.at).unwrap()).unwrap();
        self.apply(CommandKind::StageCa1(Box::new(stage)));
    }

    fn step(&mut self, step: CaStep) {
        let number = self.state.ca.as_ref().unwrap().rotations;
        self.apply(CommandKind::StepCa1(StepCa1 { number, step }));
    }

    pub(super) fn activate(&mut self) {
        self.step(CaStep::Acknowledge { missing: MissingNodes::default() });
        self.step(CaStep::Activate);
    }

    fn rotate(&mut self) {
        self.stage(|stage| stage.root());
        self.activate();
        self.step(CaStep::Retire);
    }

    pub(super) fn issuer(&self) -> Issuer {
        let mesh = self.state.mesh.as_ref().unwrap();
        Issuer::of_mesh(mesh, &self.state, &self.mesh.kek).unwrap()
    }

    pub(super) fn trust(&self) -> Arc<TrustStore> {
        let trust = TrustStore::new(&self.state.bundle().unwrap()).unwrap();
        let former = former_roots(&self.state);
        let servers: Vec<_> = self.state.servers.values().map(|record| record.key).collect();
        trust.update_with(&self.state.bundle().unwrap(), &former, &servers).unwrap();
        trust
    }

    /// Returns a host with identity `id` and a one-day leaf issued at `at`.
    pub(super) fn host(&self, id: &SpiffeId, at: UnixMillis) -> Host {
        let (key, csr) = mesh_net::csr::generate().unwrap();
        let (csr, issuer) = (CsrKey::from_pem(&csr).unwrap(), self.issuer());
        let leaf = issuer.issue(id, &csr, LEAF_LIFETIME, at).unwrap();
        let pem = match id.issuer_role() {
            Some(CaRole::Server) => issuer.pem_with_root(&leaf),
            _ => leaf.pem(),
        };
        let source = SvidSource::new(Svid::from_pem(&pem, &key).unwrap());
        Host { source, trust: self.trust() }
    }
}

/// Runs a handshake from `caller` to the API of `callee`. On success, returns whether the caller
/// may only renew.
fn api_handshake(caller: &Host, callee: &Host) -> Result<bool, rustls::Error> {
    let from = (Some(caller.source.clone()), caller.trust.clone());
    let from = client_config(from.0, from.1, Expected::AnyServer, &[]).unwrap();
    let auth = ClientAuth::Optional { roles: &CaRole::ALL, allow_expired: true };
    let to = Resolver::One(callee.source.clone());
    let to = server_config(to, callee.trust.clone(), auth, &[]).unwrap();
    let (_, session) = run_handshake(from, to)?;
    Ok(callee.trust.peer(session.peer_certificates()).unwrap().unwrap().expired)
}

fn verifies(trust: &TrustStore, host: &Host) -> bool {
    trust.verify(&host.source.current().chain, now()).is_ok()
}

#[test]
fn all_hosts_trust_each_other_throughout_a_rotation() {
    let mut life = RotatingMesh::new();
    let ctl = life.mesh.server("ctl-1");
    let node = |name: &str| life.mesh.node(name);
    let (web, late) = (node("web-7"), node("late-1"));
    let mut hosts = vec![life.host(&ctl, now()), life.host(&web, now())];
    // This host receives no updates during the rotation and holds a leaf from before it.
    let cut_off = life.host(&late, now());
    let all_believe = |hosts: &[Host], when: &str| {
        for (one, host) in hosts.iter().chain([&cut_off]).enumerate() {
            for (other, to) in hosts.iter().chain([&cut_off]).enumerate() {
                assert!(verifies(&to.trust, host), "{when}: {one} at {other}");
            }
        }
    };
    all_believe(&hosts, "before");
    life.stage(|stage| stage.root());
    hosts.push(life.host(&web, now()));
    all_believe(&hosts, "staged");
    life.activate();
    hosts.extend([life.host(&web, now()), life.host(&ctl, now())]);
    all_believe(&hosts, "active");
    let fresh = hosts[3].source.current();
    assert_eq!(fresh.chain.len(), 3, "leaf, intermediate, cross-certificate");
    assert_eq!(hosts[4].source.current().chain.len(), 5, "and both roots");
    life.step(CaStep::Retire);
    let (new, old) = (life.host(&web, now()), life.host(&ctl, now()));
    assert_eq!(new.source.current().chain.len(), 2);
    assert!(verifies(&life.trust(), &new) && verifies(&life.trust(), &hosts[3]));
    assert!(!verifies(&life.trust(), &hosts[1]), "the old CA is no longer trusted");
    assert!(
        verifies(&cut_off.trust, &old),
        "a host that only knows the old root still trusts servers"
    );
    assert!(!verifies(&cut_off.trust, &new), "it trusts nothing else from the new CA");
}

#[test]
fn host_offline_during_rotations_can_only_renew() {
    let mut life = RotatingMesh::new();
    let (ctl, web) = (life.mesh.server("ctl-1"), life.mesh.node("web-7"));
    let off = life.host(&web, UnixMillis(now().0 - 5 * DAY_MS));
    let unexpired = life.host(&web, now());
    let (service, rogue) = (life.mesh.service("web"), life.mesh.server("ctl-9"));
    let others = [life.host(&service, now()), life.host(&rogue, now())];
    // The host is offline during two rotations.
    life.rotate();
    life.rotate();
    let server = life.host(&ctl, now());
    assert_eq!(server.source.current().chain.len(), 7, "two former roots, each with its cross");
    assert_eq!(api_handshake(&off, &server), Ok(true), "expired, below a former root");
    assert_eq!(api_handshake(&unexpired, &server), Ok(true), "not expired, and may only renew");
    for other in &others {
        assert!(api_handshake(other, &server).is_err(), "{:?}", other.source.current());
    }
    let renewed = Host { source: life.host(&web, now()).source, trust: off.trust.clone() };
    assert_eq!(api_handshake(&renewed, &server), Ok(false));
    life.apply(CommandKind::StepCa1(StepCa1 { number: 1, step: CaStep::Forget }));
    let server = life.host(&ctl, now());
    assert!(
        api_handshake(&off, &server).is_err(),
        "after the grace period it is no longer trusted"
    );
    let later = life.host(&web, now());
    assert_eq!(api_handshake(&later, &server), Ok(false));
}

/// Runs a handshake between two servers on the Raft port.
fn raft_handshake(caller: &Host, callee: &Host) -> Result<(), rustls::Error> {
    let expected = Expected::Id(callee.source.current().id.clone());
    let from = client_config(Some(caller.source.clone()), caller.trust.clone(), expected, &[]);
    let auth = ClientAuth::Required(&[CaRole::Server]);
    let to = server_config(Resolver::One(callee.source.clone()), callee.trust.clone(), auth, &[]);
    run_handshake(from.unwrap(), to.unwrap()).map(drop)
}

#[test]
fn server_offline_during_rotations_is_recognized_by_key() {
    let mut life = RotatingMesh::new();
    let (one, two) = (life.mesh.server("ctl-1"), life.mesh.server("ctl-2"));
    // The server still has the old CA, and renews its own certificate with it at startup.
    let off = life.host(&two, now());
    life.enrol("ctl-2", &off);
    let stranger = life.host(&two, now());
    life.rotate();
    life.rotate();
    let live = life.host(&one, now());
    assert_eq!((raft_handshake(&live, &off), raft_handshake(&off, &live)), (Ok(()), Ok(())));
    assert!(raft_handshake(&live, &stranger).is_err() && raft_handshake(&stranger, &live).is_err());
    life.state.servers.clear();
    let live = life.host(&one, now());
    assert!(
        raft_handshake(&live, &off).is_err() && raft_handshake(&off, &live).is_err(),
        "it was removed meanwhile"
    );
}

#[test]
fn compromised_ca_certificates_work_only_for_recorded_keys() {
    let mut life = RotatingMesh::new();
    let (one, two) = (life.mesh.server("ctl-1"), life.mesh.server("ctl-2"));
    let (web, node) = (life.mesh.service("web"), life.mesh.node("web-7"));
    let [off, web, node] = [&two, &web, &node].map(|id| life.host(id, now()));
    life.enrol("ctl-2", &off);
    life.stage(|stage| stage.replacement(Vec::new()));
    assert_eq!((life.state.rotation(), life.state.bundle().unwrap().roots.len()), (None, 1));
    let live = life.host(&one, now());
    for old in [&off, &web, &node] {
        let on_record = std::ptr::eq(old, &off);
        assert_eq!(verifies(&live.trust, old), on_record, "{:?}", old.source.current().id);
        let chain = &old.source.current().chain;
        let peer = mesh_net::tls::peer_identity(Some(chain)).unwrap().unwrap();
        assert!(live.trust.is_revoked(&peer), "an open connection of {} would stay open", peer.id);
        assert!(!live.trust.is_named(&peer.id, &peer.key, &peer.serial));
    }
    assert_eq!(
        api_handshake(&node, &live),
        Ok(true),
        "the node can only renew, using its recorded key"
    );
    assert!(api_handshake(&web, &live).is_err());
    assert_eq!((raft_handshake(&live, &off), raft_handshake(&off, &live)), (Ok(()), Ok(())));
    let new = life.host(&life.mesh.service("web"), now());
    assert!(verifies(&live.trust, &new));
    let peer = mesh_net::tls::peer_identity(Some(&new.source.current().chain)).unwrap().unwrap();
    assert!(!live.trust.is_revoked(&peer));
}

#[test]
fn retired_issuers_can_be_revoked_before_their_root() {
    let mut life = RotatingMesh::new();
    let (one, two) = (life.mesh.server("ctl-1"), life.mesh.server("ctl-2"));
    let (web, node) = (life.mesh.service("web"), life.mesh.node("web-7"));
    let [off, web, node] = [&two, &web, &node].map(|id| life.host(id, now()));
    life.enrol("ctl-2", &off);
    let before = |life: &RotatingMesh| {
        Stage::new(&life.state, &life.mesh.kek, life.at).unwrap().issuers_before().unwrap()
    };
    life.stage(|stage| stage.root());
    assert!(before(&life).is_empty(), "the next CA may still become active");
    life.activate();
    let keys = before(&life);
    assert_eq!(keys.len(), CaRole::ALL.len());
    for key in keys {
        let (what, at, reason) = (Revoked::Key(key), life.at, "lost".to_owned());
        life.apply_as_admin(CommandKind::Revoke1(Revocation { what, at, reason }));
    }
    let live = life.host(&one, now());
    assert!(api_handshake(&web, &live).is_err());
    assert_eq!(
        api_handshake(&node, &live),
        Ok(true),
        "the node can only renew, using its recorded key"
    );
    assert_eq!(
        (raft_handshake(&live, &off), raft_handshake(&off, &live)),
        (Ok(()), Ok(())),
        "the server's key is recorded"
    );
}

#[test]
fn token_pin_from_before_rotation_still_works() {
    let mut life = RotatingMesh::new();
    let pin = mesh_net::hash::sha256(&life.issuer().root().0);
    life.rotate();
    let server = life.host(&life.mesh.server("ctl-1"), now());
    let auth = ClientAuth::Optional { roles: &[CaRole::Node], allow_expired: false };
    let to = server_config(Resolver::One(server.source.clone()), server.trust, auth, &[]);
    let to = to.unwrap();
    assert!(run_handshake(pinned_client_config(pin, &[]).unwrap(), to.clone()).is_ok());
    let new = mesh_net::hash::sha256(&life.issuer().root().0);
    assert!(
        new != pin && run_handshake(pinned_client_config(new, &[]).unwrap(), to.clone()).is_ok()
    );
    assert!(run_handshake(pinned_client_config([7; 32], &[]).unwrap(), to).is_err());
}

#[test]
fn new_intermediates_are_below_the_same_root() {
    let mut life = RotatingMesh::new();
    let before = life.state.mesh.as_ref().unwrap().ca.clone();
    let old = life.host(&life.mesh.node("web-7"), now());
    life.stage(|stage| stage.intermediates());
    life.activate();
    let after = life.state.mesh.as_ref().unwrap().ca.clone();
    assert_eq!((&after.root, &after.root_key), (&before.root, &before.root_key));
    for role in CaRole::ALL {
        assert_ne!(after.intermediates[&role], before.intermediates[&role]);
    }
    let new = life.host(&life.mesh.node("web-7"), now());
    for host in [&old, &new] {
        assert!(verifies(&old.trust, host) && verifies(&life.trust(), host));
        assert_eq!(host.source.current().chain.len(), 2);
    }
}

#[test]
fn leaf_serials_are_unique() {
    let life = RotatingMesh::new();
    let (issuer, id, key) = (life.issuer(), life.mesh.node("web-7"), key());
    let serial = |_| issuer.issue(&id, &key, HOUR, now()).unwrap().serial;
    let serials: std::collections::BTreeSet<_> = (0..2_000).map(serial).collect();
    assert_eq!(serials.len(), 2_000);
    assert!(serials.iter().all(|serial| serial.len() >= 24), "random from end to end");
}

#[test]
fn cross_certificate_only_certifies_the_new_root_key() {
    let mut life = RotatingMesh::new();
    let before: CertDer = life.issuer().root().clone();
    life.stage(|stage| stage.root());
    let rotation = life.state.rotation().unwrap();
    let (next, cross) = (rotation.other().root.clone(), rotation.cross_by(&before).unwrap());
    let [cross, next, before] = [cross, &next, &before].map(profile::parse);
    assert_eq!(cross.public_key().raw, next.public_key().raw);
    assert_eq!(cross.subject().as_raw(), next.subject().as_raw());
    assert_eq!(cross.issuer().as_raw(), before.subject().as_raw());
    assert_eq!(profile::key_ids(&cross).0, profile::key_ids(&next).0);
    assert_eq!(profile::key_ids(&cross).1, profile::key_ids(&before).0);
    profile::check_ca(&cross, "spiffe://td.mesh.internal", 1);
    cross.verify_signature(Some(before.public_key())).unwrap();
    assert!(cross.validity().not_after <= next.validity().not_after);
}

#[test]
fn staging_requires_the_right_kek() {
    let life = RotatingMesh::new();
    let other = Kek::generate().unwrap();
    let error = Stage::new(&life.state, &other, now()).unwrap().root().unwrap_err();
    let sealed = matches!(&error, StageError::Ca(reason) if matches!(**reason, CaError::Seal(_)));
    assert!(sealed, "{error}");
    let empty = MeshState::default();
    let error = Stage::new(&empty, &other, now()).err();
    assert!(matches!(error, Some(StageError::NotInitialised)));
}

pub(super) const DAY_MS: u64 = 86_400_000;

#[test]
fn ca_that_is_made_while_the_clock_is_behind_outlives_the_correction() {
    let mut mesh = RotatingMesh::new();
    mesh.state.clock = mesh.at.plus(400 * DAY_MS);
    let state = mesh.state.clone().into();
    let stage = Stage::of_cluster(&state, &mesh.mesh.kek, mesh.at).unwrap().intermediates();
    mesh.apply(CommandKind::StageCa1(Box::new(stage.unwrap())));
    mesh.activate();
    let (_, csr) = mesh_net::csr::generate().unwrap();
    let (id, key) = ("spiffe://td.mesh.internal/dc/dc1/node/a", CsrKey::from_pem(&csr).unwrap());
    for at in [mesh.at, mesh.state.clock] {
        mesh.issuer().issue(&id.parse().unwrap(), &key, LEAF_LIFETIME, at).unwrap();
    }
}
