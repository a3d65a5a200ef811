//! Request validation and normalization: determines the host, path and method of a request before
//! it is routed.
//!
//! The HTTP codecs decide which bytes are valid and where a body ends. A request keeps the spelling
//! that its client chose, while policy sees its `Canonical` form.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Version};
use mesh_core::inspect::{Forward, Inspector, path_of, visible_path};
use mesh_core::name::ServiceName;
use mesh_core::path;
use mesh_core::resource::Protocol;
use mesh_core::route::RouteRequest;
use mesh_http::http1::OTHER_SCHEME;
use mesh_http::message::{Fields, Request, is_authority, name};
use percent_encoding::percent_decode_str;

use super::grpc;
use crate::error::RequestError;

/// The maximum length of a method name.
const METHOD_BYTES_MAX: usize = 32;

/// The target and authority of a validated request.
#[derive(Debug)]
pub(crate) struct ValidatedTarget {
    /// The path and the query, as sent.
    pub(crate) target: String,
    /// The host and optional port, as sent.
    pub(crate) authority: String,
    pub(crate) canonical: Canonical,
}

/// The path and authority as policy, logs and metrics see them. `None` means the same as the
/// original.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Canonical {
    /// `None` only if the path is canonical under every policy.
    path: Option<String>,
    authority: Option<String>,
}

impl Canonical {
    /// Computes the canonical form of a request for `target` on `authority`. Every path has a
    /// canonical form, at least for logging. A host that has none is rejected.
    pub(crate) fn new(target: &str, authority: &str) -> Result<Self, RequestError> {
        // An empty port is no port (RFC 3986 §3.2.3).
        let bare =
            authority.strip_suffix(':').filter(|host| host.ends_with(']') || !host.contains(':'));
        let (host, port) = path::host_and_port(bare.unwrap_or(authority))
            .map_err(|error| RequestError::BadRequest(format!("Host: {error}")))?;
        let is_same = |rest: &str| matches!(rest.as_bytes(), [] | [b':', b'1'..=b'9', ..]);
        let authority = match port {
            _ if authority.strip_prefix(&*host).is_some_and(is_same) => None,
            Some(port) => Some(format!("{host}:{port}")),
            None => Some(host.into_owned()),
        };
        let mut canonical = Self { path: None, authority };
        canonical.set_target(target);
        Ok(canonical)
    }

    /// Updates the canonical path after the request's target has changed.
    pub(crate) fn set_target(&mut self, target: &str) {
        let is_plain = path::is_plain(path_of(target)) && !target.contains('#');
        self.path = (!is_plain).then(|| visible_path(target).into_owned());
    }

    /// Resets the override after the request's authority has been replaced by a canonical one.
    pub(crate) fn clear_authority(&mut self) {
        self.authority = None;
    }

    /// Returns the canonical path of `target`, without its query.
    pub(crate) fn path<'a>(&'a self, target: &'a str) -> &'a str {
        self.path.as_deref().unwrap_or_else(|| path_of(target))
    }

    /// Returns the canonical authority, if it differs from the original.
    pub(crate) fn authority(&self) -> Option<&str> {
        self.authority.as_deref()
    }

    /// Returns whether the path is already canonical under every policy.
    pub(crate) fn has_plain_path(&self) -> bool {
        self.path.is_none()
    }

    /// Returns `target` with its path replaced by the canonical one.
    pub(crate) fn target(&self, target: &str) -> String {
        let query = target.get(path_of(target).len()..).unwrap_or_default();
        [self.path(target), query].concat()
    }
}

/// Validates the request line and host, or rejects the request with 400. Moves the target out of
/// the request.
///
/// On a port dedicated to one `service`, a request without a usable host goes to that service. Some
/// health checks send no host, and gRPC clients send their whole list of addresses.
pub(crate) fn validate_request<B>(
    request: &mut Request<B>, service: Option<&ServiceName>,
) -> Result<ValidatedTarget, RequestError> {
    let Request { method, target, version, fields, .. } = request;
    if !matches!(*version, Version::HTTP_10 | Version::HTTP_11 | Version::HTTP_2) {
        return Err(RequestError::BadRequest(
            "version is not HTTP/1.0, HTTP/1.1 or HTTP/2".to_owned(),
        ));
    }
    check_request_line(method, &target.path_and_query)?;
    let host = request_host(target.authority.as_deref(), *version, fields)?;
    let is_usable = || is_authority(host) && Canonical::new("/", host).is_ok();
    let authority = match service {
        Some(service) if host.is_empty() || grpc::is_grpc_content_type(fields) && !is_usable() => {
            service.as_str()
        }
        None if host.is_empty() => {
            return Err(RequestError::BadRequest("Host is missing".to_owned()));
        }
        Some(_) | None => host,
    };
    let canonical = Canonical::new(&target.path_and_query, authority)?;
    let authority = authority.to_owned();
    Ok(ValidatedTarget { target: std::mem::take(&mut target.path_and_query), authority, canonical })
}

