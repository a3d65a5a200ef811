//! Test CAs, and the commands that rotate them.

use super::{TestRng, admin, key, server, set_server_level};
use crate::catalog::KeyHash;
use crate::command::{AnchorRequest1, CaStep, CommandKind, StageCa1, StepCa1};
use crate::identity::CaRole;
use crate::rotation::{CrossCert, MissingNodes, Scope};
use crate::state::MeshState;
use crate::trust::{CertAuthority, CertDer, Intermediate, Principal, SealedKey};

/// Returns the root certificate `number`. Root 0 is the one that `init` uses.
pub fn anchor(number: u8) -> CertDer {
    CertDer(if number == 0 { vec![0xca; 4] } else { vec![0xca, number] })
}

/// Returns a CA under the root `number`. `generation` makes its intermediates unique.
pub fn authority(number: u8, generation: u8) -> CertAuthority {
    let root = anchor(number);
    let root_key = SealedKey(if number == 0 { vec![0xfe; 4] } else { vec![0xfe, number] });
    let issuer = |role: CaRole, role_index: u8| Intermediate {
        cert: CertDer(vec![role_index, generation, number, role.as_str().len() as u8]),
        key: SealedKey(vec![role_index, generation]),
    };
    let intermediates = CaRole::ALL.into_iter().zip(1..);
    let intermediates =
        intermediates.map(|(role, role_index)| (role, issuer(role, role_index))).collect();
    CertAuthority { root, root_key, intermediates }
}

/// Returns the root `number`, cross-signed by `issuer`.
pub fn cross(number: u8, issuer: CertDer) -> CrossCert {
    CrossCert { cert: CertDer([&[0xcc, number], issuer.0.as_slice()].concat()), issuer }
}

/// Returns the command that stages the next rotation of `state`, to the root `number` or to new
/// intermediates.
pub fn stage(state: &MeshState, scope: Scope, number: u8) -> CommandKind {
    let next_number = state.ca.as_ref().map_or(0, |history| history.rotations) + 1;
    let generation = u8::try_from(next_number % 200).unwrap();
    let ca = &state.mesh.as_ref().unwrap().ca;
    let (next, crosses) = match scope {
        Scope::Root => {
            let roots = state.former_anchors().iter().map(|former| &former.root).chain([&ca.root]);
            let crosses = roots.map(|root| cross(number, root.clone())).collect();
            (authority(number, generation), crosses)
        }
        Scope::Intermediates => {
            let (root, root_key) = (ca.root.clone(), ca.root_key.clone());
            (CertAuthority { root, root_key, ..authority(77, generation) }, Vec::new())
        }
    };
    let (number, compromised) = (next_number, Vec::new());
    CommandKind::StageCa1(Box::new(StageCa1 { number, scope, next, crosses, compromised }))
}

/// Like `stage` for the root `number`, when the active CA is compromised. `issuers` are the keys to
/// revoke.
pub fn stage_compromised(state: &MeshState, number: u8, issuers: &[KeyHash]) -> CommandKind {
    match stage(state, Scope::Root, number) {
        CommandKind::StageCa1(stage) => {
            let compromised = issuers.to_vec();
            CommandKind::StageCa1(Box::new(StageCa1 { compromised, ..*stage }))
        }
        kind => kind,
    }
}

/// Returns a step of the rotation `number`.
pub fn step(number: u64, step: CaStep) -> CommandKind {
    CommandKind::StepCa1(StepCa1 { number, step })
}

/// Returns an acknowledge step with no missing nodes.
pub fn acknowledge() -> CaStep {
    CaStep::Acknowledge { missing: MissingNodes::default() }
}

pub fn request_anchor() -> CommandKind {
    let (key, csr_pem) = (SealedKey(vec![0xfe, 9]), "pem".to_owned());
    CommandKind::RequestAnchor1(AnchorRequest1 { key, csr_pem })
}

/// Returns a random, usually valid rotation command. If the feature level is too low, it returns a
/// command that raises it.
pub(super) fn any_ca(rng: &mut TestRng, state: &MeshState) -> (CommandKind, Principal) {
    if state.feature_level < 2 {
        let all_upgraded = state.servers.values().all(|server| server.feature_level >= 2);
        let raise = CommandKind::SetFeatureLevel1(2);
        return (if all_upgraded { raise } else { set_server_level("ctl-1", 2) }, server());
    }
    let number = state.rotation().map_or(rng.below(3), |rotation| rotation.number);
    match rng.below(10) {
        0 if state.mesh.is_some() && rng.below(3) == 0 => {
            (stage_compromised(state, rng.byte(5), &[key(rng.byte(4))]), admin())
        }
        0 | 1 if state.mesh.is_some() => (stage(state, Scope::Root, rng.byte(5)), admin()),
        2 if state.mesh.is_some() => (stage(state, Scope::Intermediates, 0), server()),
        3 => (step(number, CaStep::Abort), admin()),
        4 => (request_anchor(), admin()),
        5 => (step(rng.below(3), CaStep::Forget), server()),
        6 => (step(number, CaStep::Retire), server()),
        7 => (step(number, CaStep::Activate), server()),
        _ => (step(number, acknowledge()), server()),
    }
}
