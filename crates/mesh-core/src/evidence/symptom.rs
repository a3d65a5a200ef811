//! How the traffic of an edge, a route or an instance differs from what is usual.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{AttemptOutcome, Fact, Places};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

/// What a [`Monitor`](super::Monitor) sees now.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Symptoms {
    pub(crate) all: Vec<Symptom>,
    /// The services that have called others lately.
    pub(crate) callers: BTreeSet<String>,
    /// The edges to the services that have a symptom, and to all that those call.
    #[serde(default)]
    pub(crate) calls: Vec<Call>,
    #[serde(default)]
    pub(crate) places: Places,
    /// Sorted by kind, the gravest first.
    #[serde(default)]
    pub(crate) facts: Vec<Fact>,
}

/// An edge, whether or not it has a symptom.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) src: String,
    pub(crate) dst: ServiceName,
    pub(crate) is_tcp: bool,
    /// The usual exchanges per second.
    pub(crate) usual_rate: f64,
    /// When it last had traffic.
    pub(crate) active_at: UnixMillis,
    /// Whether the replies have changed in size although the requests have not, as error messages
    /// do.
    pub(crate) has_new_replies: bool,
}

/// One difference.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Symptom {
    /// The caller. It is empty for an instance.
    pub(crate) src: String,
    pub(crate) dst: ServiceName,
    /// The route that differs most, as a method and a path template.
    pub(crate) route: Option<String>,
    /// Whether the figures are those of that route alone.
    pub(crate) is_of_route: bool,
    /// The instance, if it is worse than its siblings and the figures are its own.
    pub(crate) instance: Option<(NodeName, InstanceId)>,
    pub(crate) is_tcp: bool,
    /// Whether flows show it, which have no past but include the callers of every release.
    pub(crate) is_of_flows: bool,
    pub(crate) change: Change,
    pub(crate) since: UnixMillis,
    /// Whether it is certain and has lasted. Otherwise it counts only if it explains one that is.
    pub(crate) is_firm: bool,
    /// The affected exchanges per second.
    pub(crate) rate: f64,
    /// The usual exchanges per second, or 0 without a past.
    pub(crate) usual_rate: f64,
    /// For silence, whether the edge is known for less than a day, so that this may be its first
    /// night.
    #[serde(default)]
    pub(crate) is_first_day: bool,
}

/// What differs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The `share` of exchanges ends badly, most often with `outcome` and `code`.
    Outcomes { outcome: AttemptOutcome, code: u8, share: f64, usual: Option<f64> },
    /// The `share` of exchanges is slow, and their median is `us` microseconds.
    Slow { share: f64, us: u64, usual_us: Option<u64> },
    /// Exchanges are `waiting`, and few end.
    Stuck { waiting: u64 },
    /// The caller gives up the `share` of exchanges after `us` microseconds, which they usually
    /// take.
    Impatient { share: f64, us: u64 },
    /// The rate is `factor` times the usual one.
    Surge { factor: f64 },
    /// A steady edge has no traffic.
    Silent,
}

impl Symptom {
    /// Returns a symptom of all traffic from `src` to `dst` that is not firm.
    pub(crate) fn new(src: &str, dst: &ServiceName, change: Change, since: UnixMillis) -> Self {
        Self {
            src: src.to_owned(),
            dst: dst.clone(),
            route: None,
            is_of_route: false,
            instance: None,
            is_tcp: false,
            is_of_flows: false,
            change,
            since,
            is_firm: false,
            rate: 0.0,
            usual_rate: 0.0,
            is_first_day: false,
        }
    }

    pub(crate) fn outcome(&self) -> Option<AttemptOutcome> {
        match self.change {
            Change::Outcomes { outcome, .. } => Some(outcome),
            _ => None,
        }
    }

    /// Returns the number of the cause that the agent's error code names, if it names one.
    pub(crate) fn named_cause(&self) -> Option<u8> {
        match self.change {
            Change::Outcomes { outcome: AttemptOutcome::Unknown, code: code @ 1.., .. } => {
                Some(code)
            }
            _ => None,
        }
    }

    /// Returns whether most of its exchanges end badly.
    pub(crate) fn mostly_fails(&self) -> bool {
        matches!(self.change, Change::Outcomes { share, .. } if share > 0.5)
    }

    /// Returns whether the replies are late, or so late that callers give up.
    pub(crate) fn is_delay(&self) -> bool {
        use AttemptOutcome::{Abandoned, Backlogged};
        matches!(self.change, Change::Slow { .. } | Change::Stuck { .. })
            || matches!(self.outcome(), Some(Abandoned | Backlogged))
    }

    /// Returns whether the application responds with errors, which no network can make it do.
    pub(crate) fn is_error_response(&self) -> bool {
        use AttemptOutcome::{ClientError, GrpcStatus, ServerError};
        matches!(self.outcome(), Some(ClientError | GrpcStatus | ServerError))
    }

    /// Returns whether the application blames the requests: for their credentials or their form.
    pub(crate) fn is_refusal(&self) -> bool {
        let Change::Outcomes { outcome, code, .. } = self.change else { return false };
        self.is_error_response()
            && !outcome.is_failure(code)
            && (outcome, code) != AttemptOutcome::TOO_MANY_REQUESTS
    }

    /// Returns whether the callee does badly. The other changes are the caller's.
    pub(crate) fn is_harm(&self) -> bool {
        !matches!(self.change, Change::Impatient { .. } | Change::Surge { .. } | Change::Silent)
    }
}

/// Formats a share as a percentage, with a decimal if it is small.
pub(crate) fn format_share(share: f64) -> String {
    let decimals = usize::from((0.0005..0.01).contains(&share));
    format!("{:.decimals$}%", share * 100.0)
}

/// Formats `us` microseconds with two digits or more.
pub(crate) fn format_time(us: u64) -> String {
    match us {
        ..10_000 => format!("{:.1} ms", us as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", us / 1000),
        1_000_000.. => format!("{:.1} s", us as f64 / 1e6),
    }
}
