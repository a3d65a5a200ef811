//! Histories that are linearizable, and some that are not.

use super::*;

/// `(client, event)`: a client's invocation, whose response is that client's next line.
type Line = (usize, Result<Operation, OperationResult>);

fn check_history(lines: &[Line]) -> Result<(), Violation> {
    let (record, mut waiting) = (History::default(), BTreeMap::new());
    for (client, what) in lines {
        match what {
            Ok(ask) => {
                let before = waiting.insert(*client, record.ask(0, *ask));
                assert!(before.is_none(), "client {client} has two pending operations");
            }
            Err(told) => record.answer(waiting.remove(client).expect("a pending operation"), *told),
        }
    }
    record.judge()
}

fn invoke(client: usize, ask: Operation) -> Line {
    (client, Ok(ask))
}

fn respond(client: usize, told: OperationResult) -> Line {
    (client, Err(told))
}

fn write(client: usize, value: u64) -> [Line; 2] {
    [invoke(client, Operation::Write(value)), respond(client, OperationResult::Done)]
}

fn read(client: usize, value: Value) -> [Line; 2] {
    [invoke(client, Operation::Read), respond(client, OperationResult::Holds(value))]
}

fn swap(client: usize, from: Value, to: u64, end: OperationResult) -> [Line; 2] {
    [invoke(client, Operation::Swap { from, to }), respond(client, end)]
}

#[test]
fn linearizable_histories_are_accepted() {
    let cases: Vec<(&str, Vec<Line>)> = vec![
        ("one after another", [read(1, None), write(1, 1), read(2, Some(1))].concat()),
        (
            "a read concurrent with a write sees either value",
            [
                vec![invoke(1, Operation::Write(1))],
                read(2, None).to_vec(),
                read(2, Some(1)).to_vec(),
                vec![respond(1, OperationResult::Done)],
            ]
            .concat(),
        ),
        (
            "concurrent writes take either order",
            [
                vec![
                    invoke(1, Operation::Write(1)),
                    invoke(2, Operation::Write(2)),
                    respond(1, OperationResult::Done),
                ],
                vec![respond(2, OperationResult::Done)],
                read(3, Some(1)).to_vec(),
            ]
            .concat(),
        ),
        (
            "an unknown write happens much later",
            [
                vec![invoke(1, Operation::Write(1)), respond(1, OperationResult::Nothing)],
                [write(2, 2), read(2, Some(2)), read(3, Some(1))].concat(),
            ]
            .concat(),
        ),
        (
            "an unknown write never happens",
            [vec![invoke(1, Operation::Write(1))], [write(2, 2), read(2, Some(2))].concat()]
                .concat(),
        ),
        (
            "one of two swaps",
            [
                vec![invoke(1, Operation::Swap { from: None, to: 1 })],
                swap(2, None, 2, OperationResult::Refused).to_vec(),
                vec![respond(1, OperationResult::Done)],
                read(2, Some(1)).to_vec(),
            ]
            .concat(),
        ),
    ];
    for (case, lines) in cases {
        assert_eq!(check_history(&lines), Ok(()), "case: {case}");
    }
}

