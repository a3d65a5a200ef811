//! Decides which headers the proxy forwards.
//!
//! All headers are forwarded except hop-by-hop fields (RFC 9110 §7.6.1), fields that only the mesh
//! or a trusted proxy may set, and other spellings that an application could mistake for one of
//! those.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::{StatusCode, Version};
use mesh_core::policy::EndUser;
use mesh_core::resource::is_forwarding_header;
use mesh_http::Interim;
use mesh_http::message::{Fields, Response, alias_of, is_hop_by_hop, name};
use mesh_telemetry::trace::TraceId;

use crate::container_sockets::NeighborPath;
use crate::error::{ERROR_HEADER, RULE_HEADER};

/// Carries the caller's identity to the application. Only the proxy sets it.
pub(crate) const CALLER: &str = "x-mesh-caller";

/// Carries the verified end user's subject to the application. Only the proxy sets it.
const USER: &str = "x-mesh-user";

/// Names the entry of `[service.NAME.users]` that accepted the user, because a subject is unique
/// only within its source.
const USER_SOURCE: &str = "x-mesh-user-source";

/// Marks a mirrored request, for logs and applications. Only the proxy sets it.
pub(crate) const MIRROR: &str = "x-mesh-mirror";

/// Marks a request or connection for a member of a cluster, which it reaches whatever its health.
/// The callee's agent removes it.
pub(crate) const MEMBER: &str = "x-mesh-member";

/// Makes a TCP stream a question whether its port is open. With the value `wait`, the response
/// waits a while for that.
pub(crate) const PROBE: &str = "x-mesh-probe";

/// Marks an attempt whose request an application may have seen before, so that meters count it
/// apart. The callee's agent removes it.
pub(crate) const RETRY: &str = "x-mesh-retry";

/// Identifies a request that may be retried or hedged, so that a meter can wait for its outcome.
pub(crate) const REQUEST_ID: &str = "x-mesh-request";

/// Tells the callee's agent the ID of such a request and the status that its caller got.
pub(crate) const OUTCOME: &str = "x-mesh-outcome";

/// Marks a mirrored request that another service's route has sent. The callee's agent removes it.
pub(crate) const FOREIGN_MIRROR: &str = "x-mesh-foreign-mirror";

/// Reports the application's processing time in microseconds to the caller's agent, which removes
/// it.
const APP_TIME: &str = "x-mesh-app-us";

/// Identifies the client connection that a request is bound to. The callee's agent removes it.
pub(crate) const CONNECTION_ID: &str = "x-mesh-connection";

/// Tells the callee's agent that the named client connection has closed.
pub(crate) const CONNECTION_CLOSED: &str = "x-mesh-connection-closed";

/// Gives both access logs the same id for a request without `traceparent`. The callee's agent
/// removes it.
pub(crate) const TRACE_ID: &str = "x-mesh-trace";

/// Carries the `Upgrade` header of a 101 response to the caller's agent.
const UPGRADED_TO: &str = "x-mesh-upgrade";

/// Names a header to which the caller's agent has added a secret.
pub(crate) const SECRET: &str = "x-mesh-secret";

/// Marks a request that has passed a site's login without a session. The callee's agent admits it
/// only by a rule that requires a user.
pub(crate) const USER_REQUIRED: &str = "x-mesh-user-required";

/// Carries the canonical path and query from before a rewrite, for forward-auth.
pub(crate) const ORIGINAL_TARGET: &str = "x-mesh-original-target";

/// The prefix of all fields that only the mesh may set.
const RESERVED: &[u8] = b"x-mesh-";

/// The metadata that the caller's agent attaches to a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Annotations {
    /// Whether this is a mirrored request.
    pub(crate) is_mirror: bool,
    /// Whether it has the `FOREIGN_MIRROR` header.
    pub(crate) is_foreign_mirror: bool,
    /// The value of the `REQUEST_ID` header.
    pub(crate) request: Option<u128>,
    /// Whether it has the `RETRY` header.
    pub(crate) is_retry: bool,
    /// Whether it has the `MEMBER` header.
    pub(crate) is_for_member: bool,
    /// The value of the field of a `NeighborPath`.
    pub(crate) neighbor: Option<Box<NeighborPath>>,
    /// Whether it has the `USER_REQUIRED` header.
    pub(crate) requires_user: bool,
    /// The value of the `ORIGINAL_TARGET` header, if the caller is a trusted proxy.
    pub(crate) original_target: Option<Box<[u8]>>,
    /// The values of the `SECRET` headers.
    pub(crate) secret_headers: Vec<Vec<u8>>,
    /// The value of the `CONNECTION_ID` header.
    pub(crate) connection: Option<u128>,
    /// The value of the `TRACE_ID` header.
    pub(crate) trace: Option<TraceId>,
}

