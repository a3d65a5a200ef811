//! Finds the keys of the policy that an agent is too old for.

use std::collections::BTreeSet;

use super::ProblemKind;
use crate::api::{AgentStatus, TrafficProblem};
use crate::catalog::InstanceAttributes;
use crate::feature::{Feature, level_of_release};
use crate::name::ServiceName;
use crate::policy::OnUnhealthy;
use crate::policy::keys::KeyTable;
use crate::remedy;
use crate::state::ClusterState;

/// What agents of release 0.1.1 are sure to get whole: a service's secrets and keys in bytes, and
/// its number of sites.
const ONE_MESSAGE_MAX: (usize, usize) = (2560 << 10, 1024);

pub(super) fn too_old(state: &ClusterState, agent: &AgentStatus) -> Vec<TrafficProblem> {
    let AgentStatus { node, version, .. } = agent;
    let specs: Vec<_> = state.instances_on(node).map(|instance| &instance.spec).collect();
    let served = specs.iter().filter(|spec| !spec.is_client_only()).map(|spec| &spec.service);
    let served: BTreeSet<&ServiceName> = served.collect();
    let called = specs.iter().flat_map(|spec| &spec.upstreams);
    let hosted: BTreeSet<&ServiceName> = specs.iter().map(|spec| &spec.service).collect();
    let is_relayed =
        |name: &&ServiceName| state.egress_gateway(name).is_some_and(|via| hosted.contains(via));
    let is_gateway = specs.iter().any(|spec| spec.port == InstanceAttributes::EGRESS_GATEWAY_PORT);
    let relayed = is_gateway.then(|| state.policy.services.keys().filter(is_relayed));
    let all: BTreeSet<&ServiceName> =
        called.chain(relayed.into_iter().flatten()).chain(hosted.iter().copied()).collect();
    let level = level_of_release(version);
    let problem = |service: &ServiceName| {
        let is_hosted = hosted.contains(service);
        let is_called = specs.iter().any(|spec| spec.upstreams.contains(service));
        let too_large = (is_hosted && exceeds_one_message(state, service)).then_some((
            ProblemKind::HostOutage,
            "may get only some of the API keys, secrets and sites",
        ));
        let named = [too_large, effect_of_old_agent(state, service, served.contains(service))];
        let named = named.into_iter().flatten().filter(|_| !Feature::Peers.is_supported_at(level));
        let effects = (named.map(|(kind, text)| (kind, text.to_owned())))
            .chain(is_hosted.then(|| denied_inbound(state, service, level)).flatten())
            .chain(of_egress(state, service, &hosted, level))
            .chain(is_called.then(|| denied_route(state, service, level)).flatten());
        let (kind, effect) = effects.min_by_key(|(kind, _)| *kind == ProblemKind::HostWarning)?;
        let message =
            format!("{node}: its agent is of release {version}, and {effect} of {service}");
        let problem = kind.problem(message, remedy::upgrade_agent(node));
        Some(TrafficProblem { service: Some(service.clone()), node: Some(node.clone()), ..problem })
    };
    all.into_iter().filter_map(problem).collect()
}

/// Finds the standbys that `agent` does not use, because it cannot keep some callers from them.
pub(super) fn lost_standbys(state: &ClusterState, agent: &AgentStatus) -> Vec<TrafficProblem> {
    let AgentStatus { node, version, .. } = agent;
    let called = state.instances_on(node).flat_map(|instance| &instance.spec.upstreams);
    let problem = |service: &ServiceName| {
        let standby = state.failover_bars(service).pop()?.standby;
        let message = format!(
            "{node}: its agent is of release {version}, and does not fail over from {service} to {standby}, which admits more"
        );
        let problem = ProblemKind::HostWarning.problem(message, remedy::upgrade_agent(node));
        Some(TrafficProblem { service: Some(service.clone()), node: Some(node.clone()), ..problem })
    };
    called.collect::<BTreeSet<_>>().into_iter().filter_map(problem).collect()
}

/// Finds a transparent service that `agent` hosts or may call, and treats as a clustered one.
pub(super) fn lacks_redirects(state: &ClusterState, agent: &AgentStatus) -> Option<TrafficProblem> {
    let AgentStatus { node, version, .. } = agent;
    let specs = state.has_transparent_services().then(|| state.instances_on(node))?;
    let (service, effect) = specs.map(|instance| &instance.spec).find_map(|spec| {
        let served = (!spec.is_client_only() && state.is_transparent(&spec.service))
            .then(|| (spec.service.clone(), "needs a listener on the host's address for"));
        let called = || state.callees_of(&spec.service).pop_first();
        served.or_else(|| Some((called()?, "does not redirect the addresses of")))
    })?;
    let message = format!("{node}: its agent is of release {version}, and {effect} {service}");
    let problem = ProblemKind::HostWarning.problem(message, remedy::upgrade_agent(node));
    Some(TrafficProblem { service: Some(service), node: Some(node.clone()), ..problem })
}

