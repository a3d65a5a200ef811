//! `[[limit.NAME]]`: how often a service may be called.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{HeaderMatch, HttpMatch, Origin};
use crate::limits::RATE_COUNT_MAX;
use crate::name::{RuleName, ServiceName};

/// The stable id of a limit: `limit.orders/api`. Unnamed ones are named as rules are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct LimitId {
    /// The service called.
    pub service: ServiceName,
    /// The limit's name within the service.
    pub name: RuleName,
}

impl fmt::Display for LimitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "limit.{}/{}", self.service, self.name)
    }
}

/// How many calls in which time, such as `100/s`: 1 to 1,000,000 in a second, minute or hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct Rate {
    count: u32,
    seconds: u32,
}

/// A text that is no id, rate or key of a limit.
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
    #[error("key is {0:?}, expected \"identity\", \"route\" or \"header:NAME\" in lower case")]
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

const TIMES: [(&str, u32); 3] = [("s", 1), ("m", 60), ("h", 3600)];

impl Rate {
    /// How many calls ...
    pub fn count(self) -> u32 {
        self.count
    }

    /// ... in how many seconds.
    pub fn seconds(self) -> u32 {
        self.seconds
    }

    /// Calls in one second.
    pub fn per_second(self) -> f64 {
        f64::from(self.count) / f64::from(self.seconds)
    }
}

impl FromStr for Rate {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let parse = || {
            let (count, time) = text.split_once('/')?;
            let (_, seconds) = TIMES.iter().find(|(name, _)| *name == time)?;
            // `+1` is a number to the parser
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
        let time = TIMES.iter().find(|(_, seconds)| *seconds == self.seconds);
        write!(f, "{}/{}", self.count, time.map_or("s", |(name, _)| name))
    }
}

/// What calls are counted apart by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub enum LimitKey {
    /// The caller's identity.
    Identity,
    /// The service's own route that takes the request as it arrives.
    Route,
    /// All values of a request header; its name in lower case.
    Header(String),
}

impl FromStr for LimitKey {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        let invalid = || InvalidLimit::Key(text.to_owned());
        match text {
            "identity" => Ok(Self::Identity),
            "route" => Ok(Self::Route),
            _ => {
                let name = text.strip_prefix("header:").ok_or_else(invalid)?;
                HeaderMatch::new(name, "").map(|m| Self::Header(m.name)).map_err(|_| invalid())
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

/// Over what a limit holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LimitScope"))]
pub enum LimitScope {
    /// Each host that runs the service, by itself.
    #[default]
    Host,
    /// All hosts that run the service together.
    Mesh(OnLoss),
}

/// What holds on a host that no server gave a share of a limit for some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum OnLoss {
    /// Its last share goes on.
    #[default]
    Share,
    /// There is no limit.
    Open,
    /// Every call is refused.
    Closed,
}

impl OnLoss {
    /// As written in policy.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Share => "share",
            Self::Open => "open",
            Self::Closed => "closed",
        }
    }
}

/// One limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Its stable id.
    pub id: LimitId,
    /// Whether the user named it; an unnamed limit prints without a name.
    pub named: bool,
    /// How often.
    pub rate: Rate,
    /// How many calls may come at once (1 to 1,000,000); `None` is as many as the rate counts.
    pub burst: Option<u32>,
    /// Over what it holds.
    pub scope: LimitScope,
    /// What calls are counted apart by; empty counts all together.
    pub key: Vec<LimitKey>,
    /// Any of these requests; empty is every request and every connection.
    pub http: Vec<HttpMatch>,
    /// Where it stands.
    pub origin: Origin,
}

impl Limit {
    /// Whether it looks at requests, and so needs a service whose requests can be told apart.
    pub fn needs_http(&self) -> bool {
        let looks = |key: &LimitKey| match key {
            LimitKey::Identity => false,
            LimitKey::Route | LimitKey::Header(_) => true,
        };
        !self.http.is_empty() || self.key.iter().any(looks)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn rates_are_a_number_and_a_time() {
        for (text, per_second) in [("1/s", 1.0), ("1000000/s", 1e6), ("30/m", 0.5), ("36/h", 0.01)]
        {
            let rate: Rate = text.parse().unwrap();
            assert!((rate.per_second() - per_second).abs() < 1e-9, "{text}");
            assert_eq!(rate.to_string(), text);
        }
        for text in
            ["", "0/s", "1000001/s", "+1/s", "-1/s", "1", "1/", "/s", "1/d", "1/s ", "1.5/s"]
        {
            assert_eq!(text.parse::<Rate>(), Err(InvalidLimit::Rate(text.to_owned())));
        }
    }

    #[test]
    fn keys_and_ids_come_back_as_written() {
        for text in ["identity", "route", "header:x-user"] {
            assert_eq!(text.parse::<LimitKey>().unwrap().to_string(), text);
        }
        for text in ["", "header", "header:", "header:X-User", "path", "Identity"] {
            assert!(text.parse::<LimitKey>().is_err(), "{text}");
        }
        let id: LimitId = "limit.orders/api".parse().unwrap();
        assert_eq!(id.to_string(), "limit.orders/api");
        for text in ["orders/api", "limit.orders", "limit.orders/", "allow.orders/api"] {
            assert!(text.parse::<LimitId>().is_err(), "{text}");
        }
    }
}
