//! `[[limit.NAME]]`: the rate limits of a service.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::user::is_claim_name;
use super::{HeaderMatch, HttpMatch, Origin};
use crate::limits::RATE_COUNT_MAX;
use crate::name::{RuleName, ServiceName};
use crate::time::unit_millis;

/// The stable ID of a rate limit, such as `limit.orders/api`. Unnamed limits get a generated name,
/// as rules do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct LimitId {
    /// The destination service.
    pub service: ServiceName,
    /// The limit's name within the service.
    pub name: RuleName,
}

impl fmt::Display for LimitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "limit.{}/{}", self.service, self.name)
    }
}

/// A request rate such as `100/s`: 1 to 1,000,000 per second, minute or hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct Rate {
    count: u32,
    seconds: u32,
}

/// The error for an invalid rate limit ID, rate or key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLimit {
    /// Not an id.
    #[error("limit id is {0:?}, expected limit.SERVICE/NAME")]
    Id(String),
    /// Not a rate.
    #[error(
        "rate is {0:?}, expected a number from 1 to {RATE_COUNT_MAX} and a time: \"100/s\", \"30/m\" or \"5/h\""
    )]
    Rate(String),
    /// Not a key.
    #[error(
        "key is {0:?}, expected \"identity\", \"route\", \"user\", \"client\", \"claim:NAME\" or \"header:NAME\""
    )]
    Key(String),
}

impl FromStr for LimitId {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let parse = || {
            let (service, name) = text.strip_prefix("limit.")?.split_once('/')?;
            Some(Self { service: service.parse().ok()?, name: name.parse().ok()? })
        };
        parse().ok_or_else(|| InvalidLimit::Id(text.to_owned()))
    }
}

const RATE_UNITS: [(&str, u32); 3] = [("s", 1), ("m", 60), ("h", 3600)];

impl Rate {
    /// Returns the number of requests per period.
    pub fn count(self) -> u32 {
        self.count
    }

    /// Returns the length of the period, in seconds.
    pub fn seconds(self) -> u32 {
        self.seconds
    }

    /// Returns the rate in requests per second.
    pub fn per_second(self) -> f64 {
        f64::from(self.count) / f64::from(self.seconds)
    }
}

impl FromStr for Rate {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let parse = || {
            let (count, unit) = text.split_once('/')?;
            let millis = unit_millis(unit)?;
            let (_, seconds) =
                RATE_UNITS.iter().find(|(_, seconds)| u64::from(*seconds) * 1000 == millis)?;
            // The integer parser would accept `+1`.
            let digits = count.bytes().all(|byte| byte.is_ascii_digit());
            let count = count.parse().ok().filter(|_| digits)?;
            let rate = Self { count, seconds: *seconds };
            (1..=RATE_COUNT_MAX).contains(&count).then_some(rate)
        };
        parse().ok_or_else(|| InvalidLimit::Rate(text.to_owned()))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = RATE_UNITS.iter().find(|(_, seconds)| *seconds == self.seconds);
        write!(f, "{}/{}", self.count, unit.map_or("s", |(name, _)| name))
    }
}

/// A key by which a rate limit counts requests separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub enum LimitKey {
    /// The caller's identity.
    Identity,
    /// The service's own route that matches the request as it arrives.
    Route,
    /// All values of a request header, whose name is lowercase.
    Header(String),
    /// The verified end user.
    User,
    /// All values of a claim of the verified end user.
    Claim(String),
    /// The client address that a trusted proxy reported.
    Client,
}

impl LimitKey {
    /// Returns whether the key depends on the end user or the client address.
    pub fn needs_context(&self) -> bool {
        match self {
            Self::Identity | Self::Route | Self::Header(_) => false,
            Self::User | Self::Claim(_) | Self::Client => true,
        }
    }
}

