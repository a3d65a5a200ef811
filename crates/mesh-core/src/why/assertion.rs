//! Runs the `[[test.NAME]]` assertions of a policy.
//!
//! A result depends only on the policy and on the mesh's names, so it is the same offline and on a
//! server. Instances, rollouts and the mesh-wide access mode have no effect on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::explain::explain_indexed;
use super::{
    ExplainQuery, ExplainResponse, ExplainTarget, ExplainUser, WhyBackend, WhyCaller, WhyHttp,
    WhyQuery, WhyResponse,
};
use crate::access::Reason;
use crate::identity::{SpiffeId, TrustDomain};
use crate::name::Datacenter;
use crate::policy::{AccessMode, PolicyFile, PolicyTest, Protocol, RuleKind, Source};
use crate::replicated::Mesh;
use crate::secret::SecretStore;
use crate::state::{ClusterState, MeshState};
use crate::time::UnixMillis;
use crate::trust::{CertAuthority, CertDer, SealedKey};

/// A mesh that has only policy, in which tests are evaluated.
#[derive(Debug)]
pub struct TestRunner(ClusterState);

impl TestRunner {
    /// Creates a runner for the active policy of `state`.
    pub fn new(state: &MeshState) -> Self {
        let enforcing = |mesh: &Mesh| Mesh { access: AccessMode::Enforce, ..mesh.clone() };
        Self(ClusterState::from(MeshState {
            mesh: state.mesh.as_deref().map(enforcing).map(Arc::new),
            policy: state.policy.clone(),
            services_forgotten: state.services_forgotten,
            ..MeshState::default()
        }))
    }

    /// Creates a runner for `files`, which must have passed `text::check`.
    pub fn offline(
        files: &[PolicyFile], trust_domain: TrustDomain, datacenter: Datacenter,
    ) -> Self {
        let (root, root_key) = (CertDer(Vec::new()), SealedKey(Vec::new()));
        let ca = CertAuthority { root, root_key, intermediates: BTreeMap::new() };
        let (access, created_at) = (AccessMode::Enforce, UnixMillis(0));
        let mesh = Mesh { trust_domain, datacenter, access, ca, created_at };
        Self(MeshState { mesh: Some(Arc::new(mesh)), ..MeshState::with_policy(files) }.into())
    }

    /// Runs `test`.
    ///
    /// # Errors
    /// Returns what was expected and what happens instead.
    pub fn run(&self, test: &PolicyTest) -> Result<(), String> {
        let query = self.query(test).ok_or("its caller is not one identity")?;
        let response = match explain_indexed(&self.0, &SecretStore::default(), &query, self.0.clock)
        {
            Ok(response) => response,
            Err(error) => return expect(test, false, &error.to_string()),
        };
        let ExplainResponse { call: Some(call), reason: None, .. } = &response else {
            return expect(test, false, &response.reason.unwrap_or_default());
        };
        if test.request.is_none() && call.protocol.is_some_and(Protocol::is_http) {
            return Err(format!(
                "{} speaks HTTP: add a key such as request = \"GET /\"",
                test.service
            ));
        }
        if call.backends.is_empty() {
            return Err(format!("{} responds directly, so no rule is evaluated", call.route.id));
        }
        call.backends.iter().filter(|backend| backend.weight > 0).try_for_each(|backend| {
            expect(test, backend.decision.allowed, &describe_decision(backend))?;
            check_destination(test, call, backend)
        })
    }

    fn query(&self, test: &PolicyTest) -> Option<ExplainQuery> {
        let from = match &test.from {
            Source::Service { service, dc: None } => WhyCaller::Service(service.clone()),
            Source::Service { service, dc: Some(dc) } => {
                let trust_domain = &self.0.mesh.as_ref()?.trust_domain;
                WhyCaller::Spiffe(SpiffeId::service(trust_domain, dc, service))
            }
            Source::Node(node) => WhyCaller::Node(node.clone()),
            Source::Spiffe(id) => WhyCaller::Spiffe(id.clone()),
            Source::Any | Source::Pattern { .. } | Source::Conditional(_) => return None,
        };
        let http = test.request.as_ref().map(|(method, path)| WhyHttp {
            method: method.as_str().to_owned(),
            path: path.clone(),
            headers: test.headers.clone(),
        });
        let user = (test.user.is_some() || !test.claims.is_empty()).then(|| ExplainUser {
            source: test.user.clone(),
            claims: test.claims.clone(),
            is_token: false,
        });
        let target = ExplainTarget::Call(WhyQuery { from, to: test.service.clone(), http });
        Some(ExplainQuery { target, user, client: test.client })
    }
}

