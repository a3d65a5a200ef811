//! Warns about rules for patterns that do not fit the registered services.

use mesh_core::compile;
use mesh_core::name::ServiceName;
use mesh_core::policy::{ExtensionKind, PatternRule, PolicyFile, PolicyTable, Protocol};
use mesh_core::state::MeshState;

use super::diff::DIFF_WARNINGS_MAX;

/// Returns the warnings about `files`, which are part of the policy of `next`.
pub(super) fn warnings(next: &MeshState, files: &[PolicyFile]) -> Vec<String> {
    let rules = files.iter().flat_map(PolicyFile::shared_objects).filter_map(PatternRule::of);
    let mut rules = rules.peekable();
    if rules.peek().is_none() {
        return Vec::new();
    }
    let (services, default) = (next.service_names(), next.defaults().and_then(|all| all.protocol));
    let serves_tcp = |name: &&ServiceName| {
        let protocol = next.service_policy(name).and_then(|policy| policy.protocol).or(default);
        !protocol.is_some_and(Protocol::is_http)
            && !compile::endpoints(next, name).endpoints.is_empty()
    };
    let tcp: Vec<ServiceName> = services.iter().filter(serves_tcp).cloned().collect();
    let warning = |rule: &PatternRule| {
        let problem = match first_match(rule, &services) {
            None => "matches no service yet: is it spelled right?".to_owned(),
            Some(_) => format!(
                "has HTTP matches, so it denies whole connections to {}, which declares no protocol",
                first_match(rule, &tcp).filter(|_| rule.denies_by_request())?
            ),
        };
        Some(format!("{}: {} {problem}", rule.origin(), rule.id()))
    };
    rules.filter_map(warning).take(DIFF_WARNINGS_MAX).collect()
}

fn first_match<'a>(rule: &PatternRule, sorted: &'a [ServiceName]) -> Option<&'a ServiceName> {
    let start = sorted.partition_point(|name| name.as_str() < rule.services.prefix());
    sorted.get(start).filter(|name| rule.services.matches(name))
}