/// Makes a request to a forward proxy name only the host of its URL (RFC 9112 §3.2.2). A `Host`
/// that means the same keeps its spelling, which a signature may cover. A user and a password in
/// the URL become `Authorization`, as in Squid.
pub(crate) fn follow_target<B>(Request { target, fields, .. }: &mut Request<B>) {
    let Some(authority) = &mut target.authority else { return };
    if let Some((login, host)) = authority.rsplit_once('@') {
        if !fields.contains(name::AUTHORIZATION) {
            let login = STANDARD.encode(Cow::from(percent_decode_str(login)));
            fields.set(name::AUTHORIZATION, format!("Basic {login}").as_bytes());
        }
        *authority = host.to_owned();
    }
    let host = fields.get(name::HOST).and_then(|host| str::from_utf8(host).ok());
    if !host.is_some_and(|host| is_same_origin(authority, host, fields)) {
        fields.set(name::HOST, authority.as_bytes());
    }
}

/// Returns whether `host` differs from the `authority` of an HTTP/1 request's URL only in spelling.
fn is_same_origin(authority: &str, host: &str, fields: &Fields) -> bool {
    let default_port = if fields.contains(OTHER_SCHEME) { 443 } else { 80 };
    let [one, other] = [authority, host].map(|text| {
        path::host_and_port(text)
            .ok()
            .map(|(name, port)| (name, port.map_or(default_port, u16::from)))
    });
    one.is_some() && one == other
}

/// Rejects methods and targets that are never forwarded to any service.
pub(crate) fn check_request_line(method: &Method, target: &str) -> Result<(), RequestError> {
    let name = method.as_str();
    let reason = if name.eq_ignore_ascii_case("CONNECT") {
        "CONNECT is not served here"
    } else if name.len() > METHOD_BYTES_MAX {
        "method has more than 32 characters"
    } else if name.eq_ignore_ascii_case("HEAD") && *method != Method::HEAD {
        // The application and the proxy could disagree on whether the response has a body.
        "method HEAD must be in upper case"
    } else if !target.starts_with('/') && (target != "*" || *method != Method::OPTIONS) {
        "path does not start with '/'"
    } else {
        return Ok(());
    };
    Err(RequestError::BadRequest(reason.to_owned()))
}

/// Returns whether a request needs `check_spelling`. Almost no request does.
pub(crate) fn needs_spelling_check(method: &Method, canonical: &Canonical) -> bool {
    !canonical.has_plain_path() || !is_plain_method(method.as_str())
}

/// Decides which spelling of the path in `target` to forward under the policy of `inspector`.
/// Rejects a spelling that could bypass that policy.
pub(crate) fn check_spelling(
    inspector: &Inspector<'_>, target: &str, request: &RouteRequest<'_>,
) -> Result<Forward, RequestError> {
    if !is_plain_method(request.http.method) && inspector.inspects_methods() {
        let error = "method must be upper-case letters, because policy matches on methods";
        return Err(RequestError::BadRequest(error.to_owned()));
    }
    inspector.forward(target, request).map_err(|error| RequestError::BadRequest(error.to_string()))
}

/// The host of a canonical `authority`, without its port.
pub(crate) fn host_of(authority: &str) -> Cow<'_, str> {
    path::canonical_host(authority).unwrap_or(Cow::Borrowed(authority))
}