fn expect(test: &PolicyTest, is_allowed: bool, reason: &str) -> Result<(), String> {
    if is_allowed == (test.expect == RuleKind::Allow) {
        return Ok(());
    }
    Err(format!("expected {}, but {reason}", test.expect.as_str()))
}

fn describe_decision(WhyBackend { service, decision, .. }: &WhyBackend) -> String {
    match (&decision.reason, decision.allowed) {
        (Reason::Rule(rule), false) => format!("{} ({}) denies it", rule.id, rule.origin),
        (Reason::Rule(rule), true) if rule.id.kind == RuleKind::Allow => {
            format!("{} ({}) allows it", rule.id, rule.origin)
        }
        (_, true) => format!("service.{service} has access = \"audit\""),
        (_, false) => format!("no rule of {service} allows it"),
    }
}

fn check_destination(
    test: &PolicyTest, call: &WhyResponse, backend: &WhyBackend,
) -> Result<(), String> {
    let expected = match (&test.to, &test.subset) {
        (Some(to), _) if *to != backend.service => format!("service {to}"),
        (_, Some(subset)) if test.subset != backend.subset => format!("subset {subset}"),
        _ => return Ok(()),
    };
    let subset = backend.subset.as_ref().map(|subset| format!("subset {subset}"));
    let (route, subset) = (&call.route.id, subset.as_deref().unwrap_or("all instances"));
    Err(format!("expected {expected}, but {route} sends it to {subset} of {}", backend.service))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{ExtensionKind, text};
    use crate::testing::{file, name};

    const POLICY: &str = "
        defaults.protocol = 'http'
        allow.'a*' = [{ name = 'r', from = ['web'], http = [{ methods = ['GET'] }] }]
        allow.api = [{ from = ['web'], claims.role = 'admin' }]
        [service.api]
        users.staff.keys = 'staff'
        subset.v2.meta.v = '2'
        route = [
          { match.header.x-canary = '1', to = [{ subset = 'v2' }] },
          { match.path = '/split', to = [{}, { service = 'other' }] },
          { match.path = '/gone', respond.status = 410 },
        ]";

    #[test]
    fn test_passes_only_if_every_destination_agrees() {
        let cases = [
            ("allow", "request = 'GET /'", None),
            ("deny", "request = 'GET /'", Some("allow.api/r (a.toml:3) allows it")),
            ("allow", "request = 'PUT /'", Some("no rule of api allows it")),
            ("allow", "request = 'PUT /', user = 'staff', claims.role = 'admin'", None),
            ("allow", "request = 'GET /', header.X-Canary = '1', subset = 'v2'", None),
            ("allow", "request = 'GET /', subset = 'v2'", Some("all instances of api")),
            ("allow", "request = 'GET /', service = 'b'", Some("expected service b")),
            ("allow", "request = 'GET /split'", Some("no rule of other")),
            ("deny", "request = 'GET /split'", Some("allows it")),
            ("allow", "request = 'GET /gone'", Some("responds directly")),
            ("deny", "client = '192.0.2.1'", Some("speaks HTTP")),
        ];
        let runner =
            TestRunner::offline(&[file("a.toml", POLICY)], name("a.internal"), name("dc1"));
        for (expect, keys, failure) in cases {
            let table = format!("{{ name = 'a \"b', from = 'web', expect = '{expect}', {keys} }}");
            let objects = file("t", &format!("test.api = [{table}]")).objects;
            assert_eq!(file("t", &text::print(&objects)).objects, objects);
            match (runner.run(PolicyTest::of(&objects[0]).unwrap()), failure) {
                (Err(found), Some(part)) => assert!(found.contains(part), "{keys}: {found}"),
                (result, _) => assert_eq!(result.err().as_deref(), failure, "{keys}"),
            }
        }
    }
}
