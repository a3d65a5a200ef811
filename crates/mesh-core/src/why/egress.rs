//! Explains a connection to a host name, and the path through an egress gateway.

use serde::{Deserialize, Serialize};

use super::{
    ExplainResponse, ExplainStage, HeaderValues, WhyCaller, WhyError, WhyQuery, explain_request,
    is_denied,
};
use crate::intercept::SSH_PORT;
use crate::name::ServiceName;
use crate::policy::egress::HostPattern;
use crate::policy::{ExternalHost, Field};
use crate::state::ClusterState;

/// Its clients name their host.
const HTTPS_PORT: u16 = 443;

/// `POST /v1/why/host`: a connection that a client makes to a host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct WhyHostQuery {
    /// The caller.
    pub from: WhyCaller,
    /// The host and port, such as `api.example.com:443`.
    pub host: HostPattern,
}

impl WhyHostQuery {
    /// Creates the query.
    pub fn new(from: WhyCaller, host: HostPattern) -> Self {
        Self { from, host }
    }
}

/// Explains a connection through `HTTPS_PROXY`, or an intercepted one that may not pass otherwise.
///
/// # Errors
/// Fails before `mesh server init`.
pub fn explain_host(
    state: &ClusterState, WhyHostQuery { from, host }: &WhyHostQuery,
) -> Result<ExplainResponse, WhyError> {
    let caller = from.id(state.mesh.as_ref().ok_or(WhyError::NotInitialised)?);
    let (index, mut response) = (state.host_index(), ExplainResponse::default());
    let mut add_stage = |text| response.stages.push(ExplainStage { name: "host".to_owned(), text });
    let chosen = state.service_of_host(&index, &caller, host, false);
    if state.service_of_host(&index, &caller, host, true) != chosen || chosen.is_none() {
        add_stage(
            "an intercepted connection is passed through if intercept_others is \"pass\""
                .to_owned(),
        );
    }
    let Some((to, _)) = chosen else {
        let name = caller.as_service().map_or("CALLER", |(_, service)| service.as_str());
        response.reason = Some(index.explain_miss(host, name));
        response.status = Some(404);
        return Ok(response);
    };
    add_stage(format!("{host} is a host of external.{to}"));
    let is_exact = index.names_at_port(host.port()).any(|name| name == host) || host.is_address();
    if host.port() == SSH_PORT {
        add_stage("interception never redirects port 22, so this holds only for a client that uses the agent as its proxy".to_owned());
    } else if !is_exact && host.port() != HTTPS_PORT {
        add_stage("a wildcard matches an intercepted connection only if the client names the host in TLS or HTTP; otherwise intercept_others decides".to_owned());
    }
    let query = WhyQuery { from: from.clone(), to, http: None };
    let mut call = explain_request(state, &query, HeaderValues::Hidden)?;
    let mut is_allowed = !is_denied(state, &caller);
    for backend in call.backends.iter_mut().filter(|backend| backend.weight > 0) {
        let is_direct = backend.service == query.to && state.egress_gateway(&query.to).is_none();
        if is_direct {
            backend.outside = Vec::from_iter(host.to_string().parse::<ExternalHost>());
        }
        is_allowed &= backend.decision.allowed && (is_direct || backend.is_there());
    }
    (call.allowed, response.allowed) = (is_allowed, is_allowed);
    response.call = Some(call);
    Ok(response)
}

/// Describes the further keys of the external `service`.
pub(super) fn notes(state: &ClusterState, service: &ServiceName) -> Vec<String> {
    let Some(egress) = state.egress(service) else { return Vec::new() };
    let join = |items: Vec<String>| items.join(", ");
    let mut notes = Vec::new();
    if let Some(gateway) = &egress.via {
        notes.push(format!(
            "{service} is external: the endpoints are the egress gateways of {gateway}, which authorize the caller and connect"
        ));
    }
    if !egress.headers.is_empty() {
        let names = join(egress.headers.iter().map(Field::name).map(str::to_owned).collect());
        notes.push(format!("the gateway sets these headers: {names}"));
    }
    if !egress.wildcards.is_empty() {
        let hosts = join(egress.wildcards.iter().map(ToString::to_string).collect());
        notes.push(format!(
            "{hosts} can only be dialed by name, through HTTPS_PROXY or interception"
        ));
    }
    if egress.certificate.is_some() {
        notes.push("the agent that connects presents a client certificate".to_owned());
    }
    if let Some(proxy) = &egress.proxy {
        notes.push(format!(
            "the proxy {} resolves the name, and its own rules apply too",
            proxy.host
        ));
    }
    if egress.proxy.is_some() || egress.via.is_none() && egress.wildcards.is_empty() {
        return notes;
    }
    let networks = join(egress.allow_networks.iter().map(ToString::to_string).collect());
    let except = if networks.is_empty() { networks } else { format!(" outside of {networks}") };
    notes.push(format!("a name that resolves to a local or private address{except} is refused"));
    notes
}
