//! `[[meter.NAME]]` and `[[quota.NAME]]`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{EndUser, LimitKey, Mode, Origin};
use crate::name::{RuleName, ServiceName};
use crate::quantity::{SIZE_UNITS, scale_decimal, split_number};

/// Counts the usage of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Meter {
    /// The metered service.
    pub service: ServiceName,
    /// The meter's name within the service.
    pub name: RuleName,
    /// The keys by which usage is counted separately. Sorted, and starts with the identity.
    pub key: Vec<LimitKey>,
    /// What the usage costs.
    pub price: Option<Price>,
    /// Where it is defined.
    pub origin: Origin,
}

/// The prices of a meter, in billionths of the currency.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Price {
    /// An ISO 4217 code.
    pub currency: String,
    /// For a million requests or TCP connections.
    pub million_requests: u64,
    /// For a GiB in either direction.
    pub gib: u64,
}

impl Price {
    /// The number of price units in one unit of a currency.
    pub const SCALE: u64 = 1_000_000_000;

    /// Formats `billionths` as a decimal with two to nine places.
    pub fn format(billionths: u128) -> String {
        let scale = u128::from(Self::SCALE);
        let fraction = format!("{:09}", billionths % scale);
        format!("{}.{:0<2}", billionths / scale, fraction.trim_end_matches('0'))
    }

    pub(crate) fn is_currency(text: &str) -> bool {
        text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_uppercase())
    }
}

/// Limits the usage of a service per day or month.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsageQuota {
    /// The limited service.
    pub service: ServiceName,
    /// The quota's name within the service.
    pub name: RuleName,
    /// The keys that each have an allowance of their own. Sorted.
    pub key: Vec<LimitKey>,
    /// The claims that an end user must have for the quota to apply.
    pub claims: BTreeMap<String, String>,
    /// The allowance per period.
    pub limit: QuotaAmount,
    /// The length of a period.
    pub per: CalendarUnit,
    /// Whether requests beyond the allowance are rejected.
    pub mode: Mode,
    /// Whether requests are rejected while the servers are unreachable.
    pub fails_closed: bool,
    /// Where it is defined.
    pub origin: Origin,
}

impl UsageQuota {
    /// Returns whether the quota applies to the requests of `user`.
    pub fn applies_to(&self, user: Option<&EndUser>) -> bool {
        self.claims.iter().all(|(name, value)| {
            user.and_then(|user| user.claims.get(name)).is_some_and(|all| all.contains(value))
        })
    }
}

/// A day or a month in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum CalendarUnit {
    /// A day.
    Day,
    /// A month.
    Month,
}

impl CalendarUnit {
    /// Returns the name used in policy files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Day => "day",
            Self::Month => "month",
        }
    }
}

impl FromStr for CalendarUnit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = [Self::Day, Self::Month].into_iter().find(|unit| unit.as_str() == text);
        found.ok_or("expected day or month")
    }
}

/// What a quota counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum QuotaUnit {
    /// Requests, or TCP connections.
    Requests,
    /// Bytes in both directions.
    Bytes,
}

impl QuotaUnit {
    /// Returns the name used in policy files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Bytes => "bytes",
        }
    }
}

/// A number of requests such as `1000`, or a size such as `50GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaAmount {
    /// How many.
    pub count: u64,
    /// Of what.
    pub unit: QuotaUnit,
}

impl QuotaAmount {
    /// The largest integer that a rate-limit header can hold (RFC 9651 §3.3.1).
    pub const MAX: u64 = 999_999_999_999_999;
}

fn size_units() -> impl Iterator<Item = (&'static str, u64)> {
    [("TiB", 1 << 40)].into_iter().chain(SIZE_UNITS)
}

impl FromStr for QuotaAmount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (number, suffix) = split_number(text);
            let (count, unit) = if suffix.is_empty() {
                (number.parse().ok()?, QuotaUnit::Requests)
            } else {
                let (_, scale) = size_units().find(|(name, _)| *name == suffix)?;
                (scale_decimal(number, scale)?, QuotaUnit::Bytes)
            };
            (count <= Self::MAX).then_some(Self { count, unit })
        };
        parse().ok_or("expected a number of requests such as 1000, or a size such as 50GiB")
    }
}

impl fmt::Display for QuotaAmount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |(_, scale): &(&str, u64)| self.count.max(1).is_multiple_of(*scale);
        let size = size_units().find(fits).filter(|_| self.unit == QuotaUnit::Bytes);
        let (suffix, scale) = size.unwrap_or(("", 1));
        write!(f, "{}{suffix}", self.count / scale)
    }
}

/// The meters and quotas of one service, as agents receive them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metering {
    /// The meters.
    pub meters: Vec<Meter>,
    /// The quotas.
    pub quotas: Vec<UsageQuota>,
    /// The value of the `route` key for each route. It is the route's match, because positions
    /// change when a route is added.
    pub routes: Vec<String>,
}

impl Metering {
    /// Returns the service, unless there is neither a meter nor a quota.
    pub fn service(&self) -> Option<&ServiceName> {
        let of_meter = self.meters.first().map(|meter| &meter.service);
        of_meter.or_else(|| self.quotas.first().map(|quota| &quota.service))
    }

    /// Returns the request headers that usage is counted by.
    pub fn header_names(&self) -> impl Iterator<Item = &str> {
        let keys = self.meters.iter().flat_map(|meter| &meter.key);
        keys.chain(self.quotas.iter().flat_map(|quota| &quota.key)).filter_map(|key| match key {
            LimitKey::Header(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns whether a quota can reject requests.
    pub fn is_enforced(&self) -> bool {
        self.quotas.iter().any(|quota| quota.mode == Mode::Enforce)
    }
}
