//! A linearizability checker for histories of register operations. Each register is checked
//! separately.
//!
//! It uses Wing and Gong's search with Lowe's just-in-time linearization: an operation is
//! linearized no later than its response, and all orders that are possible up to that point are
//! tracked at once. An operation with an unknown outcome may take effect at any time after its
//! invocation, or never.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;

use mesh_sys::sync::Unpoisoned;

/// A register's value, or `None` before the first write. No value is ever written twice.
pub type Value = Option<u64>;

/// An operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads the value.
    Read,
    /// Writes this value.
    Write(u64),
    /// Compare-and-swap: writes `to` if the value is `from`.
    Swap {
        /// The expected value.
        from: Value,
        /// The new value.
        to: u64,
    },
}

/// The outcome that a client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// The read returned this value.
    Holds(Value),
    /// The write took effect.
    Done,
    /// The operation was rejected and will never take effect.
    Refused,
    /// There was no response, or it was inconclusive.
    Nothing,
}

/// A thread-safe history of invocations and responses, in the order they occurred.
#[derive(Debug, Default)]
pub struct History(Mutex<Vec<Event>>);

/// A handle to an operation that awaits its response.
#[derive(Debug)]
#[must_use = "an operation without a response counts as unknown"]
pub struct PendingOperation(usize);

#[derive(Clone, Debug)]
enum Event {
    Invoke { key: usize, operation: Operation },
    Response { invocation: usize, result: OperationResult },
}

/// A response that no ordering of the operations can explain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The register.
    pub key: usize,
    /// The operation that cannot be linearized.
    pub ask: Operation,
    /// Its observed outcome.
    pub told: OperationResult,
    /// The values that the register could have had when the response arrived.
    pub possible: Vec<Value>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, ask, told, possible } = self;
        write!(
            f,
            "register {key}: {ask:?} returned {told:?}, but the possible values were {possible:?}"
        )
    }
}

impl History {
    /// Records an invocation. Call this before sending the operation.
    pub fn ask(&self, key: usize, operation: Operation) -> PendingOperation {
        let mut events = self.0.lock().unpoisoned();
        events.push(Event::Invoke { key, operation });
        PendingOperation(events.len() - 1)
    }

    /// Records a response. Call this after receiving it.
    pub fn answer(&self, pending: PendingOperation, result: OperationResult) {
        let mut events = self.0.lock().unpoisoned();
        events.push(Event::Response { invocation: pending.0, result });
    }

    /// Returns the number of operations with a conclusive response.
    pub fn answered(&self) -> usize {
        let events = self.0.lock().unpoisoned();
        let is_conclusive = |event: &&Event| matches!(event, Event::Response { result, .. } if *result != OperationResult::Nothing);
        events.iter().filter(is_conclusive).count()
    }

    /// Checks that the history of every register is linearizable.
    ///
    /// # Errors
    /// Returns the first response of a register that cannot be explained.
    pub fn judge(&self) -> Result<(), Violation> {
        let events = self.0.lock().unpoisoned().clone();
        let mut keys: BTreeMap<usize, Vec<Step>> = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            match event {
                Event::Invoke { key, operation } => {
                    keys.entry(*key).or_default().push(Step::Invoke(index, *operation));
                }
                Event::Response { invocation, result } => {
                    if let Some(Event::Invoke { key, .. }) = events.get(*invocation) {
                        keys.entry(*key).or_default().push(Step::Response(*invocation, *result));
                    }
                }
            }
        }
        keys.into_iter().try_for_each(|(key, steps)| check_register(key, &steps))
    }
}

/// An event in one register's history.
#[derive(Clone, Copy, Debug)]
enum Step {
    Invoke(usize, Operation),
    Response(usize, OperationResult),
}

/// One possible state: the register's value, and which pending operations have already taken
/// effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    value: Value,
    applied: BTreeSet<usize>,
}

/// A pending operation and the outcome that it will eventually report.
#[derive(Clone, Copy, Debug)]
struct OpenOperation {
    operation: Operation,
    result: OperationResult,
}

