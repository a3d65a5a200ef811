//! Builds a mesh state that contains a single applied policy file and nothing else.

use std::sync::{Arc, LazyLock};

use mesh_core::command::{ApplyPolicy1, Command, CommandKind, Outcome};
use mesh_core::policy::{AccessMode, PolicyFile, text};
use mesh_core::state::{Mesh, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer, Principal, Role, SealedKey};

/// An initialised, empty mesh.
static EMPTY: LazyLock<MeshState> = LazyLock::new(|| {
    let ca = CertAuthority {
        root: CertDer(Vec::new()),
        root_key: SealedKey(Vec::new()),
        intermediates: Default::default(),
    };
    let mesh = Mesh {
        trust_domain: "td.mesh".parse().expect("a trust domain"),
        datacenter: "dc1".parse().expect("a datacenter"),
        access: AccessMode::Enforce,
        ca,
        created_at: UnixMillis(0),
    };
    MeshState { feature_level: 4, mesh: Some(Arc::new(mesh)), ..MeshState::default() }
});

/// Returns the state after applying `file`, which must be valid.
pub fn state(file: &PolicyFile) -> MeshState {
    let apply = ApplyPolicy1 {
        expected: None,
        files: vec![file.clone()],
        remove: Vec::new(),
        message: String::new(),
        confirm_ms: None,
    };
    let by = Principal::Token { id: "root".parse().expect("a token id"), role: Role::Admin };
    let command = Command { at: UnixMillis(1), by, kind: CommandKind::ApplyPolicy1(apply) };
    let mut state = EMPTY.clone();
    let outcome = state.apply(1, &command);
    assert!(matches!(outcome, Outcome::Policy { .. }), "{outcome:?}");
    state
}

/// Parses and applies `policy`. Returns `None` if it is invalid.
pub fn parsed(policy: &[u8]) -> Option<(PolicyFile, MeshState)> {
    let file = text::parse_bytes("policy.toml", policy).ok()?;
    if !text::check(std::slice::from_ref(&file)).is_empty() {
        return None;
    }
    let state = state(&file);
    Some((file, state))
}
