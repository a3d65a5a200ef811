//! Tests of single translations. `tests/compat/gateway/test_nginx_import.py` compares generated
//! files with nginx itself.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::notes::Notes;
use super::{config, site};
use crate::error::CliError;

fn read(text: &str) -> Result<Vec<config::Directive>, CliError> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("site.conf");
    std::fs::write(&file, text).unwrap();
    config::read(&file)
}

fn import(server: &str) -> (String, Notes) {
    let config = read(&format!("server {{ server_name a.test; {server} }}")).unwrap();
    let (policy, notes) = site::translate(&config, &"edge".parse().unwrap());
    let policy = policy.unwrap();
    mesh_core::policy::text::parse("a.toml", &policy).unwrap();
    (policy, notes)
}

#[test]
fn words_are_those_of_nginx() {
    let config =
        read(r#"a https://$host$request_uri "b \"c\" \d" 'e' /f#g ($h = "i"); # j"#).unwrap();
    let expected = ["https://$host$request_uri", r#"b "c" \d"#, "e", "/f#g", "($h", "=", "i", ")"];
    assert_eq!(config[0].args, expected);
}

#[test]
fn unreadable_input_is_an_error() {
    for (text, expected) in [
        ("server { include absent.conf; }", "might restrict access"),
        ("include site.conf;", "includes itself"),
        ("server { listen 80;", "line 1"),
        (&"a {".repeat(100_000), "blocks are nested"),
    ] {
        let error = read(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn whatever_might_refuse_a_request_closes_its_location() {
    for directive in [
        "auth_request /auth;",
        "access_by_lua_block { ngx.exit(403) }",
        "if ($invalid_referer) { return 403; }",
        "if ($http_a = b) { proxy_pass http://other; }",
        "rewrite ^/a$ /b last;",
        "try_files $uri =404;",
        "allow example.com;",
        "if ($http_x_forwarded_for = '') { return 403; }",
        "if ($http_upgrade) { return 403; }",
        "if ($http_x_ip) { return 403; } proxy_set_header X-IP $remote_addr;",
        "auth_basic $realm; auth_basic_user_file users;",
        "limit_req zone=elsewhere;",
        "auth_basic a; auth_basic_user_file users; if ($request_method = OPTIONS) { return 204; }",
        "if ($http_a) { rewrite ^ /b last; return 204; }",
    ] {
        let (policy, notes) =
            import(&format!("location /a/ {{ {directive} proxy_pass http://app; }}"));
        assert_eq!(notes.refused.len(), 1, "{directive}");
        let guard = policy.find("status = 503").unwrap();
        assert!(policy.find("to = ").is_none_or(|route| guard < route), "{policy}");
    }
    assert_eq!(import("listen 10.0.0.1:80; return 204;").1.refused.len(), 1);
    let (policy, _) =
        import("location ~ /a(?<!b) { deny all; } location / { proxy_pass http://app; }");
    assert!(policy.contains("{ path_prefix = \"/\" }\nrespond = { status = 503 }"), "{policy}");
}

#[test]
fn limit_on_passwords_is_reported() {
    let text = "limit_req_zone $remote_addr zone=a:1m rate=1r/m; server { server_name a.test; \
                location / { limit_req zone=a; auth_basic a; auth_basic_user_file users; \
                proxy_pass http://app; } }";
    let (_, notes) = site::translate(&read(text).unwrap(), &"edge".parse().unwrap());
    assert!(notes.refused.first().unwrap().contains("wrong passwords"));
}

#[test]
fn auth_basic_off_is_exempted_or_reported() {
    let pass = "proxy_pass http://app;";
    for (public, other, is_exempt) in [
        ("/pub/", "location /a/ { location ~ x$ { PASS } PASS }", true),
        ("/pub/", "location ~ x$ { PASS }", false),
        ("^~ /pub/", "location ~ x$ { PASS }", true),
        ("/pub/", "location /pub/a/ { PASS }", false),
        ("~ y$", "", false),
    ] {
        let nested = if public.starts_with('~') { "" } else { "location ~ z$ { PASS }" };
        let server = format!(
            "auth_basic a; auth_basic_user_file users; location / {{ PASS }} {other} \
             location {public} {{ auth_basic off; {nested} PASS }}"
        );
        let (policy, notes) = import(&server.replace("PASS", pass));
        assert_eq!(policy.contains("public_paths = [\"/pub/\"]"), is_exempt, "{policy}");
        assert_eq!(notes.refused.is_empty(), is_exempt, "{server}\n{notes:?}");
    }
}

#[test]
fn no_site_serves_the_names_that_another_server_refuses() {
    let open = "location / { proxy_pass http://app; }";
    let default = format!("listen 80 default_server; {open}");
    let own = format!("listen 8080; server_name a.test; {open}");
    let secure = format!("listen 443 ssl; server_name a.test; {open}");
    for (first, second, is_closed) in [
        (&*default, "server_name *.a.test; deny all;", true),
        (&default, "server_name .a.test; location /a { return 403; }", true),
        (&default, "server_name ~^a; auth_request /a;", true),
        (&default, "server_name a.*; listen 127.0.0.1:80;", true),
        (&default, "listen 81 default_server; deny all;", true),
        (&own, "server_name a.test; deny all;", true),
        (&default, "server_name *.a.test; listen [::]:80; return 204;", false),
        (&default, "server_name a.test; deny all;", false),
        ("listen 80 default_server; return 444;", "server_name *.a.test; deny all;", false),
        (&secure, "server_name a.test; return 404;", false),
    ] {
        let config = read(&format!("server {{ {first} }} server {{ {second} }}")).unwrap();
        let policy = site::translate(&config, &"edge".parse().unwrap()).0.unwrap();
        let first_route = policy.split(".route]]").nth(1).unwrap();
        assert_eq!(first_route.contains("status = 503"), is_closed, "{second}\n{policy}");
    }
}

#[test]
fn common_directives_have_their_keys() {
    for (server, expected) in [
        (
            "location / { proxy_pass http://app; proxy_read_timeout 7d; }",
            "idle_timeout = \"86400s\"",
        ),
        ("location / { proxy_pass http://[::1]:81; }", "host = \"[::1]:81\", redirects = true"),
        ("client_max_body_size 0; return 204;", "max_body_size = \"1024GiB\""),
        ("location / {\r\n    return 204;\r\n}\r\n", "status = 204"),
        ("client_max_body_size 100; return 204;", "max_body_size = \"100B\""),
        ("return 301 https://b.test$request_uri;", "host = \"b.test\", scheme = \"https\""),
        ("if ($scheme != https) { return 301 https://b.test$request_uri; }", "status = 301"),
        ("if ($https = '') { return 403; } return 204;", "status = 403"),
        ("listen 443 ssl; if ($scheme = https) { return 302 https://b.test/; }", "status = 302"),
        ("listen 443 ssl; return 204;", "tls = { secret = \"a-test-tls\" }"),
        ("listen 127.0.0.1:81; return 204;", "allow_clients = [\"127.0.0.0/8\", \"::1\"]"),
        ("location / { try_files $uri @a; } location @a { proxy_pass http://b; }", "to = \"b\""),
        (
            "location / { proxy_pass http://a; proxy_set_header X-User $b; }",
            "remove = [\"x-user\"]",
        ),
        ("default_type a/b; return 200 c;", "content-type = \"a/b\""),
        (
            "location / { if ($request_method = OPTIONS) { add_header X-A b; return 204; } }",
            "add = { x-a = \"b\" }",
        ),
        ("location /a { return 200 \"]\\n[site.b]\"; }", "body = "),
    ] {
        let (policy, notes) = import(server);
        assert!(policy.contains(expected) && notes.refused.is_empty(), "{policy}\n{notes:?}");
    }
}
