//! The ways in which an exchange can end badly.

use serde::{Deserialize, Serialize};

/// The highest gRPC status code.
const GRPC_CODE_MAX: u8 = 16;
/// How many groups the targets of redirects are hashed into.
const REDIRECT_CODES: u64 = 61;
/// UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];

/// A way for a request or a connection to end that a fault makes more common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum AttemptOutcome {
    /// A 3xx response other than 304.
    Redirect,
    /// A 4xx response.
    ClientError,
    /// A 5xx response.
    ServerError,
    /// A gRPC status other than OK.
    GrpcStatus,
    /// A timeout, or a reset before the response.
    NoResponse,
    /// The caller gave up before the response.
    Abandoned,
    /// There was no response for five seconds or more.
    Hanging,
    /// A response was reset.
    Reset,
    /// The instance closed a TCP connection or a WebSocket within a second.
    ClosedEarly,
    /// The caller closed a TCP connection within a second, after the instance had spoken last.
    ShortLived,
    /// The instance reset a TCP connection, or closed it while the caller waited.
    Dropped,
    /// An attempt did not reach its instance. Another instance may have been tried.
    Unreachable,
    /// No attempt of a request or connection reached an instance.
    ConnectFailed,
    /// There was no endpoint to try.
    NoEndpoint,
    /// A circuit breaker or a concurrency limit rejected it.
    CircuitOpen,
    /// Policy injected an error.
    InjectedFault,
    /// A rule or a rate limit rejected it.
    Denied,
    /// A successful response had no body. Only rollouts count this.
    NoContent,
    /// A pipelined TCP request stood behind others that had no reply yet. A client that publishes and
    /// subscribes on one connection can look the same.
    Backlogged,
    /// An outcome of a later release, which is ignored.
    #[serde(other)]
    Unknown,
}

impl AttemptOutcome {
    /// The status 429 from an application, and its code.
    pub const TOO_MANY_REQUESTS: (Self, u8) = (Self::ClientError, 30);
    /// A reset within a second, but after a reply. Only rollouts tell this from other early closes.
    pub const RESET_AFTER_REPLY: (Self, u8) = (Self::ClosedEarly, 1);

    /// Returns a redirect whose code tells most targets apart. A query, a port, an IP address and
    /// the IDs in a path do not count, because they differ between requests and instances.
    pub fn redirect_to(location: &str) -> (Self, u8) {
        let target = location.split(['?', '#']).next().unwrap_or_default();
        let (host, path) = match target.split_once("//") {
            Some((_, rest)) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None => ("", target),
        };
        let name = host.split(':').next().unwrap_or_default();
        let is_address = !name.ends_with(|last: char| last.is_ascii_alphabetic());
        let mut shape = if is_address { String::new() } else { name.to_ascii_lowercase() };
        crate::flow::template(path, None, &mut shape);
        (Self::Redirect, 1 + (crate::hash::fnv1a(shape.as_bytes()) % REDIRECT_CODES) as u8)
    }

    /// Returns the outcome of a response with the HTTP `status` and the `grpc` status, and its code.
    pub fn of_response(status: u16, grpc: Option<u8>) -> Option<(Self, u8)> {
        Some(match (status, grpc) {
            (304, _) | (..300, None | Some(0)) => return None,
            (..300, Some(code)) => (Self::GrpcStatus, code),
            (300..400, _) => (Self::Redirect, 0),
            (400..500, _) => (Self::ClientError, 0),
            (500.., _) => (Self::ServerError, 0),
        })
    }

