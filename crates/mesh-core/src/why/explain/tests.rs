//! Tests from policy text to the explanation of a URL.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::testing::{World, name};
use crate::why::{WhyCaller, WhyHttp, why};

const POLICY: &str = r#"
[issuer.corp]
url = "https://login.example"

[site.shop]
gateway = "edge"
hosts = ["shop.localhost"]
tls = false
to = "web"
deny_clients = ["192.0.2.0/24"]
login = { issuer = "corp", client = "shop", claims = ["groups"] }

[site.api]
gateway = "edge"
hosts = ["*.api.example"]
tls = false

[[site.api.route]]
match = { path_prefix = "/old" }
rewrite = { path_prefix = "/v2" }
to = [{ service = "front" }]

[site.secure]
gateway = "edge"
hosts = ["secure.api.example"]
tls = { secret = "missing" }
to = "web"

[site.db]
gateway = "edge"
port = 5432
to = "db"

[service.front]
protocol = "http"
route = [{ match = { path_prefix = "/v2" }, to = [{ service = "web" }] }]

[service.web]
protocol = "http"
users = { staff = { site = "shop" }, api = { issuer = "corp", audience = "web" } }

[allow]
db = [{ from = ["edge"] }]
web = [
    { from = ["edge"], claims = { groups = "support" } },
    { from = ["edge"], claims = { role = "admin" } },
]

[[limit.web]]
rate = "1/s"
key = ["user"]
"#;

fn state() -> MeshState {
    let mut world = World::new();
    world.level(4);
    world.node("n-1", &["*"], 1);
    for service in ["edge", "web", "db"] {
        world.host("n-1", service, service, &[]);
    }
    world.policy("all.toml", POLICY);
    world.state
}

/// Explains `url` at the time 1,000 s. Claims with `iss` are those of a token.
fn ask(url: &str, claims: &str, client: &str) -> Result<ExplainResponse, ExplainError> {
    let pairs = claims.split(' ').filter_map(|pair| pair.split_once('='));
    let claims: Claims =
        pairs.map(|(name, value)| (name.to_owned(), vec![value.to_owned()])).collect();
    let user = (!claims.is_empty()).then(|| ExplainUser {
        source: None,
        is_token: claims.contains_key("iss"),
        claims,
    });
    let url = ExplainUrl { url: url.to_owned(), method: "GET".to_owned(), headers: Vec::new() };
    let query = ExplainQuery { target: ExplainTarget::Url(url), user, client: client.parse().ok() };
    explain(&state(), &SecretStore::default(), &query, UnixMillis(1_000_000))
}

#[test]
fn each_stage_can_end_a_request() {
    let (shop, api) = ("http://Shop.localhost:8080/cart?a#b", "http://eu.api.example/old/x");
    // The URL, the claims, the client, the status (0 without a response), and part of the answer.
    let cases = [
        (shop, "groups=support", "", 200, "web sees a user from staff"),
        (shop, "groups=sales", "", 403, "do not match groups = [support]"),
        (shop, "role=admin", "", 403, "the session omits role"),
        (shop, "", "", 401, "requires a login"),
        (shop, "groups=support", "192.0.2.1", 403, "is in deny_clients"),
        (api, "role=admin", "", 200, "continues with service.front/route[0]"),
        (api, "", "", 401, "site.api/route[0]"),
        ("http://eu.api.example", "", "", 404, "no route"),
        ("http://a.eu.api.example", "", "", 0, "no site"),
        ("http://secure.api.example/x", "", "", 308, "https://secure.api.example/x"),
        ("https://secure.api.example", "role=admin", "", 0, "has no certificate"),
        ("tcp://edge:5432", "", "", 200, "site.db"),
    ];
    for (url, claims, client, want, part) in cases {
        let response = ask(url, claims, client).unwrap();
        let status = if response.allowed { 200 } else { response.status.unwrap_or(0) };
        assert!(status == want && format!("{response:?}").contains(part), "{part}: {response:?}");
    }
}

#[test]
fn token_needs_its_audience_and_lifetime() {
    let cases = [
        ("aud=web exp=1001", None),
        ("aud=web exp=1000", Some(401)),
        ("aud=web", Some(401)),
        ("aud=db exp=1001", Some(401)),
        ("aud=web exp=3000 nbf=2000", Some(401)),
    ];
    for (claims, want) in cases {
        let claims = format!("iss=https://login.example role=admin {claims}");
        let response = ask("http://eu.api.example/old", &claims, "").unwrap();
        assert_eq!((response.status, response.allowed), (want, want.is_none()), "{claims}");
    }
}

#[test]
fn invalid_urls_are_errors() {
    for url in
        ["", "shop.localhost", "ftp://a", "https://", "https://a@b/", "http://a:0", "http://\u{e9}"]
    {
        assert!(matches!(ask(url, "", ""), Err(ExplainError::Url(_))), "{url}");
    }
}

#[test]
fn released_response_has_new_limit_keys_only_in_its_notes() {
    let http = WhyHttp { method: "GET".to_owned(), path: "/".to_owned(), headers: Vec::new() };
    let query =
        WhyQuery { from: WhyCaller::Service(name("edge")), to: name("web"), http: Some(http) };
    let response = why(&state(), &query).unwrap();
    assert!(!response.allowed && response.backends[0].limits[0].key.is_empty());
    let notes = response.notes.join("\n");
    assert!(notes.contains("counts separately by user") && notes.contains("401"), "{notes}");
}
