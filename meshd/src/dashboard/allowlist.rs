//! Decides which API routes a dashboard session reaches.
//!
//! A session is weaker than its token, because it lives in a browser. It cannot obtain a credential
//! that outlives it, read key material or change whom the mesh trusts.

use mesh_core::api_routes::{API_ROUTES, ApiRoute, ApiRouteSpec};
use mesh_core::trust::Permission;

use super::rejection::Rejection;

/// Returns the route of a request, if a session may use it.
pub(super) fn find_route(
    method: &str, path: &str, read_only: bool,
) -> Result<&'static ApiRouteSpec, Rejection> {
    // As in the API's router, a literal segment takes precedence over a variable one.
    let route = API_ROUTES
        .iter()
        .filter(|route| route.method == method && matches_path(route.path, path))
        .min_by_key(|route| route.path.matches('{').count())
        .ok_or(Rejection::NoRoute)?;
    if is_allowed_read(route) {
        Ok(route)
    } else if !is_allowed_write(route) {
        Err(Rejection::RouteNotAllowed)
    } else if read_only {
        Err(Rejection::ReadOnly)
    } else {
        Ok(route)
    }
}

fn is_allowed_read(route: &ApiRouteSpec) -> bool {
    use ApiRoute::{Bundle, Logins, OpenApi, Ready, SsoSessions, Tokens, UpstreamChains};
    let is_write = matches!(route.id, ApiRoute::DrainGroupHost | ApiRoute::SignOut);
    (route.permission == Permission::Read && !is_write)
        || route.id == ApiRoute::AdoptionProposal
        || matches!(
            route.id,
            Ready | OpenApi | Bundle | Tokens | Logins | SsoSessions | UpstreamChains
        )
}

/// A tap counts as a write, because it adds to the audit log and needs the right to write.
fn is_allowed_write(route: &ApiRouteSpec) -> bool {
    use ApiRoute::{ApplyPolicy, ConfirmPolicy, DeletePolicy, RollbackPolicy};
    matches!(route.id, ApplyPolicy | ConfirmPolicy | DeletePolicy | RollbackPolicy)
        || matches!(route.id, ApiRoute::Tap | ApiRoute::DrainNode | ApiRoute::SetMaintenance)
        || matches!(route.id, ApiRoute::ChangeRollout | ApiRoute::WriteKv)
}

fn matches_path(pattern: &str, path: &str) -> bool {
    let matches = |(expected, found): (&str, &str)| {
        if expected.starts_with('{') { is_name(found) } else { expected == found }
    };
    pattern.split('/').count() == path.split('/').count()
        && pattern.split('/').zip(path.split('/')).all(matches)
}

/// Excludes dot segments, escapes and backslashes, with which URL normalization in the API client
/// could turn the path into that of another route.
fn is_name(segment: &str) -> bool {
    segment.starts_with(|first: char| first.is_ascii_alphanumeric())
        && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_reach_only_what_the_pages_need() {
        use Rejection::{NoRoute, ReadOnly, RouteNotAllowed};
        let never = [Some(RouteNotAllowed); 2];
        // The rejections by a normal and by a read-only dashboard.
        let cases = [
            ("PUT", "/v1/groups/web/drain", never),
            ("GET", "/v1/services/orders", [None, None]),
            ("POST", "/v1/why", [None, None]),
            ("GET", "/v1/tokens", [None, None]),
            ("POST", "/v1/policy/apply", [None, Some(ReadOnly)]),
            ("PUT", "/v1/nodes/web-7/drain", [None, Some(ReadOnly)]),
            ("POST", "/v1/tap", [None, Some(ReadOnly)]),
            ("POST", "/v1/kv/read", [None, None]),
            ("POST", "/v1/kv", [None, Some(ReadOnly)]),
            ("POST", "/v1/tokens", never),
            ("POST", "/v1/keys", never),
            ("PUT", "/v1/secrets", never),
            ("POST", "/v1/login", never),
            ("GET", "/v1/snapshot", never),
            ("POST", "/v1/enrol", never),
            ("POST", "/v1/servers/join", never),
            ("POST", "/v1/ca/import", never),
            ("GET", "/v1/nodes/web-7/report", never),
            ("DELETE", "/v1/services/orders", [Some(NoRoute); 2]),
            ("GET", "/v1/services/", [Some(NoRoute); 2]),
            ("GET", "/v1/services/..", [Some(NoRoute); 2]),
            ("GET", "/v1/services/%2e%2e", [Some(NoRoute); 2]),
            ("GET", "/v1/services/a\\..\\..\\snapshot", [Some(NoRoute); 2]),
        ];
        for (method, path, want) in cases {
            let got = [false, true].map(|read_only| find_route(method, path, read_only).err());
            assert_eq!(got, want, "{method} {path}");
        }
    }

    #[test]
    fn read_only_dashboard_reaches_no_write() {
        for route in API_ROUTES.iter().filter(|route| is_allowed_read(route)) {
            assert!(route.method == "GET" || route.permission == Permission::Read, "{route:?}");
        }
    }
}
