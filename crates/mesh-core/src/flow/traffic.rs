//! Traffic totals for display, such as those between two services.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FlowKey, Latency, Outcome, Sums, Verdict, Wire};

/// Request and connection counts by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Traffic"))]
pub struct Traffic {
    /// The total number of requests and connections.
    pub calls: u64,
    /// Those that got no response, an aborted response or a server error.
    pub failed: u64,
    /// Those that authorization denied.
    pub denied: u64,
    /// Those that exceeded a rate limit.
    pub limited: u64,
    /// Those that were allowed only because the service is in audit mode.
    pub audited: u64,
    /// Body and connection bytes from callers.
    pub sent: u64,
    /// Body and connection bytes to callers.
    pub received: u64,
    /// The latency of those that the mesh did not reject or fail.
    pub latency: Latency,
    /// The number that reached the service, by transport.
    pub wires: BTreeMap<Wire, u64>,
}

impl Traffic {
    /// Adds the counters of one flow.
    pub fn count(&mut self, key: &FlowKey, sums: &Sums) {
        let Sums { calls, failed, sent, received, ref latency } = *sums;
        saturating_increment(&mut self.calls, calls);
        match key.outcome() {
            Outcome::Done => saturating_increment(&mut self.failed, failed),
            Outcome::Failed => saturating_increment(&mut self.failed, calls),
            Outcome::Denied => saturating_increment(&mut self.denied, calls),
            Outcome::Limited => saturating_increment(&mut self.limited, calls),
        }
        if key.verdict == Verdict::Audited {
            saturating_increment(&mut self.audited, calls);
        }
        saturating_increment(&mut self.sent, sent);
        saturating_increment(&mut self.received, received);
        if key.flags.is_empty() {
            self.latency.add(latency);
            saturating_increment(self.wires.entry(key.wire).or_default(), calls);
        }
    }

    /// Returns whether there was no traffic.
    pub fn is_none(&self) -> bool {
        [self.calls, self.failed, self.sent, self.received] == [0; 4]
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        let Self { calls, failed, denied, limited, audited, sent, received, .. } = *other;
        let sums = [
            (&mut self.calls, calls),
            (&mut self.failed, failed),
            (&mut self.denied, denied),
            (&mut self.limited, limited),
            (&mut self.audited, audited),
            (&mut self.sent, sent),
            (&mut self.received, received),
        ];
        sums.into_iter().for_each(|(sum, more)| saturating_increment(sum, more));
        self.latency.add(&other.latency);
        for (wire, calls) in &other.wires {
            saturating_increment(self.wires.entry(*wire).or_default(), *calls);
        }
    }
}

fn saturating_increment(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}
