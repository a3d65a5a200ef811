//! Histories that are linearizable, and some that are not.

use super::*;

/// `(client, event)`: a client's invocation, whose response is that client's next line.
type Line = (usize, Result<Ask, Told>);

fn judged(lines: &[Line]) -> Result<(), Wrong> {
    let (record, mut waiting) = (Record::default(), BTreeMap::new());
    for (client, what) in lines {
        match what {
            Ok(ask) => {
                let before = waiting.insert(*client, record.ask(0, *ask));
                assert!(before.is_none(), "client {client} asks twice");
            }
            Err(told) => record.answer(waiting.remove(client).expect("it asked"), *told),
        }
    }
    record.judge()
}

fn ask(client: usize, ask: Ask) -> Line {
    (client, Ok(ask))
}

fn told(client: usize, told: Told) -> Line {
    (client, Err(told))
}

fn write(client: usize, value: u64) -> [Line; 2] {
    [ask(client, Ask::Write(value)), told(client, Told::Done)]
}

fn read(client: usize, value: Value) -> [Line; 2] {
    [ask(client, Ask::Read), told(client, Told::Holds(value))]
}

fn swap(client: usize, from: Value, to: u64, end: Told) -> [Line; 2] {
    [ask(client, Ask::Swap { from, to }), told(client, end)]
}

#[test]
fn linearizable_histories_are_accepted() {
    let cases: Vec<(&str, Vec<Line>)> = vec![
        ("one after another", [read(1, None), write(1, 1), read(2, Some(1))].concat()),
        (
            "a read beside a write sees either",
            [
                vec![ask(1, Ask::Write(1))],
                read(2, None).to_vec(),
                read(2, Some(1)).to_vec(),
                vec![told(1, Told::Done)],
            ]
            .concat(),
        ),
        (
            "two writes at once have either order",
            [
                vec![ask(1, Ask::Write(1)), ask(2, Ask::Write(2)), told(1, Told::Done)],
                vec![told(2, Told::Done)],
                read(3, Some(1)).to_vec(),
            ]
            .concat(),
        ),
        (
            "an unknown write happens much later",
            [
                vec![ask(1, Ask::Write(1)), told(1, Told::Nothing)],
                [write(2, 2), read(2, Some(2)), read(3, Some(1))].concat(),
            ]
            .concat(),
        ),
        (
            "an unknown write never happens",
            [vec![ask(1, Ask::Write(1))], [write(2, 2), read(2, Some(2))].concat()].concat(),
        ),
        (
            "one of two swaps",
            [
                vec![ask(1, Ask::Swap { from: None, to: 1 })],
                swap(2, None, 2, Told::Refused).to_vec(),
                vec![told(1, Told::Done)],
                read(2, Some(1)).to_vec(),
            ]
            .concat(),
        ),
    ];
    for (case, lines) in cases {
        assert_eq!(judged(&lines), Ok(()), "case: {case}");
    }
}

#[test]
fn non_linearizable_histories_are_rejected() {
    let cases: Vec<(&str, Vec<Line>)> = vec![
        ("a stale read", [write(1, 1), write(1, 2), read(2, Some(1))].concat()),
        ("an acknowledged write is lost", [write(1, 1), read(2, None)].concat()),
        (
            "a read that goes back, beside the write",
            [
                vec![ask(1, Ask::Write(1))],
                [read(2, Some(1)), read(3, None)].concat(),
                vec![told(1, Told::Done)],
            ]
            .concat(),
        ),
        ("a value from nowhere", read(1, Some(7)).to_vec()),
        (
            "both swaps went by the same value",
            [swap(1, None, 1, Told::Done), swap(2, None, 2, Told::Done)].concat(),
        ),
        ("a refused write happened", [swap(1, None, 1, Told::Refused), read(1, Some(1))].concat()),
        (
            "an unknown write happens twice",
            [
                vec![ask(1, Ask::Write(1)), told(1, Told::Nothing)],
                [read(2, Some(1)), write(2, 2), read(2, Some(2)), read(2, Some(1))].concat(),
            ]
            .concat(),
        ),
        (
            "an unknown write happens before it was asked for",
            [read(2, Some(1)).to_vec(), vec![ask(1, Ask::Write(1))]].concat(),
        ),
    ];
    for (case, lines) in cases {
        let wrong = judged(&lines);
        assert!(wrong.is_err(), "case: {case}");
    }
    let wrong = judged(&[write(1, 1), read(2, None)].concat()).unwrap_err();
    let want = "register 0: Read was answered by Holds(None), possible were [Some(1)]";
    assert_eq!(wrong.to_string(), want);
}

/// A SplitMix64 generator, so that the seed determines the whole run.
struct Draw(u64);

impl Draw {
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
fn simulated(seed: u64, stale: u64) -> Record {
    enum Client {
        Idle,
        Asked(Asked, Ask),
        Happened(Asked, Told),
    }
    let (record, mut draw) = (Record::default(), Draw(seed));
    let (mut holds, mut before, mut next): (Value, Value, u64) = (None, None, 0);
    let mut clients: Vec<Client> = (0..12).map(|_| Client::Idle).collect();
    for _ in 0..900 {
        let at = usize::try_from(draw.below(12)).expect("small");
        clients[at] = match std::mem::replace(&mut clients[at], Client::Idle) {
            Client::Idle => {
                next += 1;
                let ask = match draw.below(4) {
                    0 => Ask::Write(next),
                    1 => Ask::Swap { from: holds, to: next },
                    _ => Ask::Read,
                };
                Client::Asked(record.ask(0, ask), ask)
            }
            // The operation is lost before it reaches the register.
            Client::Asked(asked, _) if draw.below(20) == 0 => {
                record.answer(asked, Told::Nothing);
                Client::Idle
            }
            Client::Asked(asked, ask) => {
                let (told, to) = match ask {
                    Ask::Read if draw.below(100) < stale => (Told::Holds(before), holds),
                    Ask::Read => (Told::Holds(holds), holds),
                    Ask::Write(to) => (Told::Done, Some(to)),
                    Ask::Swap { from, to } if from == holds => (Told::Done, Some(to)),
                    Ask::Swap { .. } => (Told::Refused, holds),
                };
                if to != holds {
                    (before, holds) = (holds, to);
                }
                Client::Happened(asked, told)
            }
            Client::Happened(asked, told) => {
                let lost = draw.below(20) == 0;
                record.answer(asked, if lost { Told::Nothing } else { told });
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
    let record = Record::default();
    for key in [0, 1] {
        let asked = record.ask(key, Ask::Write(7));
        record.answer(asked, Told::Done);
    }
    let asked = record.ask(1, Ask::Read);
    record.answer(asked, Told::Holds(None));
    assert_eq!(record.judge().map_err(|wrong| wrong.key), Err(1));
    assert_eq!(record.answered(), 3);
}