/// Adds the application's processing time to a response.
pub(crate) fn set_app_time(fields: &mut Fields, duration: Duration) {
    fields.set_number(APP_TIME, u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
}

/// Reads the application's processing time, in microseconds, from a response of the callee's agent.
pub(crate) fn app_time_us(fields: &Fields) -> Option<u64> {
    str::from_utf8(fields.get(APP_TIME)?).ok()?.parse().ok()
}

/// Prepares request headers for the link. Host is sent as the authority. Forwarding headers are
/// kept, because the callee's agent decides which callers may set them.
pub(crate) fn from_caller(fields: &mut Fields) {
    let listed = connection_options(fields);
    // The only TE value that concerns the application is `trailers`, which describes what the
    // client accepts.
    let is_trailers = |token: &[u8]| token.trim_ascii().eq_ignore_ascii_case(b"trailers");
    let accepts_trailers = tokens(fields, name::TE).any(is_trailers);
    fields.retain(|name, _| {
        let is_per_hop = is_hop_by_hop(name) || listed.iter().any(|listed| **listed == *name);
        (!is_per_hop || accepts_trailers && name == b"te")
            && name != b"host"
            && !name.starts_with(RESERVED)
            && !is_reserved_alias(name)
    });
    if accepts_trailers {
        fields.set(name::TE, b"trailers");
    }
}

/// Lets the application respond to `Expect: 100-continue`. The proxy responds itself if the request
/// offers an `upgrade`, because it then reads the body first. HTTP/1.0 does not support the header
/// (RFC 9110 §10.1.1).
pub(crate) fn pass_expectation(
    fields: &mut Fields, version: Version, upgrade: &str, client: &dyn Interim,
) {
    if !fields.contains(name::EXPECT) {
        return;
    }
    if version == Version::HTTP_10 || !upgrade.is_empty() {
        fields.remove(name::EXPECT);
    } else {
        client.defer_continue();
    }
}

/// Prepares request headers for the application and adds the `caller` identity. `trusts_proxy` is
/// only called if there is a forwarding header.
pub(crate) fn to_app(
    fields: &mut Fields, caller: &str, trusts_proxy: impl Fn() -> bool,
) -> Annotations {
    let (mut annotations, mut is_trusted) = (Annotations::default(), None);
    fields.retain(|name, value| {
        if !name.starts_with(RESERVED) {
            let is_forged =
                is_forwarding_header(name) && !*is_trusted.get_or_insert_with(&trusts_proxy);
            return !is_forged
                && (!is_hop_by_hop(name) || name == b"te")
                && !is_reserved_alias(name);
        }
        if name == TRACE_ID.as_bytes() {
            annotations.trace = TraceId::parse(value);
        } else if name == CONNECTION_ID.as_bytes() {
            annotations.connection = connection_id(value);
        } else if name == REQUEST_ID.as_bytes() {
            annotations.request = connection_id(value);
        } else if name == NeighborPath::FIELD.as_bytes() {
            annotations.neighbor = NeighborPath::parse(value).map(Box::new);
        } else if name == SECRET.as_bytes() {
            annotations.secret_headers.push(value.to_vec());
        } else if name == ORIGINAL_TARGET.as_bytes()
            && *is_trusted.get_or_insert_with(&trusts_proxy)
        {
            annotations.original_target = Some(value.into());
        }
        annotations.requires_user |= name == USER_REQUIRED.as_bytes();
        annotations.is_retry |= name == RETRY.as_bytes();
        annotations.is_foreign_mirror |= name == FOREIGN_MIRROR.as_bytes();
        annotations.is_for_member |= name == MEMBER.as_bytes();
        annotations.is_mirror |= name == MIRROR.as_bytes();
        name == MIRROR.as_bytes()
    });
    fields.set(CALLER, caller.as_bytes());
    annotations
}

/// Names the verified `user` for the application.
pub(crate) fn set_user(fields: &mut Fields, user: &EndUser) {
    fields.set(USER, user.subject.as_bytes());
    if let Some(source) = user.sources.first() {
        fields.set(USER_SOURCE, source.as_str().as_bytes());
    }
}

/// Returns the client address in `fields`, which must have passed `to_app`. Only the last entry of
/// `X-Forwarded-For` comes from the trusted proxy; the client may have sent the others.
pub(crate) fn client_address(fields: &Fields) -> Option<IpAddr> {
    let last = str::from_utf8(tokens(fields, "x-forwarded-for").last()?.trim_ascii()).ok()?;
    let address =
        last.parse().or_else(|_| last.parse().map(|with_port: SocketAddr| with_port.ip()));
    Some(address.ok()?.to_canonical())
}

/// Parses the value of an `OUTCOME` header.
pub(crate) fn outcome(value: &[u8]) -> Option<(u128, StatusCode)> {
    let (id, status) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((connection_id(id.as_bytes())?, status.parse().ok()?))
}

/// Parses the value of a `CONNECTION_ID`, `CONNECTION_CLOSED` or `REQUEST_ID` header.
pub(crate) fn connection_id(value: &[u8]) -> Option<u128> {
    u128::from_str_radix(str::from_utf8(value).ok()?, 16).ok()
}

/// Returns whether an application could mistake `name` for one of the `hyphenated` names.
pub(crate) fn is_any_of(hyphenated: &[Vec<u8>], name: &[u8]) -> bool {
    let alias = alias_of(name);
    hyphenated.iter().any(|one| one == alias.as_deref().unwrap_or(name))
}

/// Adds the `Connection` header that HTTP/1.1 requires for the hop-by-hop fields of a request.
pub(crate) fn declare_hop_by_hop(fields: &mut Fields) {
    let options: &[u8] = match (fields.contains(name::UPGRADE), fields.contains(name::TE)) {
        (false, false) => return,
        (true, false) => b"Upgrade",
        (false, true) => b"TE",
        (true, true) => b"Upgrade, TE",
    };
    fields.set(name::CONNECTION, options);
}

/// Like `from_app`, for a 101 response, whose protocol must reach the client.
pub(crate) fn switching_from_app(fields: &mut Fields) {
    let chosen = fields.get_all(name::UPGRADE).collect::<Vec<_>>().join(&b", "[..]);
    from_app(fields);
    if let Err(error) = fields.append(UPGRADED_TO.as_bytes(), &chosen) {
        tracing::debug!(%error, "the Upgrade header of a 101 response is too large to forward");
    }
}

/// Like `prepare_response`, for a 101 response. Older agents do not name the protocol, in which
/// case it is the `offered` one.
pub(crate) fn switching_to_client(fields: &mut Fields, offered: &str) {
    let chosen = fields.get(UPGRADED_TO).unwrap_or(offered.as_bytes()).to_vec();
    prepare_response(fields);
    fields.set(name::CONNECTION, b"Upgrade");
    fields.set(name::UPGRADE, &chosen);
}

/// Prepares the headers of an application's response. The error headers that only a proxy may set
/// are removed.
pub(crate) fn from_app(fields: &mut Fields) {
    let is_proxy_header =
        |name: &[u8]| name == ERROR_HEADER.as_bytes() || name == RULE_HEADER.as_bytes();
    filter_response(fields, is_proxy_header);
}

/// Returns whether the client prefers a page to an error code, as a browser does.
pub(crate) fn accepts_html(fields: &Fields) -> bool {
    fields.get("accept").is_some_and(|types| types.starts_with(b"text/html"))
}

/// Passes the interim responses of an application to a client of this agent.
pub(crate) struct FromApp<'a>(pub(crate) &'a dyn Interim);