/// Returns the canonical host of a CONNECT request.
///
/// The target must be exactly a host and a port (RFC 9112 §3.2.3). `Host` is ignored.
pub(crate) fn connect_target_host<B>(request: &Request<B>) -> Result<(String, u16), RequestError> {
    let Request { target, fields, .. } = request;
    let bad = |error: &str| RequestError::BadRequest(error.to_owned());
    if fields.contains(name::CONTENT_LENGTH) || fields.contains(name::TRANSFER_ENCODING) {
        return Err(bad("CONNECT has a body"));
    }
    let target = target.authority.as_deref().filter(|_| target.path_and_query.is_empty());
    let target = target.ok_or_else(|| bad("CONNECT is not for HOST:PORT"))?;
    match path::host_and_port(target) {
        Ok((host, Some(port))) => Ok((host.into_owned(), port.get())),
        Ok((_, None)) => Err(bad("CONNECT is not for HOST:PORT")),
        Err(error) => Err(RequestError::BadRequest(format!("Host: {error}"))),
    }
}

/// Returns whether `method` is one that a policy rule can name.
pub(crate) fn is_plain_method(method: &str) -> bool {
    method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-')
}

/// Returns the host that a request names, or an empty string. There must be at most one Host
/// header, and it must match the target's authority (RFC 9112 §3.2).
fn request_host<'a>(
    target: Option<&'a str>, version: Version, fields: &'a Fields,
) -> Result<&'a str, RequestError> {
    let bad = |reason: &str| RequestError::BadRequest(reason.to_owned());
    let mut hosts = fields.get_all(name::HOST);
    let (first, second) = (hosts.next(), hosts.next());
    if second.is_some() {
        return Err(bad("Host is given more than once"));
    }
    let host = match first {
        Some(value) => Some(str::from_utf8(value).map_err(|_| bad("Host is not ASCII"))?),
        None if version == Version::HTTP_10 => None,
        // HTTP/2 uses `:authority` instead (RFC 9113 §8.3.1).
        None if version == Version::HTTP_2 => None,
        None => return Err(bad("Host is missing")),
    };
    if let (Some(target), Some(host)) = (target, host)
        && !target.eq_ignore_ascii_case(host)
    {
        let is_same = version < Version::HTTP_2 && is_same_origin(target, host, fields);
        return is_same
            .then_some(host)
            .ok_or_else(|| bad("Host differs from the request target's"));
    }
    Ok(target.or(host).unwrap_or_default())
}

/// A request that passed normalization.
#[cfg(feature = "fuzzing")]
#[derive(Debug)]
pub struct Admitted {
    /// The path that is matched, authorized, logged and forwarded.
    pub path: String,
    /// The path with its query.
    pub path_and_query: String,
    /// The host used for routing.
    pub host: String,
    /// The value forwarded as Host.
    pub authority: String,
}

/// Returns the canonical form of a valid request, under a policy that matches on paths and methods.
#[cfg(feature = "fuzzing")]
pub fn fuzz_admit<B>(request: &Request<B>) -> Option<Admitted> {
    let mut copy = Request::new(request.method.clone(), request.target.clone(), ());
    (copy.version, copy.fields) = (request.version, request.fields.clone());
    let ValidatedTarget { target, authority, canonical } =
        validate_request(&mut copy, None).ok()?;
    path::canonical(path_of(&target)).ok().filter(|_| is_plain_method(request.method.as_str()))?;
    let authority = canonical.authority().map_or(authority, str::to_owned);
    Some(Admitted {
        path: canonical.path(&target).to_owned(),
        host: host_of(&authority).into_owned(),
        path_and_query: canonical.target(&target),
        authority,
    })
}

/// Checks that a service with the `declared` protocol accepts an HTTP or gRPC request. Whether the
/// client used HTTP/1.1 or HTTP/2 is irrelevant, because the agent terminates that connection.
pub(crate) fn check_protocol(
    service: &ServiceName, declared: Protocol, is_grpc: bool,
) -> Result<(), RequestError> {
    match (declared, is_grpc) {
        (Protocol::Http, false) | (Protocol::Http2, _) | (Protocol::Grpc, true) => Ok(()),
        (Protocol::Tcp | Protocol::Http, true) => Err(protocol_mismatch(service, declared, "grpc")),
        (Protocol::Tcp | Protocol::Grpc, false) => {
            Err(protocol_mismatch(service, declared, "http"))
        }
    }
}

