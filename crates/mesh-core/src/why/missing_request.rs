//! Tells a caller that is denied from one whose query only lacks a request.
//!
//! Without a request, a deny rule with `http` always matches, and such an allow rule never does.

use super::{ExplainResponse, Requester, Scenario, WhyBackend, WhyResponse};
use crate::access::{AccessRequest, decide_with_options};
use crate::identity::SpiffeId;
use crate::policy::RuleKind;
use crate::state::ClusterState;

const NOTE: &str = "a request may be allowed, depending on the http matches of the rules";

impl WhyResponse {
    /// Returns whether the caller is denied only because the query has no request.
    pub fn depends_on_request(&self) -> bool {
        self.notes.iter().any(|note| note == NOTE)
    }
}

/// Returns a note if some of `backends` deny `caller`, and each of those may allow a request.
pub(super) fn note(
    state: &ClusterState, caller: &SpiffeId, backends: &[WhyBackend], scenario: Scenario<'_>,
) -> Option<String> {
    let request = &AccessRequest { caller, http: None };
    let may_allow = |WhyBackend { service, .. }: &WhyBackend| {
        let local = state.access(service).filter(|_| state.import_of(service).is_none());
        let Some(mut access) = local else { return false };
        state.deny_local_ids(&mut access);
        access.rules.retain(|rule| rule.id.kind == RuleKind::Allow || rule.http.is_empty());
        access.rules.iter_mut().for_each(|rule| rule.http.clear());
        let report = &mut ExplainResponse::default();
        let requester = Requester::identify(state, &access, request, scenario, report);
        let options = &state.view().access_options(service);
        decide_with_options(&access, options, request, requester.context()).allowed
    };
    let mut denying = backends.iter().filter(|b| b.weight > 0 && !b.decision.allowed).peekable();
    (denying.peek().is_some() && denying.all(may_allow)).then(|| NOTE.to_owned())
}
