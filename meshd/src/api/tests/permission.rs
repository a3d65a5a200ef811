//! Tests every role on every route over the network against the permission table.
//!
//! The table is generated from the routes and committed as `docs/reference/permissions.md`, so that
//! permission changes show up in its diff. `MESH_GOLDEN=write cargo test -p meshd permission`
//! regenerates it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use mesh_core::api::{ApiError, IssueRequest, TokenPurpose};
use mesh_core::api_routes::{API_ROUTES, ApiRoute, ApiRouteSpec, Body as Kinds};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Permission, Principal, Role, permits};
use mesh_net::tls::{Svid, SvidSource};
use mesh_net::{clock, csr};
use tower::ServiceExt;

use super::logins::log_in;
use super::raw_client::{TestCredentials, raw_request};
use super::world::{TestNode, TestServer};
use crate::api::router;
use crate::ca::CsrKey;

/// The callers in the table, in column order.
const CALLERS: [&str; 10] = [
    "anonymous",
    "metrics",
    "viewer",
    "operator",
    "admin",
    "login",
    "node",
    "expired",
    "service",
    "server",
];

fn principal(caller: &str) -> Principal {
    let token = |role| Principal::Token { id: "t".parse().unwrap(), role };
    let node = || "web-7".parse().unwrap();
    match caller {
        "anonymous" => Principal::Anonymous,
        "metrics" => token(Role::Metrics),
        "viewer" => token(Role::Viewer),
        "operator" => token(operator()),
        "admin" => token(Role::Admin),
        "login" => {
            let (name, token) = ("alice".parse().unwrap(), "t".parse().unwrap());
            Principal::Operator { name, token, role: Role::Admin }
        }
        "node" => Principal::Node(node()),
        "expired" => Principal::ExpiredNode(node()),
        "service" => Principal::Service("web".parse().unwrap()),
        "server" => Principal::Server("ctl-1".parse().unwrap()),
        other => panic!("unknown caller {other}"),
    }
}

fn operator() -> Role {
    Role::Operator { services: vec!["web".parse().unwrap()] }
}

/// Generates the table from the routes and roles.
fn table() -> String {
    let mut text = "# API permissions (RBAC)\n\n\
        Each API route requires one permission. This table is generated from the routes, and a test\n\
        calls every route as every caller to confirm it.\n\n\
        | Caller | Credential |\n\
        |---|---|\n\
        | anonymous | None. |\n\
        | metrics, viewer, operator, admin | A token of that role. An operator can write policy and tap only its own services. Below admin, only a group's scaler token can drain its hosts. |\n\
        | login | The certificate that `mesh auth login` issued to an admin. |\n\
        | node | A node's certificate. A node can act only for itself. |\n\
        | expired | A node's certificate that expired within the last 90 days. |\n\
        | service | A service's certificate. Only the service `prometheus` can read metrics. |\n\
        | server | A control server's certificate. |\n\n\
        ## Operators\n\
        \n\
        An operator's policy changes have these further limits. Policy that is already stored stays active,\n\
        and the operator can apply it again. See [Share a mesh between teams](../how-to/multiple-teams.md).\n\
        \n\
        | Subject | Limit |\n\
        |---|---|\n\
        | Files | It can replace, delete and prune a file only if it may write every service in it. Its files without objects are not stored, and an admin's belong to admins. |\n\
        | Routes, mirrors and fallbacks | A destination that it may not write must list the routing service in `accept_routes_from`. |\n\
        | Names outside the mesh | It cannot add `dns_names`, or set `jwt_subject`. |\n\
        | Imports | It cannot add or change `import`, or write `[peer]`. |\n\
        | Secrets, API keys and sites | It can list and change only those of its services. A site belongs to its gateway service. |\n\
        | Sites and authorization hooks | A destination that it may not write must list the gateway, or the asking service, in `accept_routes_from`. |\n\
        | Issuers and ACME servers | Its token must cover the table's name. No loopback or link-local URL. |\n\
        | External hosts | No `localhost`, loopback or link-local address. Agents also refuse their own host's addresses, after name resolution. |\n\
        | CA files in `tls.ca` | A `.pem` or `.crt` file under `/etc/mesh`, `/etc/ssl/certs`, `/etc/pki/tls/certs`, `/etc/pki/ca-trust`, `/usr/share/ca-certificates` or `/usr/local/share/ca-certificates`. |\n\
        | Quota of files, bytes and services | An eighth of each [limit](ports-and-limits.md#policy) is reserved for admins. An operator can use half of what other policy leaves of the rest, which is at most 3.5 MiB. An operator of `*` can use all of it. |\n\
        \n\
        ## Routes\n\n"
        .to_owned();
    writeln!(text, "| Route | Permission | {} |", CALLERS.join(" | ")).unwrap();
    writeln!(text, "|---|---|{}", "---|".repeat(CALLERS.len())).unwrap();
    for route in API_ROUTES {
        let may = CALLERS.map(|caller| match permits(&principal(caller), route.permission) {
            true => "yes",
            false => "-",
        });
        let permission = serde_json::to_value(route.permission).unwrap();
        let (method, path) = (route.method, route.path);
        let permission = permission.as_str().unwrap();
        writeln!(text, "| `{method} {path}` | {permission} | {} |", may.join(" | ")).unwrap();
    }
    text
}

