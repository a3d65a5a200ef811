//! Identifies the clients of the API.

use http::{HeaderMap, header};
use mesh_core::catalog::KeyHash;
use mesh_core::hash::sha256;
use mesh_core::name::ServiceName;
use mesh_proxy::attest::{Caller, CallerRule, Callers};
use tokio::net::TcpStream;

use super::ConsulDeps;
use super::request::{ConsulError, Params};
use crate::registry::Instance;

/// The service behind a request.
#[derive(Clone)]
pub(super) struct ConsulClient {
    pub(super) service: ServiceName,
    pub(super) origin: ClientOrigin,
}

/// What has identified a client.
#[derive(Clone)]
pub(super) enum ClientOrigin {
    /// One of these rules, which its service had when the connection was accepted.
    Process(Vec<CallerRule>),
    /// The listener in the container network with this key.
    Container(String),
    Token(KeyHash),
}

impl ConsulClient {
    pub(super) fn of_process(callers: &Callers, stream: &TcpStream) -> Result<Self, ConsulError> {
        match callers.identify_inline(stream) {
            Caller::Service(service) => {
                let rules = callers.rules();
                let own = rules.iter().filter(|rule| rule.service == service).cloned().collect();
                Ok(Self { service, origin: ClientOrigin::Process(own) })
            }
            Caller::Other { uid } => Err(ConsulError::Denied(format!(
                "this process (uid {uid}) belongs to no service: name its unit or user in a service file"
            ))),
            Caller::Unknown { reason } => Err(ConsulError::Denied(format!(
                "cannot identify this process ({})",
                reason.as_str()
            ))),
        }
    }

    /// Looks for the token where Consul does.
    pub(super) fn of_token(
        deps: &ConsulDeps, headers: &HeaderMap, params: &Params,
    ) -> Result<Self, ConsulError> {
        let text = |name: &str| headers.get(name)?.to_str().ok().filter(|text| !text.is_empty());
        let bearer = || {
            let (scheme, token) = text(header::AUTHORIZATION.as_str())?.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then_some(token)
        };
        let token = params.get("token").or_else(|| text("x-consul-token")).or_else(bearer);
        let hash = KeyHash(sha256(token.unwrap_or_default().trim().as_bytes()));
        let mut owners = services_with(deps, |of| of.consul_tokens.contains(&hash));
        match (token.and(owners.pop()), owners.is_empty()) {
            (Some(service), true) => Ok(Self { service, origin: ClientOrigin::Token(hash) }),
            (Some(_), false) => Err(ConsulError::Denied(
                "several services have this token in consul_tokens: give each its own".to_owned(),
            )),
            (None, _) => Err(ConsulError::Denied(
                "ACL not found: send a token whose SHA-256 is in consul_tokens of a service on this host"
                    .to_owned(),
            )),
        }
    }

    /// Returns the key of its container's network.
    pub(super) fn network(&self) -> Option<&str> {
        match &self.origin {
            ClientOrigin::Container(key) => Some(key),
            ClientOrigin::Process(_) | ClientOrigin::Token(_) => None,
        }
    }

    pub(super) fn is_remote(&self) -> bool {
        matches!(self.origin, ClientOrigin::Token(_))
    }

    pub(super) fn check_still_identified(&self, deps: &ConsulDeps) -> Result<(), ConsulError> {
        let (is_current, what) = match &self.origin {
            ClientOrigin::Process(rules) => {
                let current = deps.callers.rules();
                (!rules.is_empty() && rules.iter().all(|it| current.contains(it)), "unit or user")
            }
            ClientOrigin::Container(key) => {
                let all = services_with(deps, |of| of.network() == Some(key));
                (all.contains(&self.service), "container")
            }
            ClientOrigin::Token(hash) => {
                let all = services_with(deps, |of| of.consul_tokens.contains(hash));
                (all == [self.service.clone()], "token")
            }
        };
        let changed = || format!("the {what} of {} has changed: connect again", self.service);
        is_current.then_some(()).ok_or_else(|| ConsulError::Denied(changed()))
    }
}

fn services_with(deps: &ConsulDeps, matches: impl Fn(&Instance) -> bool) -> Vec<ServiceName> {
    let host = deps.host.borrow().clone();
    let matching = host.instances.values().filter(|instance| matches(instance));
    let all = matching.map(|instance| instance.service.clone());
    Vec::from_iter(std::collections::BTreeSet::from_iter(all))
}
