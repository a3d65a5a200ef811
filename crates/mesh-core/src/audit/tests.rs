//! Tests that any tampering with an audit log is detected.

use proptest::prelude::*;

use super::*;
use crate::testing::name;

fn test_actor(at: u64) -> Actor {
    Actor {
        at: UnixMillis(at),
        revision: Revision::new(1, at),
        by: format!("token:t-{}", at % 3),
        request: at.is_multiple_of(2).then(|| name("00112233aabbccdd")),
    }
}

fn log(changes: u64) -> AuditLog {
    let mut log = AuditLog::default();
    for at in 1..=changes {
        let (target, before) = (format!("n-{at}"), String::new());
        let said =
            EntryBody { what: "enrol_node", target, before, after: "may host web".to_owned() };
        log.push(test_actor(at), said);
    }
    log
}

/// Returns copies of the entries of `log`, for tampering.
fn entries(log: &AuditLog) -> Vec<AuditEntry> {
    log.entries.values().map(|entry| AuditEntry::clone(entry)).collect()
}

/// Modifies one field of `entry` and returns the field's name.
fn change(entry: &mut AuditEntry, field: u8) -> &'static str {
    match field % 11 {
        0 => (entry.number += 1, "number").1,
        1 => (entry.at.0 ^= 1, "at").1,
        2 => (entry.revision.index += 1, "revision").1,
        3 => (entry.by.push('x'), "by").1,
        4 => (entry.request = entry.request.is_none().then(|| name("ff")), "request").1,
        5 => (entry.what.push('x'), "what").1,
        6 => (entry.target.insert(0, 'x'), "target").1,
        7 => (entry.before.push(' '), "before").1,
        8 => (entry.after = String::new(), "after").1,
        9 => (entry.previous.0[31] ^= 1, "previous").1,
        _ => (entry.hash.0[0] ^= 0x80, "hash").1,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_tampering_is_detected(len in 2..30u64, at: prop::sample::Index, other: prop::sample::Index, how in 0..5u8, field: u8) {
        let log = log(len);
        prop_assert_eq!(verify(log.dropped, &entries(&log), log.head), Ok(()));
        let mut bad = entries(&log);
        let (at, other) = (at.index(bad.len()), other.index(bad.len()));
        let mut what = "";
        match how {
            0 => what = change(&mut bad[at], field),
            1 => drop(bad.remove(at)),
            2 => bad.swap(at, other),
            3 => bad.insert(at, bad[other].clone()),
            // Rewrite the rest of the log with valid hashes, as an informed attacker would.
            _ => {
                bad.truncate(at);
                let mut rewritten = AuditLog { dropped: log.dropped, head: bad.last().map_or(log.dropped, AuditEntry::mark), entries: OrdMap::new() };
                for number in bad.len() as u64 + 1..=len {
                    rewritten.push(test_actor(number), EntryBody { what: "revoke", ..EntryBody::default() });
                }
                bad.extend(entries(&rewritten));
                prop_assert_eq!(verify(log.dropped, &bad, rewritten.head), Ok(()), "the rewritten chain is consistent in itself");
            }
        }
        if bad != entries(&log) {
            let found = verify(log.dropped, &bad, log.head);
            prop_assert!(found.is_err(), "how {} {} at {}", how, what, at);
        }
    }
}

#[test]
fn error_names_the_kind_of_tampering() {
    let log = log(5);
    type Tamper = fn(&mut Vec<AuditEntry>);
    let cases: [(&str, Tamper, ChainError); 6] = [
        ("dropped", |all| drop(all.remove(2)), ChainError::Order { expected: 3, found: 4 }),
        ("moved", |all| all.swap(1, 2), ChainError::Order { expected: 2, found: 3 }),
        ("changed", |all| all[3].by = "token:other".to_owned(), ChainError::Changed(4)),
        (
            "rewritten",
            |all| {
                all[1].after = "may host *".to_owned();
                all[1].hash = all[1].compute_hash();
            },
            ChainError::Link(3),
        ),
        ("cut", |all| all.truncate(3), ChainError::End { from: 4, to: 5 }),
        (
            "last entry rewritten",
            |all| {
                all[4].target.clear();
                all[4].hash = all[4].compute_hash();
            },
            ChainError::Other(5),
        ),
    ];
    for (name, tamper, want) in cases {
        let mut bad = entries(&log);
        tamper(&mut bad);
        assert_eq!(verify(log.dropped, &bad, log.head), Err(want), "{name}");
    }
    let mut bad = log;
    let third = bad.entries.remove(&3).unwrap();
    bad.entries.insert(7, third);
    assert!(bad.verify().is_err());
}

#[test]
fn chain_verifies_after_dropping_oldest() {
    let max = AUDIT_ENTRIES_MAX as u64;
    let mut all = log(max);
    assert_eq!((all.dropped, all.entries.len() as u64), (ChainPosition::BEGIN, max));
    let first = entries(&all)[0].mark();
    all.push(test_actor(max + 1), EntryBody::default());
    assert_eq!((all.dropped, all.entries.len() as u64), (first, max));
    assert_eq!((all.head.number, all.verify()), (max + 1, Ok(())));
    let wrong = AuditLog { dropped: ChainPosition { number: 1, ..ChainPosition::BEGIN }, ..all };
    assert_eq!(wrong.verify(), Err(ChainError::Link(2)));
}

#[test]
fn long_texts_are_truncated() {
    let mut log = AuditLog::default();
    for letters in [1024, 1025] {
        log.push(test_actor(1), EntryBody { after: "x".repeat(letters), ..EntryBody::default() });
    }
    // A two-byte character straddles the limit.
    log.push(test_actor(1), EntryBody { after: "é".repeat(600), ..EntryBody::default() });
    let texts: Vec<_> = entries(&log).into_iter().map(|entry| entry.after).collect();
    assert_eq!(texts[0], "x".repeat(1024));
    assert_eq!(texts[1], format!("{}...", "x".repeat(1021)));
    assert_eq!(texts[2], format!("{}...", "é".repeat(510)));
    assert_eq!(log.verify(), Ok(()));
}

#[test]
fn chain_position_round_trips() {
    let mark = log(3).head;
    assert_eq!(mark.to_string().parse(), Ok(mark));
    for text in ["", "3", "3:", "3:ab", "x:00", &format!("-1:{}", mark.hash)] {
        assert!(text.parse::<ChainPosition>().is_err(), "{text}");
    }
}