/// Returns the committed table.
fn committed() -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/permissions.md");
    if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
        std::fs::write(&path, table()).unwrap();
    }
    std::fs::read_to_string(path).unwrap()
}

/// Returns the permitted callers per route, according to the committed table.
fn rights() -> BTreeMap<String, Vec<String>> {
    let text = committed();
    let rows = text.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        let may = CALLERS.iter().zip(&cells[2..]).filter(|(_, cell)| **cell == "yes");
        (cells[0].trim_matches('`').to_owned(), may.map(|(name, _)| (*name).to_owned()).collect())
    })
    .collect()
}

#[test]
fn permission_table_matches_committed_file() {
    let (now, was) = (table(), committed());
    assert!(
        now == was,
        "the permissions changed; if that is intended, regenerate the table with MESH_GOLDEN=write:\n{now}"
    );
    assert_eq!(rights().len(), API_ROUTES.len());
    let public = API_ROUTES.iter().filter(|route| route.permission == Permission::Public).count();
    assert_eq!(public, 13, "review what a new public route exposes before changing this count");
}

/// Returns a node certificate that expired a few minutes ago.
fn expired_svid(world: &TestServer, node: &TestNode) -> Svid {
    let key = CsrKey::from_pem(&csr::csr_for(&node.key).unwrap()).unwrap();
    let past = UnixMillis(clock::now().0 - 240_000);
    let issuer = world.server.credentials.issuer(&world.server.node.state()).unwrap();
    let id = &node.svid.current().id;
    let leaf = issuer.issue(id, &key, Duration::from_secs(1), past).unwrap();
    Svid::from_pem(&leaf.pem(), &node.key).unwrap()
}

/// Returns the credentials of each caller.
async fn callers(world: &TestServer) -> Vec<(&'static str, TestCredentials)> {
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let (key, csr_pem) = csr::generate().unwrap();
    let request = IssueRequest { service: "web".parse().unwrap(), csr_pem };
    let leaf = node.client.issue(&request).await.unwrap();
    let service = Svid::from_pem(&leaf.chain_pem, &key).unwrap();
    let alice = log_in(world, &world.admin, "alice").await.unwrap().svid;
    let by_identity = |svid: Svid| TestCredentials {
        identity: Some(SvidSource::new(svid)),
        ..TestCredentials::default()
    };
    let mut all = vec![
        ("anonymous", TestCredentials::default()),
        (
            "node",
            TestCredentials { identity: Some(node.svid.clone()), ..TestCredentials::default() },
        ),
        ("login", TestCredentials { identity: Some(alice), ..TestCredentials::default() }),
        ("expired", by_identity(expired_svid(world, &node))),
        ("service", by_identity(service)),
        (
            "server",
            TestCredentials {
                identity: Some(world.server.credentials.svid.clone()),
                ..TestCredentials::default()
            },
        ),
    ];
    let roles = [
        ("admin", Role::Admin),
        ("operator", operator()),
        ("viewer", Role::Viewer),
        ("metrics", Role::Metrics),
    ];
    for (name, role) in roles {
        let token = Some(world.token(TokenPurpose::Api { role }).await);
        all.push((name, TestCredentials { token, ..TestCredentials::default() }));
    }
    all
}

