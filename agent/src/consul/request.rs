//! Query parameters, bodies, replies and errors. Error messages start like Consul's.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mesh_core::name::Datacenter;
use mesh_core::time::parse_millis;
use mesh_net::client::{ClientError, ErrorKind};
use mesh_net::telemetry::Chain;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::time::timeout;

const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// A response other than an error.
#[derive(Default)]
pub(super) struct Reply {
    pub(super) body: Bytes,
    /// The value of `X-Consul-Index`, if the endpoint supports blocking.
    pub(super) index: Option<u64>,
    /// Whether the client's scope may have hidden results.
    pub(super) is_filtered: bool,
    /// The status. Some results that are no errors have another than 200.
    pub(super) status: StatusCode,
    /// Whether the body is the value of a key, and not JSON.
    pub(super) is_raw: bool,
}

impl From<Value> for Reply {
    fn from(value: Value) -> Self {
        Self { body: value.to_string().into(), ..Self::default() }
    }
}

/// A failed request. Its message is the response body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ConsulError {
    #[error("{0}")]
    Invalid(String),
    #[error("Permission denied: {0}")]
    Denied(String),
    #[error("{0}")]
    NotFound(String),
    /// Holds the result of a transaction.
    #[error("{0}")]
    Conflict(String),
    #[error("method {0} not allowed, expected {1}")]
    Method(http::Method, &'static str),
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    Busy(String),
    /// Holds the new path and query.
    #[error("Moved Permanently")]
    Moved(String),
    #[error("{0}")]
    Failed(String),
    #[error("{0} is not supported: this is a mesh agent, which serves a subset of Consul's API")]
    Unsupported(&'static str),
}

impl ConsulError {
    pub(super) fn of_servers(error: &ClientError) -> Self {
        let message =
            error.api().map_or_else(|| Chain(error).to_string(), |api| api.message.clone());
        match (error.api().map_or("", |api| api.code.as_str()), error.kind()) {
            ("forbidden", _) => Self::Denied(message),
            ("too_many" | "too_large", _) => Self::TooLarge(message),
            ("too_many_requests", _) => Self::Busy(message),
            ("invalid", _) => Self::Invalid(message),
            ("no_route" | "feature_level", _) => {
                Self::Unsupported("Until all control servers are upgraded, this request")
            }
            (_, ErrorKind::Unavailable) => Self::Failed(format!("No cluster leader: {message}")),
            _ => Self::Failed(message),
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Method(http::Method::OPTIONS, _) => StatusCode::OK,
            Self::Method(..) => StatusCode::METHOD_NOT_ALLOWED,
            Self::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Moved(_) => StatusCode::MOVED_PERMANENTLY,
            Self::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
        }
    }
}

pub(super) fn invalid<T>(message: impl Into<String>) -> Result<T, ConsulError> {
    Err(ConsulError::Invalid(message.into()))
}

/// The parameters of a query string. Unknown ones are ignored, as in Consul.
pub(super) struct Params(Vec<(String, String)>);

impl Params {
    pub(super) fn parse(query: &str) -> Result<Self, ConsulError> {
        let query = query.replace('+', " ");
        let pairs = query.split('&').map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((decode(key)?, decode(value)?))
        });
        pairs.collect::<Result<_, _>>().map(Self)
    }

    /// Sets `key`, unless the client has.
    pub(super) fn add_default(&mut self, key: &str, value: &str) {
        self.0.push((key.to_owned(), value.to_owned()));
    }

    /// Returns the parameters in Go's order, without a token.
    pub(super) fn sorted(&self) -> String {
        let shown = self.0.iter().filter(|(key, _)| key != "token");
        let mut pairs = Vec::from_iter(shown.map(|(key, value)| format!("{key}={value}")));
        pairs.sort();
        pairs.join("&")
    }

    pub(super) fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    pub(super) fn has(&self, key: &'static str) -> bool {
        self.all(key).next().is_some()
    }

    /// Returns the first value of `key`, unless it is empty.
    pub(super) fn get(&self, key: &'static str) -> Option<&str> {
        self.all(key).next().filter(|value| !value.is_empty())
    }

    /// Parses a boolean as Go does. A key without a value is true.
    pub(super) fn flag(&self, key: &'static str) -> Result<bool, ConsulError> {
        match self.all(key).next() {
            Some("" | "1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true),
            None | Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false),
            Some(_) => invalid(format!("Invalid value for ?{key}, expected true or false")),
        }
    }

    /// Parses a number, if `key` is there.
    pub(super) fn number(&self, key: &'static str) -> Result<Option<u64>, ConsulError> {
        let number = self.all(key).next().map(str::parse).transpose();
        let text = self.get(key).unwrap_or_default();
        number.or_else(|_| {
            invalid(format!(
                "strconv.ParseUint: parsing {text:?}: invalid syntax, expected a number in ?{key}"
            ))
        })
    }

    /// Returns the index that the client has seen, or 0, and how long it waits for another.
    pub(super) fn blocking(&self) -> Result<(u64, Duration), ConsulError> {
        let Ok(index) = self.get("index").map_or(Ok(0), str::parse) else {
            return invalid("Invalid index, expected the X-Consul-Index of an earlier response");
        };
        match self.get("wait").map_or(Some(0), parse_duration) {
            Some(0) => Ok((index, WAIT_DEFAULT)),
            Some(ms) => Ok((index, Duration::from_millis(ms).min(WAIT_MAX))),
            None => invalid("Invalid wait time, expected a duration such as 30s"),
        }
    }

    /// Returns the peer that `?peer` names, or `?dc` unless that is `datacenter`.
    pub(super) fn peer(&self, datacenter: &str) -> Option<&str> {
        let peer = self.get("peer").filter(|peer| *peer != "default");
        peer.or(self.get("dc").filter(|dc| *dc != datacenter))
    }

    /// Rejects parameters that would give a wrong answer if they were ignored. `peers` are those that the
    /// route can be asked about.
    pub(super) fn check_supported(
        &self, datacenter: &str, peers: &[Datacenter],
    ) -> Result<(), ConsulError> {
        let is_peer = |name: &str| peers.iter().any(|peer| peer.as_str() == name);
        if let Some(other) = self.get("dc").filter(|dc| *dc != datacenter && !is_peer(dc)) {
            let message = format!("No path to datacenter {other:?}, expected {datacenter:?}");
            return Err(ConsulError::Failed(message));
        }
        if let Some(other) = self.get("peer").filter(|peer| *peer != "default" && !is_peer(peer)) {
            return invalid(format!(
                "?peer is not supported here, or {other:?} is no peer: see `mesh peer list`"
            ));
        }
        if self.has("stale") && self.has("consistent") {
            return invalid("Cannot specify ?stale with ?consistent, conflicting semantics.");
        }
        let unsupported = ["ns", "partition", "sameness-group", "hash"];
        match unsupported.into_iter().find(|key| self.get(key).is_some_and(|it| it != "default")) {
            Some(key) => invalid(format!("?{key} is not supported: remove it")),
            None => Ok(()),
        }
    }
}

