//! Translates `proxy_pass` and what shapes a forwarded request, with nginx's defaults.

use std::collections::BTreeMap;

use mesh_core::policy::{Field, FieldName};
use serde_json::{Value, json};

use super::config::Directive;
use super::limits::Limits;
use super::notes::{Gap, Notes};
use super::patterns::{Paths, starting_with};
use super::route::Route;
use super::scope::Scope;

/// The service that stands for an nginx which keeps serving files and FastCGI.
pub(super) const FILES: &str = "files";
const KEEP_NGINX: &str = "make nginx listen only on loopback, and add `set_real_ip_from 127.0.0.1; \
    absolute_redirect off;`, or else its `allow` and `deny` take every client for 127.0.0.1";
const DAY_SECONDS: u64 = 86_400;
/// The longest `timeout`, and the default `idle_timeout` of a WebSocket.
const HOUR_SECONDS: u64 = 3_600;

/// The gateway sets these as nginx's usual lines do.
const SET_BY_GATEWAY: [&str; 7] = [
    "connection",
    "upgrade",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
];
/// The values of `proxy_set_header` that `client_headers` has.
const CLIENT_VALUES: [(&str, &str); 9] = [
    ("$remote_addr", "address"),
    ("$scheme", "scheme"),
    ("$https", "ssl"),
    ("$host", "host"),
    ("$http_host", "host"),
    ("$server_name", "host"),
    ("$server_port", "port"),
    ("$request_uri", "uri"),
    ("$remote_user", "user"),
];

/// What the locations of one site share.
pub(super) struct Forwarder<'a> {
    pub(super) site: &'a str,
    pub(super) has_tls: bool,
    /// By the address in `proxy_pass`, the service that is there. All sites share them.
    pub(super) services: &'a mut BTreeMap<String, String>,
    pub(super) limits: &'a mut Limits,
    pub(super) client_headers: BTreeMap<String, &'static str>,
    /// The keys that the site has, which its routes need not repeat.
    pub(super) site_keys: Value,
    pub(super) notes: &'a mut Notes,
}

impl Forwarder<'_> {
    /// Makes `route`, which has `paths`, pass its requests to the content of `location`.
    pub(super) fn forward(
        &mut self, mut route: Route, paths: &Paths, location: &Directive, scope: &Scope<'_>,
    ) -> Result<Route, Gap> {
        for (key, value) in body_keys(scope).as_object().into_iter().flatten() {
            if self.site_keys[key] != *value {
                route.keys[key] = value.clone();
            }
        }
        let asked = scope.get("proxy_read_timeout");
        let timeout = asked.and_then(|asked| seconds(asked.arg(0)));
        if let Some(asked) = asked.filter(|_| timeout.is_none_or(|seconds| seconds > HOUR_SECONDS))
        {
            self.notes.differs(asked, "check timeout, at most 1 h, and idle_timeout, at most 24 h");
        }
        let timeout = timeout.unwrap_or(60).min(DAY_SECONDS);
        route.keys["timeout"] = format!("{}s", timeout.min(HOUR_SECONDS)).into();
        route.keys["idle_timeout"] = (timeout > HOUR_SECONDS).then(|| format!("{timeout}s")).into();
        let Some(pass) = scope.own(&["proxy_pass"]).pop() else {
            self.notes
                .differs(location, &format!("nginx keeps serving this, as the service {FILES}"));
            self.notes.step(KEEP_NGINX);
            self.services.insert(FILES.to_owned(), FILES.to_owned());
            return Ok(route.with("to", FILES.into()));
        };
        let url = pass.arg(0).strip_prefix("http://").filter(|url| !url.contains('$'));
        let url =
            url.ok_or_else(|| Gap::new(pass, "route it to a service or an external service"))?;
        let (address, uri) = match url.strip_prefix("unix:") {
            Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
            None => url.split_at(url.find('/').unwrap_or(url.len())),
        };
        let service = self.service_at(address);
        self.limits.add(&mut route, &service, scope, self.notes)?;
        route.keys["to"] = service.into();
        if !uri.is_empty() && route.keys["rewrite"].is_null() {
            replace_prefix(&mut route, paths, uri);
        }
        let own_host = if address.starts_with('/') { "localhost" } else { address };
        route.keys["rewrite"]["host"] = own_host.to_lowercase().into();
        self.set_request_headers(&mut route, scope)?;
        self.set_response_headers(&mut route, scope);
        let rewrite = &route.keys["rewrite"];
        if !uri.is_empty() && rewrite["path"].is_string() && rewrite["redirects"] == true {
            self.notes.differs(pass, "redirects get the client's host, but keep their path");
        }
        if rewrite["path"].is_string() || rewrite["path_prefix"].is_string() {
            self.notes.differs(pass, "paths with %2F or ; get 400, unless you set path_allows");
        }
        Ok(route)
    }

    fn service_at(&mut self, address: &str) -> String {
        if let Some(known) = self.services.get(address) {
            return known.clone();
        }
        let host = address.split(':').next().unwrap_or_default();
        let is_name = host.starts_with(char::is_alphabetic) && host != "localhost";
        let name = unique_name(if is_name { host } else { self.site }, |name| {
            name == FILES || self.services.values().any(|known| known == name)
        });
        self.services.insert(address.to_owned(), name.clone());
        name
    }

    fn set_request_headers(&mut self, route: &mut Route, scope: &Scope<'_>) -> Result<(), Gap> {
        let mut removed = Vec::new();
        for header in scope.all(&["proxy_set_header"]) {
            let (name, value) = (header.arg(0).to_lowercase(), header.arg(1));
            let attribute = CLIENT_VALUES.iter().find(|(variable, _)| *variable == value);
            let is_passed = value.strip_prefix("$http_") == Some(&name.replace('-', "_"));
            match (name.as_str(), attribute) {
                ("host", _) => {
                    route.keys["rewrite"]["host"] = (!value.contains('$')).then_some(value).into();
                }
                _ if SET_BY_GATEWAY.contains(&name.as_str()) => {}
                ("x-forwarded-prefix", _) => route.keys["forwarded_prefix"] = value.into(),
                ("x-forwarded-ssl", _) => drop(self.client_headers.insert(name, "ssl")),
                ("x-forwarded-port", _) => drop(self.client_headers.insert(name, "port")),
                (_, Some((_, attribute))) if !name.contains('_') => {
                    if *self.client_headers.entry(name).or_insert(attribute) != *attribute {
                        return Err(Gap::new(header, "a site has one value for this header"));
                    }
                }
                _ if name.contains('_') => return Err(Gap::new(header, "policy cannot name it")),
                _ if name.parse::<FieldName>().is_err() => {
                    self.notes.differs(header, "the gateway removes or sets this header itself");
                }
                _ if is_passed => {}
                _ if value.is_empty() => removed.push(name),
                _ if value.contains('$') => {
                    self.notes
                        .differs(header, "the header is removed, so that no client can set it");
                    removed.push(name);
                }
                _ => route.keys["headers"]["request"]["set"][name] = value.into(),
            }
        }
        route.keys["headers"]["request"]["remove"] = removed.into();
        Ok(())
    }

    fn set_response_headers(&mut self, route: &mut Route, scope: &Scope<'_>) {
        self.add_headers(route, scope);
        let hidden = scope
            .all(&["proxy_hide_header"])
            .into_iter()
            .map(|header| header.arg(0).to_lowercase());
        route.keys["headers"]["response"]["remove"] = Vec::from_iter(hidden).into();
        let rewrite = &mut route.keys["rewrite"];
        let (has_host, has_prefix) =
            (rewrite["host"].is_string(), rewrite["path_prefix"].is_string());
        let mut asked = scope.all(&["proxy_redirect"]);
        asked.extend(scope.all(&["proxy_cookie_path"]));
        asked.retain(|directive| !matches!(directive.arg(0), "off" | "default"));
        // By default, nginx corrects only the URLs that have the application's own host.
        if has_prefix && !asked.is_empty() {
            rewrite["responses"] = true.into();
        } else if has_host && !scope.has("proxy_redirect", "off") {
            rewrite["redirects"] = true.into();
        }
        for directive in asked {
            self.notes.differs(directive, "the gateway undoes only the route's own rewrite");
        }
    }

    /// Translates `add_header`, and the `default_type` of a fixed response.
    pub(super) fn add_headers(&mut self, route: &mut Route, scope: &Scope<'_>) {
        if let Some(default) = scope.get("default_type")
            && route.keys["respond"]["body"].is_string()
        {
            route.keys["respond"]["headers"]["content-type"] = default.arg(0).into();
        }
        for header in scope.all(&["add_header"]) {
            let (name, value) = (header.arg(0).to_lowercase(), header.arg(1));
            if value.contains('$') || Field::new(&name, value).is_err() {
                self.notes.differs(header, "policy cannot hold this header");
                continue;
            }
            let added = &mut route.keys["headers"]["response"]["add"][name];
            *added =
                added.as_str().map_or(value.to_owned(), |first| format!("{first}, {value}")).into();
        }
    }
}