/// Calls the route with a nonexistent name in its path and an invalid body. Authorization runs
/// before either is looked at.
async fn try_route(
    world: &TestServer, shown: &TestCredentials, route: &ApiRouteSpec,
) -> (StatusCode, Vec<u8>) {
    let part = |part: &'static str| if part.starts_with('{') { "nothing" } else { part };
    let path: Vec<&str> = route.path.split('/').map(part).collect();
    let body = match route.request {
        Kinds::None => "",
        Kinds::Json(_) | Kinds::Lines(_) | Kinds::Binary | Kinds::Stream => "nonsense",
    };
    // The live stream would never end by itself.
    let path = path.join("/") + if route.id == ApiRoute::Live { "?wait=0s" } else { "" };
    let (status, _, body) = raw_request(world, shown, route.method, &path, body).await;
    (status, body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_get_exactly_the_permissions_in_the_table() {
    let world = TestServer::new().await;
    let rights = rights();
    let callers = callers(&world).await;
    assert_eq!(callers.len(), CALLERS.len());
    for (caller, shown) in &callers {
        for route in API_ROUTES {
            let name = format!("{} {}", route.method, route.path);
            let (status, body) = try_route(&world, shown, route).await;
            let refused = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status);
            let may = rights[&name].contains(&(*caller).to_owned());
            assert_eq!(!refused, may, "{caller} at {name}: {status}");
            assert_ne!(status, StatusCode::INTERNAL_SERVER_ERROR, "{caller} at {name}");
            if status.is_success() {
                continue;
            }
            let error: ApiError = serde_json::from_slice(&body).unwrap();
            assert!(error.request_id.is_some(), "{error:?}");
            let want = match *caller {
                "anonymous" => "unauthenticated",
                "expired" => "certificate_expired",
                _ => "forbidden",
            };
            assert!(!refused || error.code == want, "{caller} at {name}: {error:?}");
        }
    }
    world.stop().await;
}

/// An invalid token grants less than no token: even public routes are denied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_token_is_rejected_on_every_route() {
    let world = TestServer::new().await;
    let join = world.node_token(&["*"]).await.to_text().to_string();
    let viewer = world.token(TokenPurpose::Api { role: Role::Viewer }).await;
    let id = viewer.parse::<mesh_net::token::JoinToken>().unwrap().id.clone();
    world.admin.delete_token(&id).await.unwrap();
    for (what, text) in [("a join token", join), ("a deleted one", viewer), ("none", "x".into())] {
        let shown = TestCredentials { token: Some(text), ..TestCredentials::default() };
        for route in API_ROUTES {
            let (status, _) = try_route(&world, &shown, route).await;
            assert_eq!(status, StatusCode::UNAUTHORIZED, "{what} at {}", route.path);
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_paths_and_methods_are_rejected() {
    let world = TestServer::new().await;
    let routes = router(&world.server);
    let cases = [
        ("GET", "/", StatusCode::NOT_FOUND),
        ("GET", "/v1/nodes/a/b", StatusCode::NOT_FOUND),
        ("PATCH", "/v1/nodes", StatusCode::METHOD_NOT_ALLOWED),
        ("GET", "/v1/ready", StatusCode::OK),
    ];
    for (method, path, want) in cases {
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let status = routes.clone().oneshot(request).await.unwrap().status();
        assert_eq!(status, want, "{method} {path}");
    }
    world.stop().await;
}
