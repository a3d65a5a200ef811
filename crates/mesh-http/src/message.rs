//! Protocol-independent HTTP messages. The proxy uses the same types whether a message arrives or
//! leaves over HTTP/1.1, HTTP/2 or a link.

mod fifo;
mod header_case;
mod headers;
pub(crate) mod upgrade;

use std::borrow::Cow;
use std::fmt;
use std::task::{Context, Poll};

use bytes::Bytes;
pub use fifo::Fifo;
pub(crate) use header_case::Style;
pub use headers::{
    FieldError, Fields, Iter, alias_of, hyphenated, is_authority, is_hop_by_hop, is_name, is_path,
    is_target, is_value, name, split,
};
use http::{Method, StatusCode, Version};
use upgrade::Upgrade;

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Request<B> {
    /// The request method, as received.
    pub method: Method,
    /// The request target.
    pub target: Target,
    /// The HTTP version that the request arrived with.
    pub version: Version,
    /// The request headers.
    pub fields: Fields,
    /// The protocol that the client wants to upgrade the connection to.
    pub upgrade: Option<Upgrade>,
    /// The request body.
    pub body: B,
}

/// The target of a request, as the client sent it. A byte above ASCII is held as the character of
/// the same number (ISO 8859-1), so that a target in any encoding is forwarded unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The host and optional port, if the target includes them.
    pub authority: Option<String>,
    /// The path and optional `?query`, or `*` for a server-wide request.
    pub path_and_query: String,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response<B> {
    /// The status code, from 100 to 999.
    pub status: StatusCode,
    /// The response headers.
    pub fields: Fields,
    /// The response body.
    pub body: B,
}

impl Target {
    /// Creates a target from a path and optional query.
    pub fn path(path_and_query: impl Into<String>) -> Self {
        Self { authority: None, path_and_query: path_and_query.into() }
    }

    /// Decodes the bytes of a target into the representation used by `path_and_query`.
    pub(crate) fn decode_latin1(bytes: &[u8]) -> String {
        match str::from_utf8(bytes) {
            Ok(text) if text.is_ascii() => text.to_owned(),
            Ok(_) | Err(_) => bytes.iter().copied().map(char::from).collect(),
        }
    }

    /// The inverse of `decode_latin1`.
    pub fn encode_latin1(text: &str) -> Cow<'_, [u8]> {
        if text.is_ascii() {
            return Cow::Borrowed(text.as_bytes());
        }
        let latin1: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
        latin1.map_or(Cow::Borrowed(text.as_bytes()), Cow::Owned)
    }

    /// Splits the target into its path and query.
    pub fn parts(&self) -> (&str, Option<&str>) {
        match self.path_and_query.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (&self.path_and_query, None),
        }
    }
}

impl<B> Request<B> {
    /// Creates an HTTP/1.1 request without headers.
    pub fn new(method: Method, target: Target, body: B) -> Self {
        let (version, fields) = (Version::HTTP_11, Fields::new());
        Self { method, target, version, fields, upgrade: None, body }
    }

    /// Transforms the body, keeping the rest of the request.
    pub fn map<T>(self, change: impl FnOnce(B) -> T) -> Request<T> {
        let Self { method, target, version, fields, upgrade, body } = self;
        Request { method, target, version, fields, upgrade, body: change(body) }
    }
}

impl<B> Response<B> {
    /// Creates a response without headers.
    pub const fn new(status: StatusCode, body: B) -> Self {
        Self { status, fields: Fields::new(), body }
    }

    /// Transforms the body, keeping the rest of the response.
    pub fn map<T>(self, change: impl FnOnce(B) -> T) -> Response<T> {
        let Self { status, fields, body } = self;
        Response { status, fields, body: change(body) }
    }
}

/// One piece of a body: a chunk of data or the trailers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A chunk of body data.
    Data(Bytes),
    /// The trailers, which are always the last part.
    Trailers(Fields),
}

/// A streaming body that is read part by part, on demand.
pub trait Body {
    /// The error returned when the body ends prematurely.
    type Error: fmt::Display;

    /// Polls for the next part. Returns `None` after the last one.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, Self::Error>>>;

    /// Returns `true` if the body is known to have no more parts.
    fn is_end(&self) -> bool;

    /// Returns the number of remaining bytes, if known.
    fn length(&self) -> Option<u64>;

    /// Returns whether `error` means that the request lost its authorization, which is not the
    /// sender's fault.
    fn is_withdrawn(_error: &Self::Error) -> bool {
        false
    }
}
