//! Values as users type them, and the hints for those that cannot be read.

use crate::policy::text::{parse, print};

const SERVICE: &str = "[service.a]\nprotocol = 'http'\n";
const ROUTE: &str = "[[service.a.route]]\nto = [{}]\n";
const ALLOW: &str = "[[allow.a]]\nfrom = ['*']\n";
const DENY: &str = "[[deny.a]]\nfrom = ['*']\n";

/// Older servers and agents decode the objects, so each spelling must give exactly the objects of
/// one that they accept.
#[test]
fn spellings_give_the_same_objects() {
    let cases = [
        (SERVICE, "timeout = '@'", "1.5s", "1500ms"),
        (SERVICE, "timeout = '@'", "1m30s", "90s"),
        (SERVICE, "idle_timeout = '@'", "1d", "24h"),
        (SERVICE, "retry = { replay = '@' }", "1MiB", "1024KiB"),
        (SERVICE, "max_header_size = '@'", "0.125MiB", "128KiB"),
        (SERVICE, "retry = { on = [@] }", "503", "'503'"),
        (SERVICE, "retry = { budget = @ }", "10", "'10%'"),
        (SERVICE, "balance = { panic = @ }", "0", "'0%'"),
        (SERVICE, "trace = @", "12.5", "'12.5%'"),
        (SERVICE, "fault = { abort = { percent = @ } }", "'0.5%'", "0.5"),
        (SERVICE, "fault = { bandwidth = '@' }", "1.5MiB/sec", "1536KiB/s"),
        (SERVICE, "balance = { by = 'maglev', key = { header = '@' } }", "X-User", "x-user"),
        ("[[limit.a]]\n", "rate = '@'", "100/min", "100/m"),
        ("[[limit.a]]\n", "rate = '@'", "100/sec", "100/s"),
        ("[[limit.a]]\n", "rate = '1/s'\nkey = ['header:@']", "X-User", "x-user"),
        (ALLOW, "http = [{ header = { accept = 'A', @ = 'B' } }]", "X-Canary", "x-canary"),
        (ALLOW, "http = [{ header = { host = '@' } }]", "Shop.Example", "shop.example"),
        (ROUTE, "headers.request = { set = { @ = 'A' }, remove = ['@'] }", "X-A", "x-a"),
        (ROUTE, "cors = { origins = ['https://@'], headers = ['@'] }", "Shop", "shop"),
        ("[[allow.a]]\n", "from = ['node:@']", "WEB-7", "web-7"),
        (ROUTE, "rewrite = { host = '@:81' }", "Shop.Example", "shop.example"),
        ("[external.a]\n", "hosts = ['@:1']\ntls = { name = '@' }", "API.example", "api.example"),
        (DENY, "http = [{ @ }]", "path = '/admin/*'", "path_prefix = '/admin/'"),
        (DENY, "http = [{ @ }]", "path_prefix = '/admin/**'", "path_prefix = '/admin/'"),
    ];
    for (head, line, typed, plain) in cases {
        let objects = |value: &str| {
            let text = format!("{head}{}", line.replace('@', value));
            parse("a", &text).unwrap_or_else(|errors| panic!("{text}: {}", errors[0])).objects
        };
        assert_eq!(objects(typed), objects(plain), "{line} with {typed}");
    }
}

#[test]
fn byte_order_mark_is_not_stored() {
    assert_eq!(parse("a", &format!("\u{feff}{SERVICE}")).unwrap(), parse("a", SERVICE).unwrap());
}

#[test]
fn star_in_allow_rule_grants_nothing_more() {
    let file = parse("a", &format!("{ALLOW}http = [{{ path = '/a/*' }}]")).unwrap();
    assert!(print(&file.objects).contains("path = \"/a/*\""));
}

#[test]
fn errors_point_to_the_right_form() {
    let cases = [
        (SERVICE, "limit = '5/s'", "[[limit.NAME]]"),
        (ROUTE, "rate_limit = '5/s'", "[[limit.NAME]]"),
        (SERVICE, "retries = 3", "expected \"retry\"\n"),
        (SERVICE, "circuit_breaker = {}", "expected \"circuit\"\n"),
        (SERVICE, "timeout = '0.5ms'", "expected a duration"),
        (SERVICE, "trace = 0.1", "expected \"0.1%\" or \"10%\""),
        ("[service.a]\n", "protocol = 'https'", "use \"tcp\" if the application serves TLS"),
        (DENY, "http = [{ path = '/users/{id}' }]", "path_regex = \"/users/[^/]+\""),
        (DENY, "http = [{ path_prefix = '/a/{id}/' }]", "path_regex = \"/a/[^/]+(/.*)?\""),
        (DENY, "http = [{ path = '/café' }]", "its canonical form \"/caf%C3%A9\""),
        (DENY, "http = [{ header = { X-A = '1', x-a = '2' } }]", "is given twice"),
        (ROUTE, "headers.request.set = { X-Mesh-Caller = 'b' }", "may not be changed"),
    ];
    for (head, line, want) in cases {
        let found = parse("a", &format!("{head}{line}")).unwrap_err()[0].to_string();
        assert!(found.contains(want), "{line}: {found}");
    }
}
