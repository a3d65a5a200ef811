//! Whether what clients were told could have come of one copy that was asked one after another:
//! linearizability, judged per register.
//!
//! The search is the one of Wing and Gong, done just in time as Lowe does it: an operation is given
//! its place at the latest when its answer came, and every order that is possible until then is
//! followed at once. What became of an operation may be unknown: it happens at any time after it was
//! asked for, or never.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, PoisonError};

/// What a register holds; none before the first write. No value is ever written twice.
pub type Value = Option<u64>;

/// What a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// What it holds.
    Read,
    /// That it hold this.
    Write(u64),
    /// That it hold `to` if it holds `from`.
    Swap {
        /// What it must hold.
        from: Value,
        /// What it holds then.
        to: u64,
    },
}

/// What a client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// What the register holds.
    Holds(Value),
    /// It was done.
    Done,
    /// It was not, and will not be.
    Refused,
    /// Nothing, or nothing that tells.
    Nothing,
}

/// Operations in the order in which they were asked for and answered, from any thread.
#[derive(Debug, Default)]
pub struct Record(Mutex<Vec<Event>>);

/// An operation that waits for its answer.
#[derive(Debug)]
#[must_use = "an operation without an answer counts as unknown"]
pub struct Asked(usize);

#[derive(Clone, Debug)]
enum Event {
    Ask { key: usize, ask: Ask },
    Answer { of: usize, told: Told },
}

/// Two answers that no order of the operations explains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// The register.
    pub key: usize,
    /// The operation that has no place.
    pub ask: Ask,
    /// What its client was told.
    pub told: Told,
    /// What the register could hold when the answer came.
    pub possible: Vec<Value>,
}

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, ask, told, possible } = self;
        write!(f, "register {key}: {ask:?} was answered by {told:?}, possible were {possible:?}")
    }
}

impl Record {
    /// To be called before the operation is sent.
    pub fn ask(&self, key: usize, ask: Ask) -> Asked {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push(Event::Ask { key, ask });
        Asked(events.len() - 1)
    }

    /// To be called once the answer is there.
    pub fn answer(&self, asked: Asked, told: Told) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push(Event::Answer { of: asked.0, told });
    }

    /// How many operations were answered by anything that tells.
    pub fn answered(&self) -> usize {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let tells =
            |event: &&Event| matches!(event, Event::Answer { told, .. } if *told != Told::Nothing);
        events.iter().filter(tells).count()
    }

    /// Judges every register.
    ///
    /// # Errors
    /// The first answer of a register that has no explanation.
    pub fn judge(&self) -> Result<(), Wrong> {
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
        keys.into_iter().try_for_each(|(key, steps)| judge(key, &steps))
    }
}

/// An event of one register.
#[derive(Clone, Copy, Debug)]
enum Step {
    Ask(usize, Ask),
    Answer(usize, Told),
}

/// What may have happened so far: what the register holds, and which operations that wait for an
/// answer have happened already.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Past {
    holds: Value,
    happened: BTreeSet<usize>,
}

/// An operation that was asked for, and what its client will be told.
#[derive(Clone, Copy, Debug)]
struct Open {
    ask: Ask,
    told: Told,
}

fn judge(key: usize, steps: &[Step]) -> Result<(), Wrong> {
    let told: BTreeMap<usize, Told> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Answer(of, told) => Some((*of, *told)),
            Step::Ask(..) => None,
        })
        .collect();
    let seen = seen(steps);
    let mut open: BTreeMap<usize, Open> = BTreeMap::new();
    let mut pasts = BTreeSet::from([Past { holds: None, happened: BTreeSet::new() }]);
    for step in steps {
        match *step {
            Step::Ask(id, ask) => {
                let told = told.get(&id).copied().unwrap_or(Told::Nothing);
                if matters(ask, told, &seen) {
                    open.insert(id, Open { ask, told });
                    pasts = pasts.into_iter().map(|past| settled(past, &open)).collect();
                }
            }
            Step::Answer(_, Told::Nothing) => {}
            Step::Answer(id, told) => {
                let Some(Open { ask, .. }) = open.get(&id).copied() else { continue };
                let next = answered(&pasts, &open, id);
                if next.is_empty() {
                    let possible: BTreeSet<Value> = pasts.iter().map(|past| past.holds).collect();
                    let possible = possible.into_iter().collect();
                    return Err(Wrong { key, ask, told, possible });
                }
                open.remove(&id);
                pasts = next;
            }
        }
    }
    Ok(())
}

/// The values that anybody was shown, or that a swap went by.
fn seen(steps: &[Step]) -> BTreeSet<Value> {
    let value = |step: &Step| match step {
        Step::Answer(_, Told::Holds(value)) => Some(*value),
        Step::Ask(_, Ask::Swap { from, .. }) => Some(*from),
        Step::Ask(..) | Step::Answer(..) => None,
    };
    steps.iter().filter_map(value).collect()
}

/// Whether an operation can explain anything: one that was refused did not happen, and one of
/// unknown outcome whose value nobody saw may as well not have. Without these the search stays small.
fn matters(ask: Ask, told: Told, seen: &BTreeSet<Value>) -> bool {
    match (told, ask) {
        (Told::Refused, _) | (Told::Nothing, Ask::Read) => false,
        (Told::Nothing, Ask::Write(to) | Ask::Swap { to, .. }) => seen.contains(&Some(to)),
        (Told::Holds(_) | Told::Done, _) => true,
    }
}

/// What may have happened once `id` has, from each of the `pasts` on.
fn answered(pasts: &BTreeSet<Past>, open: &BTreeMap<usize, Open>, id: usize) -> BTreeSet<Past> {
    let (mut next, mut known) = (BTreeSet::new(), pasts.clone());
    let mut left: Vec<Past> = pasts.iter().cloned().collect();
    while let Some(mut past) = left.pop() {
        if past.happened.remove(&id) {
            next.insert(past);
            continue;
        }
        for (other, one) in open.iter().filter(|(other, _)| !past.happened.contains(other)) {
            let Some(holds) = written(past.holds, one.ask) else { continue };
            let mut happened = past.happened.clone();
            happened.insert(*other);
            let after = settled(Past { holds: Some(holds), happened }, open);
            if known.insert(after.clone()) {
                left.push(after);
            }
        }
    }
    next
}

/// What a register that holds `holds` holds after it was written; none if `ask` does not write it
/// then.
fn written(holds: Value, ask: Ask) -> Option<u64> {
    match ask {
        Ask::Read => None,
        Ask::Write(to) => Some(to),
        Ask::Swap { from, to } => (from == holds).then_some(to),
    }
}

/// The same past with every read that can happen now: it changes nothing, so that waiting with it
/// explains no more.
fn settled(mut past: Past, open: &BTreeMap<usize, Open>) -> Past {
    let now = Told::Holds(past.holds);
    let fits = open.iter().filter(|(_, one)| one.ask == Ask::Read && one.told == now);
    past.happened.extend(fits.map(|(id, _)| *id));
    past
}

#[cfg(test)]
mod tests;