fn exceeds_one_message(state: &ClusterState, service: &ServiceName) -> bool {
    let (bytes_max, sites_max) = ONE_MESSAGE_MAX;
    state.secrets().of(service).is_some_and(|entry| entry.credential_bytes() > bytes_max)
        || state.view().sites(Some(service)).nth(sites_max).is_some()
}

fn effect_of_old_agent(
    state: &ClusterState, service: &ServiceName, is_served: bool,
) -> Option<(ProblemKind, &'static str)> {
    let options = state.view().options_or_default(service);
    let attributes = state.attributes_of(service);
    if state.egress_gateway(service).is_some() {
        Some((ProblemKind::HostOutage, "cannot use egress gateways, so it denies all callers"))
    } else if state.import_of(service).is_some() {
        Some((ProblemKind::HostOutage, "cannot call peers, so it fails all calls"))
    } else if is_served && !state.view().exported_to(service).is_empty() {
        Some((ProblemKind::HostWarning, "cannot verify peers, so they do not get its instances"))
    } else if !is_served && state.failover(service).is_some() {
        Some((ProblemKind::HostWarning, "ignores the key failover"))
    } else if state.egress(service).is_some() {
        Some((ProblemKind::HostWarning, "ignores the wildcards"))
    } else if is_served
        && (options.clustered
            || options.preserve_source_address.unwrap_or(state.is_transparent(service)))
    {
        Some((
            ProblemKind::ClusterUnsupported,
            "cannot show real source addresses, so it denies all callers",
        ))
    } else if options.clustered {
        Some((ProblemKind::ClusterUnsupported, "sends a connection for one member to any member"))
    } else if is_served && options.on_unhealthy == Some(OnUnhealthy::Close) {
        Some((ProblemKind::HostWarning, "ignores the key on_unhealthy"))
    } else if !is_served && !options.ports.is_empty() {
        Some((ProblemKind::HostWarning, "ignores the key ports"))
    } else if options.peer_timeout_ms.is_some() {
        Some((ProblemKind::HostWarning, "ignores the key peer_timeout"))
    } else {
        let has_ports = attributes.iter().any(|(_, one)| one.further_ports().next().is_some());
        has_ports.then_some((ProblemKind::HostWarning, "does not know the further ports"))
    }
}

/// Returns what an agent with the `hosted` services lacks for the external `service`.
fn of_egress(
    state: &ClusterState, service: &ServiceName, hosted: &BTreeSet<&ServiceName>, level: u32,
) -> Option<(ProblemKind, String)> {
    let egress = state.egress(service)?;
    let connects = egress.via.as_ref().is_none_or(|gateway| hosted.contains(gateway));
    let has_networks = egress.wildcards.iter().any(|host| host.network().is_some());
    let features = connects.then(|| egress.feature()).into_iter();
    denial(level, features, ProblemKind::HostOutage, "denies all callers").or_else(|| {
        (has_networks && !Feature::EgressNetworks.is_supported_at(level))
            .then(|| (ProblemKind::HostWarning, "ignores the networks".to_owned()))
    })
}

/// Returns what an old agent of `service` rejects because it cannot enforce a key.
fn denied_inbound(
    state: &ClusterState, service: &ServiceName, level: u32,
) -> Option<(ProblemKind, String)> {
    let (own, access) =
        (state.view().options_or_default(service), state.view().access_options(service));
    let of_service = own.key_features().filter(|feature| *feature == Feature::ClaimHeaders);
    let sites = access.sites.values();
    let of_site_routes =
        sites.clone().flat_map(|site| site.routes.values()).flat_map(KeyTable::key_features);
    let (outage, warning) = (ProblemKind::HostOutage, ProblemKind::HostWarning);
    denial(level, of_service, outage, "denies all callers")
        .or_else(|| {
            denial(level, sites.flat_map(KeyTable::key_features), outage, "does not serve a site")
        })
        .or_else(|| {
            denial(
                level,
                access.issuers.values().flat_map(KeyTable::key_features),
                outage,
                "accepts no token of an issuer",
            )
        })
        .or_else(|| {
            denial(
                level,
                access.acme.values().flat_map(KeyTable::key_features),
                warning,
                "orders no certificate for a site",
            )
        })
        .or_else(|| {
            denial(
                level,
                access.rules.values().flat_map(KeyTable::key_features),
                warning,
                "denies the users of a rule",
            )
        })
        .or_else(|| {
            denial(level, of_site_routes, warning, "responds with 503 on a route of a site")
        })
}

fn denied_route(
    state: &ClusterState, service: &ServiceName, level: u32,
) -> Option<(ProblemKind, String)> {
    let routes = state.view().options_or_default(service).routes.values();
    let features = routes.flat_map(KeyTable::key_features);
    denial(level, features, ProblemKind::HostWarning, "responds with 503 on a route")
}

fn denial(
    level: u32, mut features: impl Iterator<Item = Feature>, kind: ProblemKind, effect: &str,
) -> Option<(ProblemKind, String)> {
    // Releases 0.1.0 and 0.1.1 report one version, so only what neither has is certain to be
    // missing.
    let feature = features.find(|feature| feature.denies_at(level.max(Feature::Sites.level())))?;
    Some((kind, format!("does not support {feature}, so it {effect}")))
}
