//! Tests from policy text to the path that reaches the application.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use proptest::prelude::*;

use super::*;
use crate::access::decide;
use crate::compile;
use crate::testing::{World, name};

const NO_PATH_RULES: &str = "[[allow.app]]\nfrom = ['*']\n";
const DENY: &str = "[[allow.app]]\nfrom = ['*']\n\
    [[deny.app]]\nfrom = ['*']\nhttp = [{ path_prefix = '/admin' }, { path = '/pub/key' }]\n";
const ALLOW: &str = "[[allow.app]]\nfrom = ['*']\nhttp = [{ path_prefix = '/pub' }]\n";
const ALL_ESCAPES: &str = "path_allows = ['%2F', ';', '%5C', '%25', '%3B', '%C0', '%AE']\n";

struct Service {
    access: ServiceAccess,
    options: ProxyOptions,
}

impl Service {
    fn new(settings: &str, rules: &str) -> Self {
        let mut world = World::new();
        world.level(ProxyOptions::LEVEL);
        world.policy("app.toml", &format!("[service.app]\nprotocol = 'http'\n{settings}{rules}"));
        let options = world.state.options(&name("app")).map(|of| of.options.clone());
        let access = compile::access(&world.state, &name("app")).unwrap();
        Self { access, options: options.unwrap_or(ProxyOptions::DEFAULT) }
    }

    fn inspector(&self) -> Inspector<'_> {
        Inspector::new(Some(&self.access), None, &self.options)
    }

    /// The path that the application gets for `target`, or the status that the client gets.
    fn forwarded(&self, target: &str) -> Result<String, u16> {
        let (caller, path) = (&self.access.id, visible_path(target));
        let http = HttpRequest { method: "GET", path: &path, headers: &[] };
        let forward = self.inspector().forward(target, &RouteRequest { caller, http, query: None });
        let forward = forward.map_err(|_| 400_u16)?;
        if !decide(&self.access, &AccessRequest { caller, http: Some(http) }).allowed {
            return Err(403);
        }
        Ok(if forward == Forward::Original { target.to_owned() } else { path.into_owned() })
    }
}

#[test]
fn without_path_policy_every_target_is_forwarded_unchanged() {
    let service = Service::new("", NO_PATH_RULES);
    let targets = [
        "/a//b",
        "/d/./e",
        "/../x",
        "/@s%2fp",
        "/a;b=c",
        "/%zz",
        "/%00",
        "/a\\b",
        "/caf\u{e9}",
        "/a#b",
    ];
    for target in targets {
        assert_eq!(service.forwarded(target).as_deref(), Ok(target));
    }
}

#[test]
fn with_path_policy_the_original_is_forwarded_if_it_is_safe() {
    let (strict, liberal) = (Service::new("", DENY), Service::new(ALL_ESCAPES, DENY));
    let cases = [
        ("/k%3dv+w", Ok("/k%3dv+w"), Ok("/k%3dv+w")),
        ("/%7Euser", Ok("/%7Euser"), Ok("/%7Euser")),
        ("/a//b", Ok("/a/b"), Ok("/a/b")),
        ("/admin/../b", Ok("/b"), Ok("/b")),
        ("/@s%2fp", Err(400), Ok("/@s%2fp")),
        ("/a%5Cb", Err(400), Ok("/a%5Cb")),
        ("/a%252Fb", Err(400), Ok("/a%252Fb")),
        ("/a%2F..%2Fadmin", Err(400), Err(400)),
        ("/a/..;/admin", Err(400), Err(400)),
        ("/a%00", Err(400), Err(400)),
        ("/admin#", Err(400), Err(400)),
        ("/admin%2Fx", Err(400), Err(403)),
        ("/%61dmin", Err(403), Err(403)),
        ("/ADMIN/x", Err(403), Err(403)),
        ("/pub/key/", Err(403), Err(403)),
        ("/administrator", Ok("/administrator"), Ok("/administrator")),
    ];
    for (target, by_default, with_escapes) in cases {
        assert_eq!(strict.forwarded(target), by_default.map(str::to_owned), "{target}");
        assert_eq!(
            liberal.forwarded(target),
            with_escapes.map(str::to_owned),
            "{target} with path_allows"
        );
    }
}

#[test]
fn a_deny_of_the_root_covers_options_star() {
    let deny_all =
        format!("{NO_PATH_RULES}[[deny.app]]\nfrom = ['*']\nhttp = [{{ path_prefix = '/' }}]");
    assert_eq!(Service::new("", &deny_all).forwarded("*"), Err(403));
    assert_eq!(Service::new("", DENY).forwarded("*").as_deref(), Ok("*"));
}

#[test]
fn a_chain_of_escapes_has_few_interpretations() {
    let chain = format!("/{}%2533", "%253".repeat(2_000));
    assert!(path::interpretations(&chain).len() <= 1);
}

#[test]
fn upgrades_need_listing_only_where_an_http_rule_exists() {
    let allowed = |settings, rules| {
        let service = Service::new(settings, rules);
        ["WebSocket", "spdy/3.1", "tcp", "H2C", "TLS/1.2"]
            .map(|one| service.inspector().allows_upgrade(one))
    };
    assert_eq!(allowed("", NO_PATH_RULES), [true, true, true, false, false]);
    assert_eq!(allowed("", DENY), [true, false, false, false, false]);
    assert_eq!(allowed("upgrades = ['SPDY/3.1']\n", DENY), [true, true, false, false, false]);
}