impl Interim for FromApp<'_> {
    fn send(&self, status: StatusCode, mut fields: Fields) {
        from_app(&mut fields);
        self.0.send(status, fields);
    }
}

/// Prepares response headers for the next hop.
pub(crate) fn prepare_response(fields: &mut Fields) {
    filter_response(fields, |_| false);
}

/// Returns the application's `Retry-After`, if it is given in seconds (RFC 9110 §10.2.3). A proxy's
/// `Retry-After` is ignored, because it concerns one caller and is no reason to keep others away.
pub(crate) fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let busy =
        matches!(response.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    if !busy || response.fields.contains(ERROR_HEADER) {
        return None;
    }
    let value = str::from_utf8(response.fields.get("retry-after")?).ok()?;
    let digits = value.bytes().all(|byte| byte.is_ascii_digit());
    value.parse().ok().filter(|_| digits).map(Duration::from_secs)
}

/// Removes the response headers that are never forwarded, and those for which `drops` returns
/// `true`.
fn filter_response(fields: &mut Fields, drops: impl Fn(&[u8]) -> bool) {
    let listed = connection_options(fields);
    fields.retain(|name, _| {
        !is_hop_by_hop(name)
            && !listed.iter().any(|listed| **listed == *name)
            && !name.starts_with(RESERVED)
            && !drops(name)
    });
}

/// Whether `name` is another spelling of a field that frames a message or that clients may not set.
fn is_reserved_alias(name: &[u8]) -> bool {
    alias_of(name).is_some_and(|alias| {
        is_hop_by_hop(&alias)
            || alias == b"content-length"
            || alias.starts_with(RESERVED)
            || is_forwarding_header(&alias)
    })
}

fn tokens<'a>(fields: &'a Fields, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    fields.get_all(name).flat_map(|value| value.split(|byte| *byte == b','))
}

