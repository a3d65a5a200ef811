//! HTTP/1.1 protocol upgrades (RFC 9110 §7.8): what a client offers, and whether an application
//! accepted it.

use http::{Method, Version};
use mesh_core::resource::{is_http_upgrade, is_upgrade_protocol};

use crate::message::{Fields, name};
use crate::{Reject, UPGRADE_BODY_MAX};

/// A protocol whose handshake the proxy knows and checks. `offered_protocols` covers all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// RFC 6455.
    WebSocket,
}

impl Upgrade {
    /// Returns the upgrade that a request asks for. `bodiless` specifies that the request has no
    /// body.
    ///
    /// # Errors
    /// Rejects a WebSocket request with several `Upgrade` headers or with a body, because the point
    /// at which HTTP ends would be ambiguous.
    pub fn asked(
        method: &Method, version: Version, fields: &Fields, bodiless: bool,
    ) -> Result<Option<Self>, Reject> {
        // `Upgrade` has no meaning in HTTP/1.0, or without the `Connection` option (RFC 9110 §7.8).
        if version != Version::HTTP_11 || !has_upgrade_option(fields) {
            return Ok(None);
        }
        let Some(found) = tokens(fields, name::UPGRADE).find_map(Self::of) else {
            return Ok(None);
        };
        if fields.get_all(name::UPGRADE).nth(1).is_some() {
            return Err(Reject::bad("Upgrade is given more than once"));
        }
        if !bodiless {
            return Err(Reject::bad("a request with a body asks for another protocol"));
        }
        // RFC 6455 §4.1
        Ok((*method == Method::GET).then_some(found))
    }

    /// Looks up a protocol by name.
    pub fn named(name: &str) -> Option<Self> {
        Self::of(name.as_bytes())
    }

    /// Returns the protocol's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::WebSocket => "websocket",
        }
    }

    fn of(token: &[u8]) -> Option<Self> {
        token.eq_ignore_ascii_case(Self::WebSocket.as_str().as_bytes()).then_some(Self::WebSocket)
    }
}

/// Returns the protocols that a request offers to switch to and that can be tunnelled, as a list
/// for an `Upgrade` header. The list may be empty, since a server may ignore an offer (RFC 9110
/// §7.8).
///
/// An offer is ignored if the `length` of the body is unknown or above `UPGRADE_BODY_MAX`.
///
/// # Errors
/// Fails like `Upgrade::asked`, and if the list is too long for a link.
pub fn offered_protocols(
    method: &Method, version: Version, fields: &Fields, length: Option<u64>,
) -> Result<String, Reject> {
    if !fields.contains(name::UPGRADE) || version != Version::HTTP_11 || !has_upgrade_option(fields)
    {
        return Ok(String::new());
    }
    let is_websocket = Upgrade::asked(method, version, fields, length == Some(0))?.is_some();
    let can_tunnel = |protocol: &&str| {
        is_upgrade_protocol(protocol)
            && !is_http_upgrade(protocol)
            && (is_websocket || Upgrade::named(protocol).is_none())
            && length.is_some_and(|length| length <= UPGRADE_BODY_MAX)
    };
    let offered = protocols(fields).filter(can_tunnel).collect::<Vec<_>>().join(", ");
    if offered.len() > usize::from(u8::MAX) {
        return Err(Reject::bad("Upgrade lists more than 255 bytes of protocols"));
    }
    Ok(offered)
}

/// The protocols in the `Upgrade` header of a message. One that is not text is given as empty.
pub fn protocols(fields: &Fields) -> impl Iterator<Item = &str> {
    tokens(fields, name::UPGRADE).map(|token| str::from_utf8(token).unwrap_or_default())
}

/// Whether a 101 `response` switches to protocols that the `request` offered, and to no other.
pub(crate) fn is_accepted(request: &Fields, response: &Fields) -> bool {
    let was_offered =
        |chosen: &str| protocols(request).any(|offered| offered.eq_ignore_ascii_case(chosen));
    response.contains(name::UPGRADE)
        && protocols(response).all(was_offered)
        && has_upgrade_option(response)
}

/// Whether `Connection` has the option `upgrade`.
fn has_upgrade_option(fields: &Fields) -> bool {
    tokens(fields, name::CONNECTION).any(|token| token.eq_ignore_ascii_case(b"upgrade"))
}