/// Decodes the percent escapes in a part of a URL.
pub(super) fn decode(text: &str) -> Result<String, ConsulError> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => invalid("Invalid URL, expected UTF-8"),
    }
}

/// Parses a Go duration into milliseconds, rounded up. Only 0 needs no unit.
pub(super) fn parse_duration(text: &str) -> Option<u64> {
    let fraction = [("ns", 1e-6), ("us", 1e-3), ("µs", 1e-3), ("ms", 1.0), ("s", 1e3)]
        .iter()
        .find_map(|(unit, scale)| {
            let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
            (0.0..1e15).contains(&number).then(|| (number * scale).ceil() as u64)
        });
    if text == "0" { Some(0) } else { parse_millis(text).or(fraction) }
}

/// Reads a request body of at most `max` bytes.
pub(super) async fn read_body(mut body: Incoming, max: usize) -> Result<Bytes, ConsulError> {
    let (mut kept, mut length) = (Vec::new(), 0);
    // An excess is read too, or the client could get a reset instead of the refusal.
    let read = async {
        while let Some(frame) = body.frame().await {
            let data = frame.ok()?.into_data().unwrap_or_default();
            length += data.len();
            kept.extend_from_slice(if length <= max { &data } else { &[] });
        }
        Some(())
    };
    match timeout(BODY_TIMEOUT, read).await {
        _ if length > max => Err(too_large(length, max)),
        Ok(Some(())) => Ok(kept.into()),
        Ok(None) | Err(_) => invalid("Request decode failed: the body is incomplete"),
    }
}

/// Terraform splits its state when it sees this text.
pub(super) fn too_large(bytes: usize, max: usize) -> ConsulError {
    ConsulError::TooLarge(format!("Request body({bytes} bytes) too large, max size: {max} bytes."))
}