/// Returns the fields that `Connection` lists, which are hop-by-hop too. `Host` and
/// `Content-Length` are exempt, because they determine a message's destination and length.
fn connection_options(fields: &Fields) -> Vec<Box<[u8]>> {
    let is_any = |token: &[u8], names: &[&str]| {
        names.iter().any(|name| token.eq_ignore_ascii_case(name.as_bytes()))
    };
    tokens(fields, name::CONNECTION)
        .map(<[u8]>::trim_ascii)
        // These are removed whether or not they are listed.
        .filter(|token| !is_any(token, &["", name::KEEP_ALIVE, name::UPGRADE]))
        .filter(|token| !is_any(token, &[name::HOST, name::CONTENT_LENGTH]))
        .map(|token| token.to_ascii_lowercase().into())
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> Fields {
        pairs.iter().copied().collect()
    }

    #[test]
    fn hop_by_hop_and_connection_listed_fields_are_removed() {
        let mut headers = map(&[
            ("connection", "close, X-Secret"),
            ("x-secret", "1"),
            ("close", "1"),
            ("te", "gzip"),
            ("upgrade", "h2c"),
            ("accept", "*/*"),
        ]);
        from_caller(&mut headers);
        assert_eq!(headers, map(&[("accept", "*/*")]));
    }

    #[test]
    fn application_cannot_set_proxy_error_headers() {
        let annotations = [("mesh-error", "denied"), ("mesh-rule", "x"), ("x-mesh-a", "1")];
        let mut headers = map(&annotations);
        from_app(&mut headers);
        assert_eq!(headers, map(&[]));
        let mut headers = map(&annotations);
        prepare_response(&mut headers);
        assert_eq!(headers, map(&annotations[..2]), "the callee's proxy can");
    }

    #[test]
    fn retry_after_is_only_read_from_application_responses() {
        let cases = [
            (429, "50", Some(50)),
            (503, "0", Some(0)),
            (200, "50", None),
            (503, "+5", None),
            (503, "", None),
            (503, "Fri, 31 Dec 1999 23:59:59 GMT", None),
            (503, "99999999999999999999", None),
        ];
        for (status, value, want) in cases {
            let mut response = Response::new(StatusCode::from_u16(status).unwrap(), ());
            response.fields = map(&[("retry-after", value)]);
            assert_eq!(retry_after(&response), want.map(Duration::from_secs), "{status} {value}");
            response.fields.set(ERROR_HEADER, b"limited");
            assert_eq!(retry_after(&response), None, "{status} {value} from a proxy");
        }
    }

    #[test]
    fn underscores_stay_unless_the_name_is_an_alias_of_a_reserved_one() {
        let kept = [
            ("user_id", "7"),
            ("x-amz-meta-my_key", "1"),
            ("a.b", "2"),
            ("expect", "100-continue"),
        ];
        let aliases = [
            "x_mesh_caller",
            "x-forwarded_for",
            "x.real.ip",
            "transfer_encoding",
            "content_length",
        ];
        let both = [&kept[..], &aliases.map(|name| (name, "x"))].concat();
        let mut headers = map(&both);
        from_caller(&mut headers);
        assert_eq!(headers, map(&kept));
        let mut headers = map(&both);
        to_app(&mut headers, "web", || true);
        assert_eq!(headers, map(&[&kept[..], &[(CALLER, "web")]].concat()));
    }

    #[test]
    fn client_address_is_the_last_forwarded_entry() {
        let cases = [
            ("10.0.0.1, 192.0.2.1", Some("192.0.2.1")),
            ("::ffff:192.0.2.1", Some("192.0.2.1")),
            ("[2001:db8::1]:443", Some("2001:db8::1")),
            ("10.0.0.1, unknown", None),
            ("10.0.0.1,", None),
        ];
        for (value, want) in cases {
            let headers = map(&[("x-forwarded-for", "10.0.0.2"), ("x-forwarded-for", value)]);
            assert_eq!(client_address(&headers), want.map(|want| want.parse().unwrap()), "{value}");
        }
    }

    #[test]
    fn caller_identity_cannot_be_spoofed() {
        let forwarding =
            [("x-forwarded-for", "1.2.3.4"), ("x-real-ip", "1.2.3.4"), ("forwarded", "for=a")];
        let claims = [(CALLER, "spiffe://td/dc/dc1/node/root"), ("x_mesh_caller", "x")];
        for (is_trusted, kept) in [(false, &[][..]), (true, &forwarding[..])] {
            let mut headers = map(&[&claims[..], &forwarding].concat());
            to_app(&mut headers, "web", || is_trusted);
            assert_eq!(headers, map(&[kept, &[(CALLER, "web")]].concat()));
        }
    }
}