/// Returns the elements of a list header, across all of its lines.
fn tokens<'a>(fields: &'a Fields, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
    fields.get_all(name).flat_map(|line| line.split(|b| *b == b',')).map(<[u8]>::trim_ascii)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn map(fields: &[(&str, &str)]) -> Fields {
        fields.iter().copied().collect()
    }

    type Lines<'a> = &'a [(&'static str, &'static str)];

    const CONNECTION: (&str, &str) = ("connection", "Upgrade");
    const WEBSOCKET: (&str, &str) = ("upgrade", "websocket");

    #[test]
    fn smuggling_only_websocket_upgrade_is_recognized() {
        let asked = Ok(Some(Upgrade::WebSocket));
        let cases: &[(Lines<'_>, Result<Option<Upgrade>, ()>)] = &[
            (&[CONNECTION, WEBSOCKET], asked),
            (&[("connection", "keep-alive, UPGRADE"), ("upgrade", "WebSocket")], asked),
            (&[("connection", "x"), ("connection", "upgrade"), WEBSOCKET], asked),
            (&[CONNECTION, ("upgrade", "h2c ,\twebsocket , x/1")], asked),
            (&[CONNECTION, ("upgrade", ",websocket,")], asked),
            (&[], Ok(None)),
            (&[WEBSOCKET], Ok(None)),
            (&[CONNECTION], Ok(None)),
            (&[("connection", "upgraded"), WEBSOCKET], Ok(None)),
            (&[("connection", "up, grade"), WEBSOCKET], Ok(None)),
            (&[("connection", "websocket"), WEBSOCKET], Ok(None)),
            (&[CONNECTION, ("upgrade", "h2c")], Ok(None)),
            (&[CONNECTION, ("upgrade", "TLS/1.0")], Ok(None)),
            (&[CONNECTION, ("upgrade", "websocket/13")], Ok(None)),
            (&[CONNECTION, ("upgrade", "websocket h2c")], Ok(None)),
            (&[CONNECTION, ("upgrade", "\"websocket\"")], Ok(None)),
            (&[CONNECTION, ("upgrade", "h2c"), ("upgrade", "x")], Ok(None)),
            (&[CONNECTION, WEBSOCKET, WEBSOCKET], Err(())),
            (&[CONNECTION, WEBSOCKET, ("upgrade", "h2c")], Err(())),
        ];
        for (fields, want) in cases {
            let got = Upgrade::asked(&Method::GET, Version::HTTP_11, &map(fields), true);
            assert_eq!(got.map_err(|_| ()), *want, "{fields:?}");
        }
    }

    #[test]
    fn websocket_requires_bodiless_http_1_1_get() {
        let whole = map(&[CONNECTION, WEBSOCKET]);
        let h2c = map(&[CONNECTION, ("upgrade", "h2c")]);
        let ask = |method: Method, version, headers: &Fields, bodiless| {
            Upgrade::asked(&method, version, headers, bodiless).map_err(|_| ())
        };
        let asked = Ok(Some(Upgrade::WebSocket));
        assert_eq!(ask(Method::GET, Version::HTTP_11, &whole, true), asked);
        for version in [Version::HTTP_10, Version::HTTP_2] {
            assert_eq!(ask(Method::GET, version, &whole, true), Ok(None));
        }
        for method in [Method::HEAD, Method::POST, Method::OPTIONS] {
            assert_eq!(ask(method, Version::HTTP_11, &whole, true), Ok(None));
        }
        assert_eq!(ask(Method::GET, Version::HTTP_11, &whole, false), Err(()));
        assert_eq!(ask(Method::POST, Version::HTTP_11, &whole, false), Err(()));
        // Some clients offer h2c with every request.
        assert_eq!(ask(Method::POST, Version::HTTP_11, &h2c, false), Ok(None));
    }

    #[test]
    fn only_offered_protocols_are_accepted() {
        let cases: &[(Lines<'_>, bool)] = &[
            (&[CONNECTION, WEBSOCKET], true),
            (&[("connection", "keep-alive,upgrade"), ("upgrade", "WEBSOCKET")], true),
            (&[WEBSOCKET], false),
            (&[CONNECTION], false),
            (&[("connection", "close"), WEBSOCKET], false),
            (&[CONNECTION, ("upgrade", "h2c")], false),
            (&[CONNECTION, ("upgrade", "websocket, h2c")], false),
            (&[CONNECTION, ("upgrade", "h2c, websocket")], false),
            (&[CONNECTION, WEBSOCKET, ("upgrade", "h2c")], false),
            (&[CONNECTION, ("upgrade", "websocket/13")], false),
            (&[CONNECTION, ("upgrade", "")], false),
        ];
        for (fields, want) in cases {
            assert_eq!(
                is_accepted(&map(&[("upgrade", "websocket")]), &map(fields)),
                *want,
                "{fields:?}"
            );
        }
        assert_eq!(Upgrade::named("WebSocket"), Some(Upgrade::WebSocket));
        assert_eq!((Upgrade::named("h2c"), Upgrade::named("")), (None, None));
    }
}
