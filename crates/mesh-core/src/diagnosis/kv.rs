//! Finds prefixes of the KV store that are running out of room, and locks that a restore holds back.

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::policy::KvPrefix;
use crate::remedy;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The part of a quota from which it is reported, in percent.
const FILLING_PERCENT: u64 = 80;

pub(super) fn problems(state: &ClusterState, now: UnixMillis) -> Vec<TrafficProblem> {
    let store = state.kv();
    let of_prefixes = state.tables::<KvPrefix>().map(|one| {
        let fix = remedy::trim_prefix(quoted(&one.prefix));
        (format!("the KV prefix {:?}", one.prefix), store.used(&one.prefix), one.max_bytes, fix)
    });
    let fix = remedy::trim_store();
    let whole = ("the KV store".to_owned(), store.bytes(), KvPrefix::BYTES_MAX, fix);
    let filling = of_prefixes.chain([whole]).filter_map(|(what, used, max, fix)| {
        let percent = Some(used * 100 / max.max(1)).filter(|it| *it >= FILLING_PERCENT)?;
        let message = format!("{what} has used {percent}% of its {max} bytes");
        Some(ProblemKind::KvFilling.problem(message, fix))
    });
    let fenced = store.fenced_until(now).map(|until| {
        let message =
            format!("a restore has ended all sessions, and no key can be locked until {until}");
        ProblemKind::KvFenced.problem(message, remedy::await_holders())
    });
    filling.chain(fenced).collect()
}

/// Quotes `text` for a shell.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}