/// Percent-decodes once, leniently.
fn decode(path: &str) -> String {
    let mut parts = path.split('%');
    let mut out = parts.next().unwrap().to_owned();
    for part in parts {
        match part
            .get(..2)
            .filter(|hex| !hex.starts_with('+'))
            .and_then(|hex| u8::from_str_radix(hex, 16).ok())
        {
            Some(byte) => out.extend([char::from(byte)].into_iter().chain(part.chars().skip(2))),
            None => out.extend(["%", part]),
        }
    }
    out
}

fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    format!("/{}", kept.join("/"))
}

fn merge_slashes(path: &str) -> String {
    format!(
        "/{}",
        path.split('/').filter(|segment| !segment.is_empty()).collect::<Vec<_>>().join("/")
    )
}

fn drop_parameters(path: &str) -> String {
    path.split('/').map(|segment| segment.split(';').next().unwrap()).collect::<Vec<_>>().join("/")
}

/// Returns the paths that various kinds of application would route `path` by.
fn as_applications_read(path: &str) -> [String; 8] {
    let lenient_utf8 = |path: String| path.replace("\u{c0}\u{ae}", ".");
    [
        // Express and Go routers use the path unchanged.
        path.to_owned(),
        // WSGI servers.
        decode(path),
        // nginx.
        remove_dot_segments(&merge_slashes(&decode(path))),
        // RFC 3986 before decoding, as URL libraries do.
        decode(&remove_dot_segments(path)),
        // Tomcat.
        remove_dot_segments(&merge_slashes(&decode(&drop_parameters(path)))),
        // Parameters after decoding.
        remove_dot_segments(&merge_slashes(&drop_parameters(&decode(path)))),
        // IIS.
        remove_dot_segments(&merge_slashes(&lenient_utf8(decode(path)).replace('\\', "/"))),
        // A proxy in front of the application, which decodes once more.
        remove_dot_segments(&merge_slashes(&decode(&remove_dot_segments(&decode(path))))),
    ]
}

fn is_below(prefix: &str, path: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn targets() -> impl Strategy<Value = String> {
    let separators =
        ["/", "/", "/", "/", "//", "%2F", "%2f", "%5C", "\\", "%252F", ";", ";x/", "%3B/"];
    let segments = [
        "admin",
        "pub",
        "pub",
        "key",
        "x",
        "ADMIN",
        "%61dmin",
        "%2561dmin",
        "p%75b",
        "Key",
        ".",
        "..",
        "%2e",
        "%2E%2e",
        ".%2e",
        "%252e%252e",
        "%c0%ae%c0%ae",
        "a+b",
        "%00",
        "",
    ];
    let step = (prop::sample::select(segments.to_vec()), prop::sample::select(separators.to_vec()));
    (prop::collection::vec(step, 0..4), prop::sample::select(segments.to_vec())).prop_map(
        |(steps, last)| {
            let start: String =
                steps.into_iter().flat_map(|(segment, separator)| [segment, separator]).collect();
            format!("/{start}{last}")
        },
    )
}

#[test]
fn no_spelling_bypasses_a_rule() {
    let services = ["", ALL_ESCAPES]
        .map(|settings| (Service::new(settings, DENY), Service::new(settings, ALLOW)));
    proptest!(ProptestConfig::with_cases(20_000), |(target in targets())| {
        for (denying, allowing) in &services {
            for seen in denying.forwarded(&target).iter().flat_map(|path| as_applications_read(path)) {
                let routed = seen.to_ascii_lowercase();
                let is_denied = is_below("/admin", &routed) || ["/pub/key", "/pub/key/"].contains(&&*routed);
                prop_assert!(!is_denied, "{target} reaches {seen}");
            }
            for seen in allowing.forwarded(&target).iter().flat_map(|path| as_applications_read(path)) {
                // An application that does not decode finds no handler for such a path.
                prop_assert!(is_below("/pub", &seen) || is_below("/pub", &decode(&seen)), "{target} reaches {seen}");
            }
        }
    });
}

#[test]
fn conditional_allow_does_not_cover_another_spelling() {
    let service = Service::new("users.api = { keys = 'api' }\n", &format!("{ALLOW}user = ['api']"));
    for (target, want) in [("/%70ub/x", Forward::Canonical), ("/pub/%78", Forward::Original)] {
        let http = HttpRequest { method: "GET", path: "/pub/x", headers: &[] };
        let request = RouteRequest { caller: &service.access.id, http, query: None };
        assert_eq!(service.inspector().forward(target, &request), Ok(want), "{target}");
    }
}

#[test]
fn application_gets_the_path_that_the_hook_sees() {
    let hook = "authorize = { service = 'opa', by = 'opa', path = '/v1/data/a' }\n\
        [service.opa]\nprotocol = 'http'\n";
    let service = Service::new(hook, NO_PATH_RULES);
    for target in ["/admin", "/%61dmin", "/pub/../admin", "//admin"] {
        assert_eq!(service.forwarded(target).as_deref(), Ok("/admin"), "{target}");
    }
    assert_eq!(service.forwarded("/pub%2F..%2Fadmin"), Err(400));
    assert!(!service.inspector().allows_upgrade("spdy/3.1"));
}