#[test]
fn non_linearizable_histories_are_rejected() {
    let cases: Vec<(&str, Vec<Line>)> = vec![
        ("a stale read", [write(1, 1), write(1, 2), read(2, Some(1))].concat()),
        ("an acknowledged write is lost", [write(1, 1), read(2, None)].concat()),
        (
            "reads go backwards during a write",
            [
                vec![invoke(1, Operation::Write(1))],
                [read(2, Some(1)), read(3, None)].concat(),
                vec![respond(1, OperationResult::Done)],
            ]
            .concat(),
        ),
        ("a value from nowhere", read(1, Some(7)).to_vec()),
        (
            "two swaps succeeded from the same value",
            [swap(1, None, 1, OperationResult::Done), swap(2, None, 2, OperationResult::Done)]
                .concat(),
        ),
        (
            "a refused write happened",
            [swap(1, None, 1, OperationResult::Refused), read(1, Some(1))].concat(),
        ),
        (
            "an unknown write happens twice",
            [
                vec![invoke(1, Operation::Write(1)), respond(1, OperationResult::Nothing)],
                [read(2, Some(1)), write(2, 2), read(2, Some(2)), read(2, Some(1))].concat(),
            ]
            .concat(),
        ),
        (
            "an unknown write happens before its invocation",
            [read(2, Some(1)).to_vec(), vec![invoke(1, Operation::Write(1))]].concat(),
        ),
    ];
    for (case, lines) in cases {
        let wrong = check_history(&lines);
        assert!(wrong.is_err(), "case: {case}");
    }
    let wrong = check_history(&[write(1, 1), read(2, None)].concat()).unwrap_err();
    let want = "register 0: Read returned Holds(None), but the possible values were [Some(1)]";
    assert_eq!(wrong.to_string(), want);
}

/// A SplitMix64 generator, so that the seed determines the whole run.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// Simulates twelve clients of one register. Each operation takes effect some time after its
/// invocation, and its response arrives later or never. `stale` percent of the reads return the
/// previous value.
fn simulated(seed: u64, stale: u64) -> History {
    enum Client {
        Idle,
        Asked(PendingOperation, Operation),
        Happened(PendingOperation, OperationResult),
    }
    let (record, mut draw) = (History::default(), SplitMix(seed));
    let (mut holds, mut before, mut next): (Value, Value, u64) = (None, None, 0);
    let mut clients: Vec<Client> = (0..12).map(|_| Client::Idle).collect();
    for _ in 0..900 {
        let at = usize::try_from(draw.below(12)).expect("small");
        clients[at] = match std::mem::replace(&mut clients[at], Client::Idle) {
            Client::Idle => {
                next += 1;
                let ask = match draw.below(4) {
                    0 => Operation::Write(next),
                    1 => Operation::Swap { from: holds, to: next },
                    _ => Operation::Read,
                };
                Client::Asked(record.ask(0, ask), ask)
            }
            // The operation is lost before it reaches the register.
            Client::Asked(asked, _) if draw.below(20) == 0 => {
                record.answer(asked, OperationResult::Nothing);
                Client::Idle
            }
            Client::Asked(asked, ask) => {
                let (told, to) = match ask {
                    Operation::Read if draw.below(100) < stale => {
                        (OperationResult::Holds(before), holds)
                    }
                    Operation::Read => (OperationResult::Holds(holds), holds),
                    Operation::Write(to) => (OperationResult::Done, Some(to)),
                    Operation::Swap { from, to } if from == holds => {
                        (OperationResult::Done, Some(to))
                    }
                    Operation::Swap { .. } => (OperationResult::Refused, holds),
                };
                if to != holds {
                    (before, holds) = (holds, to);
                }
                Client::Happened(asked, told)
            }
            Client::Happened(asked, told) => {
                let lost = draw.below(20) == 0;
                record.answer(asked, if lost { OperationResult::Nothing } else { told });
                Client::Idle
            }
        };
    }
    record
}

#[test]
fn simulated_register_passes_unless_reads_are_stale() {
    for seed in 0..20 {
        assert_eq!(simulated(seed, 0).judge(), Ok(()), "seed {seed}");
    }
    let found = (0..20).filter(|seed| simulated(*seed, 20).judge().is_err()).count();
    assert!(found > 15, "only {found} of 20 stale registers were found");
}

#[test]
fn registers_are_checked_independently() {
    let record = History::default();
    for key in [0, 1] {
        let asked = record.ask(key, Operation::Write(7));
        record.answer(asked, OperationResult::Done);
    }
    let asked = record.ask(1, Operation::Read);
    record.answer(asked, OperationResult::Holds(None));
    assert_eq!(record.judge().map_err(|wrong| wrong.key), Err(1));
    assert_eq!(record.answered(), 3);
}
