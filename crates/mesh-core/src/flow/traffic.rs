//! [`Traffic`]: the calls between two services, or any others, in numbers for people.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FlowKey, Latency, Outcome, Sums, Verdict, Wire};

/// Sums of calls, by what became of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Traffic"))]
pub struct Traffic {
    /// All of them.
    pub calls: u64,
    /// Those that nobody answered, or not to the end, or with a status by which the service is at
    /// fault.
    pub failed: u64,
    /// Those that no rule let pass.
    pub denied: u64,
    /// Those over a limit.
    pub limited: u64,
    /// Those that passed because the service only audits.
    pub audited: u64,
    /// Bytes of bodies and connections, from callers.
    pub sent: u64,
    /// The same to callers.
    pub received: u64,
    /// How long it took until those were answered that the mesh did not refuse.
    pub latency: Latency,
    /// How those came that were answered.
    pub wires: BTreeMap<Wire, u64>,
}

impl Traffic {
    /// Counts the calls of one flow in.
    pub fn count(&mut self, key: &FlowKey, sums: &Sums) {
        let Sums { calls, failed, sent, received, ref latency } = *sums;
        add(&mut self.calls, calls);
        match key.outcome() {
            Outcome::Done => add(&mut self.failed, failed),
            Outcome::Failed => add(&mut self.failed, calls),
            Outcome::Denied => add(&mut self.denied, calls),
            Outcome::Limited => add(&mut self.limited, calls),
        }
        if key.verdict == Verdict::Audited {
            add(&mut self.audited, calls);
        }
        add(&mut self.sent, sent);
        add(&mut self.received, received);
        if key.flags.is_empty() {
            self.latency.add(latency);
            add(self.wires.entry(key.wire).or_default(), calls);
        }
    }

    /// Whether there was none.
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
        sums.into_iter().for_each(|(sum, more)| add(sum, more));
        self.latency.add(&other.latency);
        for (wire, calls) in &other.wires {
            add(self.wires.entry(*wire).or_default(), *calls);
        }
    }
}

fn add(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}
