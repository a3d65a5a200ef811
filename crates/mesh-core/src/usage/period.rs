//! Calendar days and months.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::policy::CalendarUnit;
use crate::time::{UnixMillis, civil};

const DAY_MS: u64 = 86_400_000;
/// 9999-12-31, in days since 1970.
const LAST_DAY: u64 = 2_932_896;

/// A day such as `2026-11-22` or a month such as `2026-11`, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct Period {
    unit: CalendarUnit,
    /// In days since 1970.
    first_day: u64,
}

impl Period {
    /// Returns the day or month that contains `at`.
    pub fn containing(unit: CalendarUnit, at: UnixMillis) -> Self {
        let day = (at.0 / DAY_MS).min(LAST_DAY);
        match unit {
            CalendarUnit::Day => Self { unit, first_day: day },
            CalendarUnit::Month => Self { unit, first_day: day + 1 - civil(day).2 },
        }
    }

    /// Returns whether it is a day or a month.
    pub fn unit(self) -> CalendarUnit {
        self.unit
    }

    /// Returns the month that contains it.
    pub fn month(self) -> Self {
        Self::containing(CalendarUnit::Month, self.start())
    }

    /// Returns its first moment.
    pub fn start(self) -> UnixMillis {
        UnixMillis(self.first_day * DAY_MS)
    }

    /// Returns the first moment after it.
    pub fn end(self) -> UnixMillis {
        let days = match self.unit {
            CalendarUnit::Day => 1,
            CalendarUnit::Month => 32 - civil(self.first_day + 31).2,
        };
        self.start().plus(days * DAY_MS)
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (year, month, day) = civil(self.first_day);
        match self.unit {
            CalendarUnit::Day => write!(f, "{year}-{month:02}-{day:02}"),
            CalendarUnit::Month => write!(f, "{year}-{month:02}"),
        }
    }
}

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let mut numbers = text.split('-').map(|part| part.parse::<u16>().ok().map(u64::from));
            let months = (numbers.next()?? * 12 + numbers.next()??).checked_sub(1970 * 12 + 1)?;
            // 4,800 months have 146,097 days, so this is near the middle of the month.
            let middle = UnixMillis((months * 146_097 / 4_800 + 15) * DAY_MS);
            let month = Self::containing(CalendarUnit::Month, middle);
            let Some(day) = numbers.next() else { return Some(month) };
            let at = month.start().plus(day?.checked_sub(1)? * DAY_MS);
            Some(Self::containing(CalendarUnit::Day, at))
        };
        let period = parse().filter(|period| period.to_string() == text);
        period.ok_or("expected a day such as 2026-11-22, or a month such as 2026-11")
    }
}

impl TryFrom<String> for Period {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Period> for String {
    fn from(period: Period) -> Self {
        period.to_string()
    }
}
