//! Protects the dashboard from other web sites.
//!
//! The `Host` check stops DNS rebinding, the `Origin` check stops cross-site requests, and the
//! response headers stop framing and injected scripts.

use std::net::IpAddr;

use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, header};

use super::rejection::Rejection;

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; object-src 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// The names under which the dashboard is served. Any port is accepted, because tunnels and
/// reverse proxies change it.
#[derive(Debug)]
pub(super) enum AllowedHosts {
    /// `localhost` and loopback addresses, over HTTP.
    Loopback,
    /// These names or addresses, over HTTPS.
    Named(Vec<String>),
}

impl AllowedHosts {
    /// Checks that the request names an allowed host, and comes from no other origin.
    pub(super) fn check(&self, request: &Parts) -> Result<(), Rejection> {
        let authority = request_authority(request).ok_or(Rejection::Host)?;
        if !self.contains(authority.host().trim_matches(['[', ']'])) {
            return Err(Rejection::Host);
        }
        let (scheme, default_port) = match self {
            Self::Loopback => ("http", ":80"),
            Self::Named(_) => ("https", ":443"),
        };
        // An origin omits the default port (RFC 6454 §6.2).
        let authority = authority.as_str();
        let own =
            format!("{scheme}://{}", authority.strip_suffix(default_port).unwrap_or(authority));
        let is_own = |origin: &HeaderValue| origin.as_bytes().eq_ignore_ascii_case(own.as_bytes());
        let is_same_origin = request.headers.get_all(header::ORIGIN).iter().all(is_own);
        if is_same_origin { Ok(()) } else { Err(Rejection::Origin) }
    }

    fn contains(&self, host: &str) -> bool {
        match self {
            Self::Loopback => {
                host.eq_ignore_ascii_case("localhost")
                    || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
            }
            Self::Named(names) => names.iter().any(|name| name.eq_ignore_ascii_case(host)),
        }
    }
}

/// Returns the authority of the request, unless its target and `Host` headers disagree.
fn request_authority(request: &Parts) -> Option<Authority> {
    let target = request.uri.authority().map(|authority| authority.as_str().as_bytes());
    let hosts = request.headers.get_all(header::HOST).into_iter().map(HeaderValue::as_bytes);
    let mut all = target.into_iter().chain(hosts);
    let first = all.next().filter(|first| !first.contains(&b'@'))?;
    if all.all(|other| other == first) { Authority::try_from(first).ok() } else { None }
}

/// Adds the headers that every response has. Only assets may be cached.
pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn check(hosts: &AllowedHosts, target: &str, host: &str, origin: &str) -> Option<Rejection> {
        let mut request = Request::get(target);
        for (name, value) in [("host", host), ("origin", origin)] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        hosts.check(&request.body(()).unwrap().into_parts().0).err()
    }

    #[test]
    fn loopback_accepts_only_its_own_host_and_origin() {
        let cases = [
            ("127.0.0.1:7310", "", None),
            ("LOCALHOST:9000", "http://localhost:9000", None),
            ("[::1]:7310", "http://[::1]:7310", None),
            ("", "", Some(Rejection::Host)),
            ("other.example:7310", "http://other.example:7310", Some(Rejection::Host)),
            ("127.0.0.1.example", "", Some(Rejection::Host)),
            ("other.example@localhost", "", Some(Rejection::Host)),
            ("127.0.0.1:7310", "http://127.0.0.1:8080", Some(Rejection::Origin)),
            ("127.0.0.1:7310", "null", Some(Rejection::Origin)),
        ];
        for (host, origin, want) in cases {
            assert_eq!(check(&AllowedHosts::Loopback, "/", host, origin), want, "{host} {origin}");
        }
    }

    #[test]
    fn named_hosts_need_https_origins() {
        let hosts = AllowedHosts::Named(vec!["mesh.example".to_owned()]);
        let cases = [
            ("/", "mesh.example:443", "https://mesh.example", None),
            ("https://mesh.example:7310/", "", "https://mesh.example:7310", None),
            ("https://mesh.example/", "other.example", "", Some(Rejection::Host)),
            ("/", "localhost", "", Some(Rejection::Host)),
            ("/", "mesh.example", "http://mesh.example", Some(Rejection::Origin)),
        ];
        for (target, host, origin, want) in cases {
            assert_eq!(check(&hosts, target, host, origin), want, "{target} {host} {origin}");
        }
    }
}