    /// Returns its name in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Redirect => "redirect",
            Self::ClientError => "client_error",
            Self::ServerError => "server_error",
            Self::GrpcStatus => "grpc_status",
            Self::NoResponse => "no_response",
            Self::Abandoned => "abandoned",
            Self::Hanging => "hanging",
            Self::Reset => "reset",
            Self::ClosedEarly => "closed_early",
            Self::ShortLived => "short_lived",
            Self::Dropped => "dropped",
            Self::Unreachable => "unreachable",
            Self::ConnectFailed => "connect_failed",
            Self::NoEndpoint => "no_endpoint",
            Self::CircuitOpen => "circuit_open",
            Self::InjectedFault => "injected_fault",
            Self::Denied => "denied",
            Self::NoContent => "no_content",
            Self::Backlogged => "backlogged",
            Self::Unknown => "unknown",
        }
    }

    /// Returns whether it is a failure in every protocol. The others are usual in some.
    pub(crate) fn is_failure(self, code: u8) -> bool {
        match self {
            Self::GrpcStatus => GRPC_SERVER_ERRORS.contains(&code),
            Self::ServerError
            | Self::NoResponse
            | Self::Reset
            | Self::Unreachable
            | Self::ConnectFailed
            | Self::NoEndpoint
            | Self::CircuitOpen
            | Self::InjectedFault => true,
            Self::Redirect
            | Self::ClientError
            | Self::Abandoned
            | Self::Hanging
            | Self::ClosedEarly
            | Self::ShortLived
            | Self::Dropped
            | Self::Denied
            | Self::NoContent
            | Self::Backlogged
            | Self::Unknown => false,
        }
    }

    /// Returns whether the application may have refused the caller, or sent it to a login page.
    pub(crate) fn is_refusal(self, code: u8) -> bool {
        matches!(
            (self, code),
            (Self::ClientError, 2 | 4) | (Self::GrpcStatus, 7 | 16) | (Self::Redirect, _)
        )
    }

    /// Returns whether it is the premature end of a connection.
    pub(crate) fn is_close(self) -> bool {
        matches!(self, Self::ClosedEarly | Self::ShortLived | Self::Dropped)
    }

    /// Completes a sentence about several requests or connections.
    pub(crate) fn describe(self, code: u8) -> String {
        match self {
            Self::Redirect => "were redirected",
            Self::ClientError if code > 0 => {
                return format!("got a 4xx response ({})", 399 + u16::from(code));
            }
            Self::ClientError => "got a 4xx response",
            Self::ServerError => "got a 5xx response",
            Self::GrpcStatus => return format!("got the gRPC status {code}"),
            Self::NoResponse | Self::Unknown => "got no response",
            Self::Abandoned => "were given up by their callers",
            Self::Hanging => "hung for five seconds or more",
            Self::Reset => "were reset",
            Self::ClosedEarly | Self::ShortLived => "were closed at once",
            Self::Dropped => "were cut off",
            Self::Unreachable | Self::ConnectFailed => "could not connect",
            Self::NoEndpoint => "found no endpoint",
            Self::CircuitOpen => "were rejected by a circuit breaker",
            Self::InjectedFault => "got an injected fault",
            Self::Denied => "were denied or rate limited",
            Self::NoContent => "got an empty response",
            Self::Backlogged => "waited behind pipelined requests",
        }
        .to_owned()
    }
}

/// How often one outcome occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct OutcomeCount {
    /// The outcome.
    pub outcome: AttemptOutcome,
    /// The gRPC status. Where those are distinguished, a 4xx status minus 399, or the hash of a
    /// redirect's target. Otherwise 0.
    pub code: u8,
    /// The number of attempts.
    pub count: u64,
}

impl OutcomeCount {
    /// Adds `count` attempts with `outcome` to `all`, which stays short whatever is added.
    pub(crate) fn add_to(all: &mut Vec<Self>, (outcome, code): (AttemptOutcome, u8), count: u64) {
        let code = match outcome {
            AttemptOutcome::GrpcStatus => code.min(GRPC_CODE_MAX + 1),
            AttemptOutcome::ClientError if code <= AttemptOutcome::TOO_MANY_REQUESTS.1 => code,
            AttemptOutcome::Redirect if u64::from(code) <= REDIRECT_CODES => code,
            _ if (outcome, code) == AttemptOutcome::RESET_AFTER_REPLY => code,
            _ => 0,
        };
        match all.iter_mut().find(|known| (known.outcome, known.code) == (outcome, code)) {
            Some(known) => known.count = known.count.saturating_add(count),
            None if outcome == AttemptOutcome::Unknown => {}
            None => all.push(Self { outcome, code, count }),
        }
    }
}