fn check_register(key: usize, steps: &[Step]) -> Result<(), Violation> {
    let outcome: BTreeMap<usize, OperationResult> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Response(invocation, outcome) => Some((*invocation, *outcome)),
            Step::Invoke(..) => None,
        })
        .collect();
    let seen = observed_values(steps);
    let mut open: BTreeMap<usize, OpenOperation> = BTreeMap::new();
    let mut candidates = BTreeSet::from([Candidate { value: None, applied: BTreeSet::new() }]);
    for step in steps {
        match *step {
            Step::Invoke(id, operation) => {
                let outcome = outcome.get(&id).copied().unwrap_or(OperationResult::Nothing);
                if matters(operation, outcome, &seen) {
                    open.insert(id, OpenOperation { operation, result: outcome });
                    candidates = candidates
                        .into_iter()
                        .map(|candidate| apply_matching_reads(candidate, &open))
                        .collect();
                }
            }
            Step::Response(_, OperationResult::Nothing) => {}
            Step::Response(id, outcome) => {
                let Some(OpenOperation { operation, .. }) = open.get(&id).copied() else {
                    continue;
                };
                let next = linearize_through(&candidates, &open, id);
                if next.is_empty() {
                    let possible: BTreeSet<Value> =
                        candidates.iter().map(|candidate| candidate.value).collect();
                    let possible = possible.into_iter().collect();
                    return Err(Violation { key, ask: operation, told: outcome, possible });
                }
                open.remove(&id);
                candidates = next;
            }
        }
    }
    Ok(())
}

/// Returns the values that were read, or that a swap expected.
fn observed_values(steps: &[Step]) -> BTreeSet<Value> {
    let value = |step: &Step| match step {
        Step::Response(_, OperationResult::Holds(value)) => Some(*value),
        Step::Invoke(_, Operation::Swap { from, .. }) => Some(*from),
        Step::Invoke(..) | Step::Response(..) => None,
    };
    steps.iter().filter_map(value).collect()
}

/// Returns whether an operation can affect the result. A rejected one never took effect, and one
/// with an unknown outcome whose value was never observed can be assumed not to have. Omitting
/// these keeps the search small.
fn matters(operation: Operation, result: OperationResult, seen: &BTreeSet<Value>) -> bool {
    match (result, operation) {
        (OperationResult::Refused, _) | (OperationResult::Nothing, Operation::Read) => false,
        (OperationResult::Nothing, Operation::Write(to) | Operation::Swap { to, .. }) => {
            seen.contains(&Some(to))
        }
        (OperationResult::Holds(_) | OperationResult::Done, _) => true,
    }
}

/// Returns the states reachable from `candidates` in which operation `id` has taken effect.
fn linearize_through(
    candidates: &BTreeSet<Candidate>, open: &BTreeMap<usize, OpenOperation>, id: usize,
) -> BTreeSet<Candidate> {
    let (mut next, mut visited) = (BTreeSet::new(), candidates.clone());
    let mut to_visit: Vec<Candidate> = candidates.iter().cloned().collect();
    while let Some(mut candidate) = to_visit.pop() {
        if candidate.applied.remove(&id) {
            next.insert(candidate);
            continue;
        }
        for (other, pending) in open.iter().filter(|(other, _)| !candidate.applied.contains(other))
        {
            let Some(value) = written(candidate.value, pending.operation) else { continue };
            let mut applied = candidate.applied.clone();
            applied.insert(*other);
            let after = apply_matching_reads(Candidate { value: Some(value), applied }, open);
            if visited.insert(after.clone()) {
                to_visit.push(after);
            }
        }
    }
    next
}

/// Returns the value that `operation` writes to a register that holds `value`, or `None` if it writes
/// nothing.
fn written(value: Value, operation: Operation) -> Option<u64> {
    match operation {
        Operation::Read => None,
        Operation::Write(to) => Some(to),
        Operation::Swap { from, to } => (from == value).then_some(to),
    }
}

/// Linearizes every pending read that matches the current value. Reads change nothing, so delaying
/// them would not allow any additional history.
fn apply_matching_reads(
    mut candidate: Candidate, open: &BTreeMap<usize, OpenOperation>,
) -> Candidate {
    let read_result = OperationResult::Holds(candidate.value);
    let matching = open.iter().filter(|(_, pending)| {
        pending.operation == Operation::Read && pending.result == read_result
    });
    candidate.applied.extend(matching.map(|(id, _)| *id));
    candidate
}

#[cfg(test)]
mod tests;