impl FromStr for LimitKey {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let invalid = || InvalidLimit::Key(text.to_owned());
        if let Some(name) = text.strip_prefix("claim:").filter(|name| is_claim_name(name)) {
            return Ok(Self::Claim(name.to_owned()));
        }
        match text {
            "identity" => Ok(Self::Identity),
            "route" => Ok(Self::Route),
            "user" => Ok(Self::User),
            "client" => Ok(Self::Client),
            _ => {
                let name = text.strip_prefix("header:").ok_or_else(invalid)?.to_ascii_lowercase();
                HeaderMatch::new(&name, "").map(|m| Self::Header(m.name)).map_err(|_| invalid())
            }
        }
    }
}

impl fmt::Display for LimitKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Identity => f.write_str("identity"),
            Self::Route => f.write_str("route"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::User => f.write_str("user"),
            Self::Claim(name) => write!(f, "claim:{name}"),
            Self::Client => f.write_str("client"),
        }
    }
}

macro_rules! as_text {
    ($($type:ty),*) => {$(
        impl TryFrom<String> for $type {
            type Error = InvalidLimit;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    )*};
}

as_text!(LimitId, Rate, LimitKey);

/// The scope of a rate limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LimitScope"))]
pub enum LimitScope {
    /// Each host that runs the service has its own limit.
    #[default]
    Host,
    /// All hosts that run the service share one limit.
    Mesh(OnLoss),
}

/// What a host does when its lease on a share of a mesh-wide limit expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum OnLoss {
    /// It keeps its last share.
    #[default]
    Share,
    /// It stops limiting.
    Open,
    /// It rejects every request.
    Closed,
}

impl OnLoss {
    /// Returns the name used in policy files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Share => "share",
            Self::Open => "open",
            Self::Closed => "closed",
        }
    }
}

/// A rate limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Its stable id.
    pub id: LimitId,
    /// Whether the user named it; an unnamed limit prints without a name.
    pub named: bool,
    /// The sustained rate.
    pub rate: Rate,
    /// The burst size (1 to 1,000,000). Defaults to the rate's count.
    pub burst: Option<u32>,
    /// Whether the limit is per host or mesh-wide.
    pub scope: LimitScope,
    /// The keys by which requests are counted separately. If empty, all are counted together.
    pub key: Vec<LimitKey>,
    /// The requests that the limit applies to. Empty means every request and every connection.
    pub http: Vec<HttpMatch>,
    /// Where it is defined.
    pub origin: Origin,
}

impl Limit {
    /// Returns whether the limit inspects requests, and so requires an HTTP service.
    pub fn needs_http(&self) -> bool {
        let inspects_request = |key: &LimitKey| match key {
            LimitKey::Identity => false,
            LimitKey::Route
            | LimitKey::Header(_)
            | LimitKey::User
            | LimitKey::Claim(_)
            | LimitKey::Client => true,
        };
        !self.http.is_empty() || self.key.iter().any(inspects_request)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn rates_parse_count_and_unit() {
        for (text, per_second) in [("1/s", 1.0), ("1000000/s", 1e6), ("30/m", 0.5), ("36/h", 0.01)]
        {
            let rate: Rate = text.parse().unwrap();
            assert!((rate.per_second() - per_second).abs() < 1e-9, "{text}");
            assert_eq!(rate.to_string(), text);
        }
        for text in [
            "",
            "0/s",
            "1000001/s",
            "+1/s",
            "-1/s",
            "1",
            "1/",
            "/s",
            "1/d",
            "1/ms",
            "1/s ",
            "1.5/s",
        ] {
            assert_eq!(text.parse::<Rate>(), Err(InvalidLimit::Rate(text.to_owned())));
        }
    }

    #[test]
    fn keys_and_ids_round_trip() {
        for text in ["identity", "route", "header:x-user", "user", "client", "claim:orgId"] {
            assert_eq!(text.parse::<LimitKey>().unwrap().to_string(), text);
        }
        for text in ["", "header", "header:", "header:x user", "path", "Identity", "claim:"] {
            assert!(text.parse::<LimitKey>().is_err(), "{text}");
        }
        let id: LimitId = "limit.orders/api".parse().unwrap();
        assert_eq!(id.to_string(), "limit.orders/api");
        for text in ["orders/api", "limit.orders", "limit.orders/", "allow.orders/api"] {
            assert!(text.parse::<LimitId>().is_err(), "{text}");
        }
    }
}
