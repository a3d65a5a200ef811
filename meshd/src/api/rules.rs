//! Describes a service's routes and rules with their positions, and who changed them.

use mesh_core::api::{
    Definition, PolicyChangeInfo, RouteInfo, RouteTargetInfo, RuleInfo, ServiceRules, SubsetInfo,
};
use mesh_core::name::{ServiceName, TokenId};
use mesh_core::policy::{Mode, Origin, PolicyObject, Route, Rule, text};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;

use super::error::Failure;
use super::flows::run_blocking;
use super::request::ApiRequest;
use super::{HandlerResponse, authors};

pub(super) fn get(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (service, state) = (request.name::<ServiceName>()?, request.server.node.state());
    if !state.has_service(&service) {
        return Err(Failure::not_found("service", &service));
    }
    HandlerResponse::json(&run_blocking(|| describe(&state, &service)), state.revision)
}

/// Returns the policy changes since `from`, oldest first. With a `service`, returns those to a file
/// that is about it now or mentioned it before.
pub(super) fn changes_since(
    state: &MeshState, from: UnixMillis, service: Option<&ServiceName>,
) -> Vec<PolicyChangeInfo> {
    let entry = service.and_then(|service| state.policy.services.get(service));
    let files: Vec<&str> = entry.into_iter().flat_map(|entry| entry.file_names()).collect();
    let header = service.map(|service| format!(".{service}]"));
    let is_relevant = |name: &str, before: Option<&str>| {
        header.as_deref().is_none_or(|header| {
            files.contains(&name) || before.is_some_and(|text| text.contains(header))
        })
    };
    let mut changes = Vec::new();
    for (number, version) in state.policy.versions.iter().filter(|(_, version)| version.at >= from)
    {
        if version.replaced.iter().any(|(name, before)| is_relevant(name, before.as_deref())) {
            changes.extend(change(state, *number));
        }
    }
    changes
}

fn describe(state: &MeshState, service: &ServiceName) -> ServiceRules {
    let mut described = ServiceRules {
        service: service.clone(),
        version: state.policy.version,
        definition: None,
        subsets: Vec::new(),
        routes: Vec::new(),
        rules: Vec::new(),
    };
    let entry = state.policy.services.get(service).cloned().unwrap_or_default();
    if let Some((external, version)) = &entry.external {
        described.definition = Some(definition(state, &external.origin, *version));
    }
    if let Some(policy) = &entry.service {
        let locate = |origin: &Origin| definition(state, origin, entry.service_version);
        described.definition = Some(locate(&policy.origin));
        for (name, subset) in &policy.subsets {
            described.subsets.push(SubsetInfo { name: name.clone(), meta: subset.meta.clone() });
        }
        for (index, route) in policy.routes.iter().enumerate() {
            described.routes.push(RouteInfo {
                id: format!("service.{service}/route[{index}]"),
                matches: text::print_route_match(&route.matches),
                targets: targets(service, route),
                definition: locate(&route.origin),
            });
        }
    }
    described.rules.extend(state.effective_rules(service).iter().map(|(rule, version)| RuleInfo {
        id: rule.id.to_string(),
        kind: rule.id.kind.as_str().to_owned(),
        from: rule.callers().iter().map(ToString::to_string).collect(),
        conditions: conditions(rule),
        audit: rule.mode == Mode::Audit,
        text: text::print(&[PolicyObject::Rule(rule.clone())]),
        definition: definition(state, &rule.origin, *version),
    }));
    described.rules.extend(entry.limits.iter().map(|(limit, version)| RuleInfo {
        id: limit.id.to_string(),
        kind: "limit".to_owned(),
        from: vec!["*".to_owned()],
        conditions: Vec::new(),
        audit: false,
        text: text::print(&[PolicyObject::Limit(limit.clone())]),
        definition: definition(state, &limit.origin, *version),
    }));
    described
}

fn conditions(rule: &Rule) -> Vec<String> {
    fn describe(name: &str, values: &[impl ToString]) -> Option<String> {
        let values: Vec<String> = values.iter().map(ToString::to_string).collect();
        (!values.is_empty()).then(|| format!("{name}: {}", values.join(", ")))
    }
    let Some(all) = rule.conditions() else { return Vec::new() };
    let claims =
        all.claims.iter().filter_map(|(name, values)| describe(&format!("claim {name}"), values));
    describe("user", &all.user)
        .into_iter()
        .chain(claims)
        .chain(describe("client", &all.client))
        .collect()
}

fn targets(service: &ServiceName, route: &Route) -> Vec<RouteTargetInfo> {
    let targets = route.to.iter().map(|target| RouteTargetInfo {
        service: target.service.as_ref().unwrap_or(service).clone(),
        subset: target.subset.clone(),
        weight: target.weight,
    });
    targets.collect()
}

fn definition(state: &MeshState, origin: &Origin, version: u64) -> Definition {
    Definition { origin: origin.clone(), version, change: change(state, version) }
}

/// Describes `version`, unless the history has dropped it or merged it into a later one.
fn change(state: &MeshState, version: u64) -> Option<PolicyChangeInfo> {
    let entry = state.policy.versions.get(&version)?;
    let token = entry.by.strip_prefix("token:").and_then(|id| id.parse::<TokenId>().ok());
    let token = token.and_then(|id| state.tokens.get(&id));
    Some(PolicyChangeInfo {
        version,
        at: entry.at,
        by: entry.by.clone(),
        author: token.map(|token| authors::describe(token).to_owned()),
        message: entry.message.clone(),
    })
}