/// Returns the keys that a site and its routes both have.
pub(super) fn body_keys(scope: &Scope<'_>) -> Value {
    let size = scope.get("client_max_body_size").map_or("1m", |size| size.arg(0)).to_lowercase();
    let units = [("k", "KiB"), ("m", "MiB"), ("g", "GiB"), ("", "B")];
    let size = units.iter().find_map(|(unit, ours)| match size.strip_suffix(unit)? {
        "0" => Some("1024GiB".to_owned()),
        number => Some(format!("{number}{ours}")),
    });
    json!({
        "max_body_size": size,
        "buffer_requests": !scope.has("proxy_request_buffering", "off"),
        "buffer_responses": !scope.has("proxy_buffering", "off"),
    })
}

/// Returns a valid name like `text` that `is_taken` does not have.
pub(super) fn unique_name(text: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-").to_lowercase();
    name.truncate(40);
    let name = match name.trim_end_matches('-') {
        name if name.starts_with(char::is_alphabetic) => name.to_owned(),
        name => format!("site{name}"),
    };
    let mut all = [name.clone()].into_iter().chain((2..).map(|number| format!("{name}-{number}")));
    all.find(|name| !is_taken(name)).unwrap_or_default()
}

/// nginx puts the `uri` of `proxy_pass` in the place of what the location has matched.
fn replace_prefix(route: &mut Route, paths: &Paths, uri: &str) {
    match paths {
        Paths::Prefix(prefix) | Paths::Exact(prefix) if prefix == uri => {}
        Paths::Prefix(prefix) if prefix.ends_with('/') && uri.ends_with('/') => {
            route.keys["rewrite"]["path_prefix"] = uri.into();
        }
        Paths::Prefix(prefix) => {
            route.keys["match"] = starting_with(prefix, "(.*)");
            route.keys["rewrite"]["path"] = format!("{uri}$1").into();
        }
        Paths::Exact(_) | Paths::Regex(_) => route.keys["rewrite"]["path"] = uri.into(),
    }
}

fn seconds(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let units = [("", 1), ("s", 1), ("m", 60), ("h", 3_600), ("d", DAY_SECONDS)];
    number.parse::<u64>().ok()?.checked_mul(units.iter().find(|(name, _)| *name == unit)?.1)
}
