//! Random changes to the KV store.

use super::HOSTS;
use crate::command::{LogEntry, TableChange};
use crate::kv::{KvChange, KvCommand, KvOp, KvVerb, Session};
use crate::testing::{START, TestRng, admin, agent, name};

const KEYS: [&str; 4] = ["app/a", "app/a/b", "app/c", "other"];
const SESSIONS: [&str; 2] = ["s1", "s2"];

pub(super) fn any_entry(rng: &mut TestRng) -> LogEntry {
    let host = rng.pick(&HOSTS);
    let change = match rng.below(10) {
        0 | 1 => {
            let mut session =
                Session::new(rng.pick(&SESSIONS).to_owned(), name("shop"), name(host));
            (session.name, session.ttl) = ("leader".to_owned(), "10s".to_owned());
            (session.ttl_ms, session.deletes_keys) = (10_000, rng.below(2) == 0);
            session.service_checks = vec!["service:shop".to_owned()];
            session.watched.extend((rng.below(5) == 0).then(|| (name("shop"), "tcp".to_owned())));
            KvChange::CreateSession(Box::new(session))
        }
        2 => KvChange::EndSessions(vec![rng.pick(&SESSIONS).to_owned()]),
        3 => KvChange::Restore(vec![any_op(rng)]),
        _ => KvChange::Txn((0..=rng.below(2)).map(|_| any_op(rng)).collect()),
    };
    let is_session = matches!(change, KvChange::CreateSession(_));
    let (by, service) = match is_session || rng.below(3) == 0 {
        true => (agent(host), Some(name("shop"))),
        false => (admin(), None),
    };
    let mut entry = TableChange::Kv(KvCommand::new(service, change)).proposed_by(by, None);
    entry.set_time(START.plus(rng.below(60_000)));
    entry
}

fn any_op(rng: &mut TestRng) -> KvOp {
    use KvVerb::*;
    let common = [Set, Set, Lock, Lock, Lock, Delete];
    let rare = [
        Cas,
        Unlock,
        DeleteCas,
        DeleteTree,
        Get,
        GetOrEmpty,
        GetTree,
        CheckIndex,
        CheckSession,
        CheckNotExists,
    ];
    let verb =
        if rng.below(3) > 0 { *rng.pick(&common.each_ref()) } else { *rng.pick(&rare.each_ref()) };
    KvOp {
        value: vec![7; *rng.pick(&[&1, &8, &900])].as_slice().into(),
        flags: rng.below(2),
        index: rng.below(4),
        session: Some(rng.pick(&SESSIONS).to_owned()),
        ..KvOp::new(verb, rng.pick(&KEYS))
    }
}
