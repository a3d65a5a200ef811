//! `client_headers` of a site: request headers that describe the client.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::path::host_and_port;

/// What a header of `client_headers` carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClientAttribute {
    /// The client's IP address.
    Address,
    /// `https` or `http`.
    Scheme,
    /// `on` or `off`.
    Ssl,
    /// The requested host, without a port.
    Host,
    /// The port in the client's URL.
    Port,
    /// The path and the query, as sent.
    Uri,
    /// The user of `basic_auth` or the subject of the login.
    User,
    /// The value of a `Forwarded` header (RFC 7239).
    Forwarded,
}

/// What a gateway has observed of a request.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ClientRequest<'a> {
    /// The client's IP address.
    pub address: &'a str,
    /// Whether the client used HTTPS.
    pub is_https: bool,
    /// The canonical host, and the port if one was given.
    pub authority: &'a str,
    /// The path and the query.
    pub target: &'a str,
    /// The user, or empty.
    pub user: &'a str,
}

impl ClientAttribute {
    pub(super) const NAMES: [(&str, Self); 8] = [
        ("address", Self::Address),
        ("scheme", Self::Scheme),
        ("ssl", Self::Ssl),
        ("host", Self::Host),
        ("port", Self::Port),
        ("uri", Self::Uri),
        ("user", Self::User),
        ("forwarded", Self::Forwarded),
    ];

    /// Returns the value for `request`, if it has one.
    pub fn of(self, request: ClientRequest<'_>) -> Option<Cow<'_, str>> {
        let ClientRequest { address, is_https, authority, target, user } = request;
        let scheme = if is_https { "https" } else { "http" };
        let value: Cow<'_, str> = match self {
            Self::Address => address.into(),
            Self::Scheme => scheme.into(),
            Self::Ssl => if is_https { "on" } else { "off" }.into(),
            Self::Host => host_and_port(authority).ok()?.0,
            Self::Port => match host_and_port(authority).ok()?.1 {
                Some(port) => port.to_string().into(),
                None => if is_https { "443" } else { "80" }.into(),
            },
            Self::Uri => target.into(),
            Self::User => user.into(),
            Self::Forwarded if address.contains(':') => {
                format!("for=\"[{address}]\";host=\"{authority}\";proto={scheme}").into()
            }
            Self::Forwarded => format!("for={address};host=\"{authority}\";proto={scheme}").into(),
        };
        (!value.is_empty()).then_some(value)
    }
}
