//! Messages of HTTP as the proxy holds them, whatever they came by and go on with: HTTP/1.1,
//! HTTP/2 or a link.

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

use crate::http1::Upgrade;

/// A request.
#[derive(Clone, Debug)]
pub struct Request<B> {
    /// As it came.
    pub method: Method,
    /// What it is for.
    pub target: Target,
    /// By which version it came.
    pub version: Version,
    /// Its header.
    pub fields: Fields,
    /// The protocol that the connection is to leave HTTP for.
    pub upgrade: Option<Upgrade>,
    /// Its body.
    pub body: B,
}

/// The target of a request, as the client sent it. A byte above ASCII is held as the character of the
/// same number (ISO 8859-1), so that a target in any encoding is forwarded unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The host, with its port, if it stands in the target.
    pub authority: Option<String>,
    /// The path and the query behind a `?`; `*` for all of a server.
    pub path_and_query: String,
}

/// An answer.
#[derive(Clone, Debug)]
pub struct Response<B> {
    /// From 100 to 999.
    pub status: StatusCode,
    /// Its header.
    pub fields: Fields,
    /// Its body.
    pub body: B,
}

impl Target {
    /// A path, and a query if there is one.
    pub fn path(path_and_query: impl Into<String>) -> Self {
        Self { authority: None, path_and_query: path_and_query.into() }
    }

    /// The bytes of a target as [`Self::path_and_query`] holds them.
    pub(crate) fn text_of(bytes: &[u8]) -> String {
        match str::from_utf8(bytes) {
            Ok(text) if text.is_ascii() => text.to_owned(),
            Ok(_) | Err(_) => bytes.iter().copied().map(char::from).collect(),
        }
    }

    /// The inverse of [`Self::text_of`].
    pub fn bytes_of(text: &str) -> Cow<'_, [u8]> {
        if text.is_ascii() {
            return Cow::Borrowed(text.as_bytes());
        }
        let latin1: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
        latin1.map_or(Cow::Borrowed(text.as_bytes()), Cow::Owned)
    }

    /// The path, and the query.
    pub fn parts(&self) -> (&str, Option<&str>) {
        match self.path_and_query.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (&self.path_and_query, None),
        }
    }
}

impl<B> Request<B> {
    /// A request of HTTP/1.1 without fields.
    pub fn new(method: Method, target: Target, body: B) -> Self {
        let (version, fields) = (Version::HTTP_11, Fields::new());
        Self { method, target, version, fields, upgrade: None, body }
    }

    /// The same with another body.
    pub fn map<T>(self, change: impl FnOnce(B) -> T) -> Request<T> {
        let Self { method, target, version, fields, upgrade, body } = self;
        Request { method, target, version, fields, upgrade, body: change(body) }
    }
}

impl<B> Response<B> {
    /// An answer without fields.
    pub const fn new(status: StatusCode, body: B) -> Self {
        Self { status, fields: Fields::new(), body }
    }

    /// The same with another body.
    pub fn map<T>(self, change: impl FnOnce(B) -> T) -> Response<T> {
        let Self { status, fields, body } = self;
        Response { status, fields, body: change(body) }
    }
}

/// A part of a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Some of its bytes.
    Data(Bytes),
    /// The fields behind it: nothing follows.
    Trailers(Fields),
}

/// A body, read part by part as it is asked for.
pub trait Body {
    /// Why one ends before its end.
    type Error: fmt::Display;

    /// The next part; none after the last.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, Self::Error>>>;

    /// Whether there surely is no further part.
    fn is_end(&self) -> bool;

    /// How many bytes are still to come, if that is known.
    fn length(&self) -> Option<u64>;

    /// Whether it ended because the call may not go on, which is no fault of who sent it.
    fn is_withdrawn(_error: &Self::Error) -> bool {
        false
    }
}