/// Builds the error for a mismatch between the service's declared protocol and the one received.
pub(crate) fn protocol_mismatch(
    service: &ServiceName, declared: Protocol, found: &'static str,
) -> RequestError {
    RequestError::Protocol { service: service.to_string(), declared: declared.as_str(), found }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_http::message::Target;

    use super::*;

    fn request(method: &str, target: &str, pairs: &[(&str, &str)]) -> Request<()> {
        let target = match target.strip_prefix("http://").and_then(|rest| rest.split_once('/')) {
            Some((host, path)) => {
                Target { authority: Some(host.to_owned()), path_and_query: format!("/{path}") }
            }
            None => Target::path(target),
        };
        let mut request = Request::new(method.parse().unwrap(), target, ());
        request.fields = pairs.iter().copied().collect();
        request
    }

    fn get(target: &str, pairs: &[(&str, &str)]) -> Result<ValidatedTarget, RequestError> {
        validate_request(&mut request("GET", target, pairs), None)
    }

    #[test]
    fn request_keeps_spelling_while_policy_sees_canonical_form() {
        let admitted = get("/a/./b//c?x=\"<1>\"", &[("host", "Orders.mesh:80")]).unwrap();
        let ValidatedTarget { target, authority, canonical } = admitted;
        assert_eq!((&*target, &*authority), ("/a/./b//c?x=\"<1>\"", "Orders.mesh:80"));
        assert_eq!(canonical.path(&target), "/a/b/c");
        assert_eq!(canonical.target(&target), "/a/b/c?x=\"<1>\"");
        assert_eq!(canonical.authority(), Some("orders.mesh:80"));
    }

    #[test]
    fn an_ambiguous_host_is_rejected() {
        let host = ("host", "orders");
        type Case<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);
        let cases: &[Case<'_>] = &[
            ("no host", "/", &[]),
            ("empty host", "/", &[("host", "")]),
            ("two hosts", "/", &[host, ("host", "orders")]),
            ("absolute target differs", "http://a/", &[host]),
            ("user information", "/", &[("host", "a@orders")]),
            ("host with a path", "/", &[("host", "a/../b")]),
        ];
        for (name, target, pairs) in cases {
            let got = get(target, pairs);
            assert!(matches!(got, Err(RequestError::BadRequest(_))), "case: {name}: {got:?}");
        }
    }

    #[test]
    fn explicit_port_accepts_any_grpc_authority() {
        let service = "orders".parse().unwrap();
        let grpc = ("content-type", "application/grpc");
        let cases = [
            ("127.0.0.1:9003,127.0.0.1:9004", "orders"),
            ("#initially=[127.0.0.1:2379]", "orders"),
            ("", "orders"),
            ("Other.example:443", "Other.example:443"),
        ];
        for (host, forwarded) in cases {
            let mut call = request("POST", "/a.B/C", &[("host", host), grpc]);
            assert_eq!(validate_request(&mut call, Some(&service)).unwrap().authority, forwarded);
        }
    }

    #[test]
    fn only_connect_misspelled_head_and_long_methods_are_rejected() {
        let (longest, longer) = ("A".repeat(32), "A".repeat(33));
        let admitted = ["get", "G3T", "VERSION-CONTROL", "HEAD", &longest];
        let rejected = ["CONNECT", "connect", "Head", &longer];
        let is_admitted =
            |method| validate_request(&mut request(method, "/", &[("host", "a")]), None).is_ok();
        assert!(admitted.into_iter().all(is_admitted));
        assert!(!rejected.into_iter().any(is_admitted));
        assert!(validate_request(&mut request("OPTIONS", "*", &[("host", "a")]), None).is_ok());
        assert!(get("*", &[("host", "a")]).is_err());
    }

    #[test]
    fn host_is_canonicalized_for_policy() {
        let cases = [
            ("orders:80", None),
            ("10.0.0.1:8080", None),
            ("ORDERS", Some("orders")),
            ("orders:", Some("orders")),
            ("orders.mesh.", Some("orders.mesh")),
            ("orders:0080", Some("orders:80")),
            ("Orders.:0080", Some("orders:80")),
            ("[0::1]:80", Some("[::1]:80")),
        ];
        for (host, canonical) in cases {
            assert_eq!(get("/", &[("host", host)]).unwrap().canonical.authority(), canonical);
        }
    }
}
