//! A linearizability checker for histories of register operations. Each register is checked
//! separately.
//!
//! It uses Wing and Gong's search with Lowe's just-in-time linearization: an operation is
//! linearized no later than its response, and all orders that are possible up to that point are
//! tracked at once. An operation with an unknown outcome may take effect at any time after its
//! invocation, or never.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, PoisonError};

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
    Ask { key: usize, ask: Operation },
    Answer { of: usize, told: OperationResult },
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
    pub fn ask(&self, key: usize, ask: Operation) -> PendingOperation {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push(Event::Ask { key, ask });
        PendingOperation(events.len() - 1)
    }

    /// Records a response. Call this after receiving it.
    pub fn answer(&self, asked: PendingOperation, told: OperationResult) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push(Event::Answer { of: asked.0, told });
    }

    /// Returns the number of operations with a conclusive response.
    pub fn answered(&self) -> usize {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let tells = |event: &&Event| matches!(event, Event::Answer { told, .. } if *told != OperationResult::Nothing);
        events.iter().filter(tells).count()
    }

    /// Checks that the history of every register is linearizable.
    ///
    /// # Errors
    /// Returns the first response of a register that cannot be explained.
    pub fn judge(&self) -> Result<(), Violation> {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut keys: BTreeMap<usize, Vec<Step>> = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            match event {
                Event::Ask { key, ask } => {
                    keys.entry(*key).or_default().push(Step::Ask(index, *ask));
                }
                Event::Answer { of, told } => {
                    if let Some(Event::Ask { key, .. }) = events.get(*of) {
                        keys.entry(*key).or_default().push(Step::Answer(*of, *told));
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
    Ask(usize, Operation),
    Answer(usize, OperationResult),
}

/// One possible state: the register's value, and which pending operations have already taken
/// effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    holds: Value,
    happened: BTreeSet<usize>,
}

/// A pending operation and the outcome that it will eventually report.
#[derive(Clone, Copy, Debug)]
struct OpenOperation {
    ask: Operation,
    told: OperationResult,
}

fn check_register(key: usize, steps: &[Step]) -> Result<(), Violation> {
    let told: BTreeMap<usize, OperationResult> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Answer(of, told) => Some((*of, *told)),
            Step::Ask(..) => None,
        })
        .collect();
    let seen = observed_values(steps);
    let mut open: BTreeMap<usize, OpenOperation> = BTreeMap::new();
    let mut pasts = BTreeSet::from([Candidate { holds: None, happened: BTreeSet::new() }]);
    for step in steps {
        match *step {
            Step::Ask(id, ask) => {
                let told = told.get(&id).copied().unwrap_or(OperationResult::Nothing);
                if matters(ask, told, &seen) {
                    open.insert(id, OpenOperation { ask, told });
                    pasts =
                        pasts.into_iter().map(|past| apply_matching_reads(past, &open)).collect();
                }
            }
            Step::Answer(_, OperationResult::Nothing) => {}
            Step::Answer(id, told) => {
                let Some(OpenOperation { ask, .. }) = open.get(&id).copied() else { continue };
                let next = linearize_through(&pasts, &open, id);
                if next.is_empty() {
                    let possible: BTreeSet<Value> = pasts.iter().map(|past| past.holds).collect();
                    let possible = possible.into_iter().collect();
                    return Err(Violation { key, ask, told, possible });
                }
                open.remove(&id);
                pasts = next;
            }
        }
    }
    Ok(())
}

/// Returns the values that were read, or that a swap expected.
fn observed_values(steps: &[Step]) -> BTreeSet<Value> {
    let value = |step: &Step| match step {
        Step::Answer(_, OperationResult::Holds(value)) => Some(*value),
        Step::Ask(_, Operation::Swap { from, .. }) => Some(*from),
        Step::Ask(..) | Step::Answer(..) => None,
    };
    steps.iter().filter_map(value).collect()
}

/// Returns whether an operation can affect the result. A rejected one never took effect, and one
/// with an unknown outcome whose value was never observed can be assumed not to have. Omitting
/// these keeps the search small.
fn matters(ask: Operation, told: OperationResult, seen: &BTreeSet<Value>) -> bool {
    match (told, ask) {
        (OperationResult::Refused, _) | (OperationResult::Nothing, Operation::Read) => false,
        (OperationResult::Nothing, Operation::Write(to) | Operation::Swap { to, .. }) => {
            seen.contains(&Some(to))
        }
        (OperationResult::Holds(_) | OperationResult::Done, _) => true,
    }
}

/// Returns the states reachable from `pasts` in which operation `id` has taken effect.
fn linearize_through(
    pasts: &BTreeSet<Candidate>, open: &BTreeMap<usize, OpenOperation>, id: usize,
) -> BTreeSet<Candidate> {
    let (mut next, mut known) = (BTreeSet::new(), pasts.clone());
    let mut left: Vec<Candidate> = pasts.iter().cloned().collect();
    while let Some(mut past) = left.pop() {
        if past.happened.remove(&id) {
            next.insert(past);
            continue;
        }
        for (other, one) in open.iter().filter(|(other, _)| !past.happened.contains(other)) {
            let Some(holds) = written(past.holds, one.ask) else { continue };
            let mut happened = past.happened.clone();
            happened.insert(*other);
            let after = apply_matching_reads(Candidate { holds: Some(holds), happened }, open);
            if known.insert(after.clone()) {
                left.push(after);
            }
        }
    }
    next
}

/// Returns the value that `ask` writes to a register that holds `holds`, or `None` if it writes
/// nothing.
fn written(holds: Value, ask: Operation) -> Option<u64> {
    match ask {
        Operation::Read => None,
        Operation::Write(to) => Some(to),
        Operation::Swap { from, to } => (from == holds).then_some(to),
    }
}

/// Linearizes every pending read that matches the current value. Reads change nothing, so delaying
/// them would not allow any additional history.
fn apply_matching_reads(mut past: Candidate, open: &BTreeMap<usize, OpenOperation>) -> Candidate {
    let now = OperationResult::Holds(past.holds);
    let fits = open.iter().filter(|(_, one)| one.ask == Operation::Read && one.told == now);
    past.happened.extend(fits.map(|(id, _)| *id));
    past
}

#[cfg(test)]
mod tests;
