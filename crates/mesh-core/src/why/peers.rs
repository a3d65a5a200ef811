//! Explains calls from and to peers.

use super::{WhyBackend, WhyResponse};
use crate::access::{Decision, Reason};
use crate::compile;
use crate::identity::SpiffeId;
use crate::name::{Datacenter, ServiceName};
use crate::policy::PeerService;
use crate::state::{ClusterState, Mesh};

/// Stands for the mesh's trust domain in the local ID of a peer's service, for a client that does not
/// know it.
pub const PEER_PLACEHOLDER_DOMAIN: &str = "peer.invalid";

/// How a note begins that says that a peer decides about a request.
pub const PEER_NOTE_PREFIX: &str = "decided by ";

/// Released responses say that only in a note, which is written and recognized only here.
impl WhyResponse {
    /// Returns the note that `peer` decides about the requests to `service`, which is in this `state`.
    fn peer_note(peer: &Datacenter, service: &ServiceName, state: &str) -> String {
        format!("{PEER_NOTE_PREFIX}{peer}: {service} is {state}")
    }

    /// Returns the note that a peer decides about the requests to `service`, if there is one.
    pub fn peer_note_on(&self, service: &ServiceName) -> Option<&str> {
        let subject = format!(": {service} is ");
        let mut notes = self.notes.iter().map(String::as_str);
        notes.find(|note| note.starts_with(PEER_NOTE_PREFIX) && note.contains(&subject))
    }
}

/// Returns `caller` as rules see it.
pub(super) fn resolve(state: &ClusterState, mesh: &Mesh, caller: SpiffeId) -> SpiffeId {
    if caller.trust_domain.as_str() == PEER_PLACEHOLDER_DOMAIN {
        return SpiffeId { trust_domain: mesh.trust_domain.clone(), ..caller };
    }
    state.local_id(&caller).unwrap_or(caller)
}

/// Returns the peer that `caller` belongs to.
pub(super) fn of_caller<'a>(state: &ClusterState, caller: &'a SpiffeId) -> Option<&'a Datacenter> {
    caller.peer_of(&state.service_id(ServiceName::whole_mesh())?)
}

/// Returns whether the peer behind the import `service` may allow `caller`.
pub(super) fn expected_decision(
    state: &ClusterState, service: &ServiceName, caller: &SpiffeId,
) -> Decision {
    let own = caller.as_service().filter(|_| of_caller(state, caller).is_none());
    let allowed =
        own.is_some_and(|(_, name)| state.imported(service).is_none_or(|it| it.admits(name)));
    Decision { allowed, reason: Reason::NoRule, audited: Vec::new() }
}

/// Returns the import that takes the calls of `caller` because `backend` has no usable endpoint.
pub(super) fn active_standby(
    state: &ClusterState, caller: &SpiffeId, backend: &WhyBackend,
) -> Option<(ServiceName, PeerService)> {
    let has_endpoint = |name: &ServiceName| match state.import_of(name) {
        Some(_) => state
            .standby_endpoints(name, backend.subset.as_ref())
            .iter()
            .any(|one| one.state.usable()),
        None => compile::endpoints(state, name).endpoints.iter().any(|one| one.state.usable()),
    };
    let is_stale = |name: &ServiceName| {
        let peer = state.import_of(name).and_then(|import| state.peers().get(&import.peer));
        peer.is_some_and(|peer| peer.health.fault.is_some())
    };
    let standby = (state.standbys_of(&backend.service).into_iter())
        .filter(|to| !backend.is_there() && !is_barred(state, caller, &backend.service, to))
        .filter(has_endpoint)
        .min_by_key(is_stale)?;
    let import = state.import_of(&standby)?;
    expected_decision(state, &standby, caller).allowed.then_some((standby, import))
}

fn is_barred(
    state: &ClusterState, caller: &SpiffeId, service: &ServiceName, standby: &ServiceName,
) -> bool {
    state.failover_bars(service).iter().any(|bar| bar.applies_to(caller, standby))
}

pub(super) fn notes(state: &ClusterState, caller: &SpiffeId, backend: &WhyBackend) -> Vec<String> {
    let (service, mut notes) = (&backend.service, Vec::new());
    if let Some(peer) = of_caller(state, caller) {
        notes.push(match state.view().exported_to(service).contains(peer) {
            true if state.is_shared_with(peer, service) => format!("{peer} is in [sameness_group], so a rule for a shared service also admits that service of {peer}"),
            true => format!("{peer} follows its own routes, and reaches only the instances of the catch-all route"),
            false => format!("{service} is not exported to {peer}, so no rule is evaluated: add it to export in [peer.{peer}]"),
        });
        if state.peers().get(peer).is_none() {
            notes.push(format!(
                "{peer} is not a peer now, so no such call can arrive: see `mesh peer list`"
            ));
        }
        return notes;
    }
    if let Some((standby, import)) = active_standby(state, caller, backend) {
        notes.push(WhyResponse::peer_note(
            &import.peer,
            service,
            &format!("unusable, and has failed over to {standby} ({import})"),
        ));
    } else if let Some(import) = state.import_of(service) {
        let known = match state.imported(service) {
            None => "which is not exported to this mesh",
            Some(_) if backend.decision.allowed => {
                "whose rules name this caller; run `mesh why` there for a request"
            }
            Some(_) => "whose rules do not admit this caller",
        };
        notes.push(WhyResponse::peer_note(&import.peer, service, &format!("{import}, {known}")));
    }
    for standby in &state.standbys_of(service) {
        if is_barred(state, caller, service, standby) {
            notes.push(format!(
                "this caller does not fail over to {standby}, which would admit requests that {service} refuses"
            ));
            continue;
        }
        let detail = state.import_of(standby).map(|import| match state.imported(standby) {
            Some(_) if !expected_decision(state, standby, caller).allowed => {
                format!(" ({import}, whose rules do not admit this caller)")
            }
            Some(_) => {
                let all = state.standby_endpoints(standby, backend.subset.as_ref());
                let usable = all.iter().filter(|one| one.state.usable()).count();
                format!(" ({import}, {usable} of {} endpoints usable)", all.len())
            }
            None => format!(" ({import}, which is not exported to this mesh)"),
        });
        notes.push(format!(
            "while {service} is unusable, callers fail over to {standby}{}",
            detail.unwrap_or_default()
        ));
    }
    notes
}
