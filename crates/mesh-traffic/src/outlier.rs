//! Which endpoints are left out because they fail more than others, and for how long.

use std::fmt;

use mesh_core::resource::Outlier;

/// What is known of one endpoint. *Ephemeral.*
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record {
    standing: Standing,
    /// How often it was out lately.
    ejections: u32,
    /// Since when it is in, or the interval that is looked at began.
    since_ms: u64,
    /// Calls that ended in that interval, and those of them that ended well.
    calls: u32,
    good: u32,
    /// What it is out for.
    fault: Option<Fault>,
}

/// What an endpoint is left out for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// So many answers from 500 to 599, one after the other.
    ServerErrors(u32),
    /// So many answers 502 to 504, one after the other.
    GatewayErrors(u32),
    /// So many calls without an answer, one after the other.
    Unanswered(u32),
    /// Few of its calls ended well.
    FewGood {
        /// So many did ...
        good: u32,
        /// ... of these.
        calls: u32,
    },
}

/// For people: `3 calls in a row had no answer`.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServerErrors(count) => write!(f, "{count} answers in a row were 5xx"),
            Self::GatewayErrors(count) => write!(f, "{count} answers in a row were 502 to 504"),
            Self::Unanswered(count) => write!(f, "{count} calls in a row had no answer"),
            Self::FewGood { good, calls } => write!(f, "{good} of {calls} calls ended well"),
        }
    }
}

/// Whether an endpoint takes calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// It does.
    #[default]
    In,
    /// Not before this, in milliseconds of a monotonic clock.
    Out {
        /// When it is tried.
        until_ms: u64,
    },
    /// One; how that fares decides.
    Trial {
        /// When another may, for callers may go away without waiting for an answer.
        until_ms: u64,
    },
}

/// What was seen of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Answers from 500 to 599, one after the other, up to now.
    pub server_errors: u32,
    /// Answers 502 to 504, one after the other, up to now.
    pub gateway_errors: u32,
    /// Calls without an answer, one after the other, up to now.
    pub unanswered: u32,
    /// Calls that ended since the last step.
    pub calls: u32,
    /// Those of them that ended well.
    pub good: u32,
    /// Counted as good ones before, and broke off since.
    pub spoiled: u32,
    /// What came of the call that it was tried with.
    pub trial: Option<bool>,
}

impl Record {
    /// Whether it takes calls now.
    pub fn standing(&self) -> Standing {
        self.standing
    }

    /// What it did to be left out, if it is.
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }
}

/// Steps all endpoints of a service that calls were seen of; `usable` is how many it has in all.
pub fn step(policy: &Outlier, now_ms: u64, usable: usize, endpoints: &mut [(Record, Seen)]) {
    let is_out = |(record, _): &(Record, Seen)| record.standing != Standing::In;
    let mut out = endpoints.iter().filter(|endpoint| is_out(endpoint)).count();
    // a share of few that comes to less than one would leave out nobody, whatever they do
    let least = usize::from(policy.max_ejected_percent > 0 && usable > 1);
    let most = (usable * policy.max_ejected_percent as usize / 100).max(least);
    for (record, seen) in endpoints {
        *record = match record.standing {
            Standing::In => {
                let next = record.counted(policy, now_ms, seen);
                match next.fails(policy, seen).filter(|_| out < most) {
                    Some(fault) => {
                        out += 1;
                        Record { fault: Some(fault), ..next.ejected(policy, now_ms) }
                    }
                    None => next.rested(policy, now_ms),
                }
            }
            Standing::Out { until_ms } if now_ms < until_ms => *record,
            Standing::Out { .. } => record.tried(policy, now_ms),
            Standing::Trial { until_ms } => match seen.trial {
                Some(true) => {
                    out -= 1;
                    Record {
                        standing: Standing::In,
                        since_ms: now_ms,
                        calls: 0,
                        good: 0,
                        fault: None,
                        ..*record
                    }
                }
                Some(false) => record.ejected(policy, now_ms),
                None if now_ms >= until_ms => record.tried(policy, now_ms),
                None => *record,
            },
        };
    }
}

impl Record {
    fn counted(self, policy: &Outlier, now_ms: u64, seen: &Seen) -> Self {
        let over = now_ms.saturating_sub(self.since_ms) >= policy.interval_ms;
        // the last calls of an interval count with it
        let fresh = over && self.calls >= policy.success_calls;
        let (calls, good) = if fresh { (0, 0) } else { (self.calls, self.good) };
        let good = good.saturating_add(seen.good);
        // those that began in an interval that is past are calls of this one
        let calls =
            calls.saturating_add(seen.calls).saturating_add(seen.spoiled.saturating_sub(good));
        let good = good.saturating_sub(seen.spoiled);
        Self { calls, good, ..self }
    }

    fn fails(&self, policy: &Outlier, seen: &Seen) -> Option<Fault> {
        let reached = |found: u32, limit: u32| limit > 0 && found >= limit;
        let Self { good, calls, .. } = *self;
        let few = u64::from(good) * 100 < u64::from(policy.success_percent) * u64::from(calls);
        if reached(seen.server_errors, policy.consecutive_5xx) {
            Some(Fault::ServerErrors(seen.server_errors))
        } else if reached(seen.gateway_errors, policy.consecutive_gateway) {
            Some(Fault::GatewayErrors(seen.gateway_errors))
        } else if reached(seen.unanswered, policy.consecutive_local) {
            Some(Fault::Unanswered(seen.unanswered))
        } else {
            (calls >= policy.success_calls && few).then_some(Fault::FewGood { good, calls })
        }
    }

    /// Out for longer each time.
    fn ejected(self, policy: &Outlier, now_ms: u64) -> Self {
        let ejections = self.ejections.saturating_add(1);
        let out_ms = policy.eject_ms.saturating_mul(u64::from(ejections)).min(policy.max_eject_ms);
        let standing = Standing::Out { until_ms: now_ms.saturating_add(out_ms) };
        Self { standing, ejections, since_ms: now_ms, calls: 0, good: 0, ..self }
    }

    fn tried(self, policy: &Outlier, now_ms: u64) -> Self {
        let until_ms = now_ms.saturating_add(policy.interval_ms);
        Self { standing: Standing::Trial { until_ms }, ..self }
    }

    /// With each interval that it is in, one ejection is forgotten.
    fn rested(self, policy: &Outlier, now_ms: u64) -> Self {
        if now_ms.saturating_sub(self.since_ms) < policy.interval_ms {
            return self;
        }
        let ejections = self.ejections.saturating_sub(1);
        Self { ejections, since_ms: now_ms, calls: 0, good: 0, ..self }
    }
}

#[cfg(test)]
mod tests;
