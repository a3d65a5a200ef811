//! Checks the invariants that must hold under any fault, as events happen: one vote per server and
//! one leader per term, one state per log entry, and revisions that only increase.

use std::sync::{Mutex, MutexGuard};

use mesh_core::revision::Revision;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use openraft::vote::RaftLeaderId;

use super::*;
use crate::codec::decode;
use crate::wire;

/// Records votes, leaders and state hashes, and the invariant violations found in them.
#[derive(Default)]
pub(super) struct Ledger(Mutex<LedgerState>);

#[derive(Default)]
struct LedgerState {
    /// The candidate that each server voted for, by server and term.
    votes: BTreeMap<(u64, u64), u64>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// By log index: the state hash after that entry, and the server that had it first.
    states: BTreeMap<u64, ([u8; 32], u64)>,
    wrong: Vec<String>,
}

impl Ledger {
    fn seen(&self) -> MutexGuard<'_, LedgerState> {
        self.0.lock().unwrap()
    }

    /// Records an invariant violation.
    pub(super) fn record_violation(&self, what: String) {
        self.seen().wrong.push(what);
    }

    /// Returns the violations as an error, or else the number of terms that had a leader.
    pub(super) fn verify(&self) -> Result<usize, String> {
        let seen = self.seen();
        let Some(first) = seen.wrong.first() else { return Ok(seen.leaders.len()) };
        Err(format!("{first}, and {} more", seen.wrong.len() - 1))
    }

    /// Records a Raft request. A candidate votes for itself, and a server that appends is the
    /// leader.
    pub(super) fn record_request(&self, from: u64, path: &str, sent: &[u8]) {
        if path == wire::VOTE {
            let wire::RequestVote { vote, .. } = decode(sent).unwrap();
            self.seen().votes(from, vote.leader_id().term(), from);
        } else if path == wire::APPEND {
            let append: wire::Append<AppendEntriesRequest<RaftConfig>> = decode(sent).unwrap();
            let term = append.rpc.vote.leader_id().term();
            let mut seen = self.seen();
            let leader = *seen.leaders.entry(term).or_insert(from);
            if leader != from {
                seen.wrong.push(format!("s{leader} and s{from} lead in term {term}"));
            }
        }
    }

    /// Records a Raft response, which may grant a vote.
    pub(super) fn record_response(
        &self, from: u64, to: u64, path: &str, sent: &[u8], answer: &[u8],
    ) {
        if path == wire::VOTE {
            let wire::RequestVote { vote, .. } = decode(sent).unwrap();
            let VoteResponse::<RaftConfig> { vote_granted, .. } = decode(answer).unwrap();
            if vote_granted {
                self.seen().votes(to, vote.leader_id().term(), from);
            }
        }
    }

    /// Checks what `node` applies until it fails, which is a violation unless `may_fail` is set.
    pub(super) async fn follow(&self, node: Node, may_fail: Arc<AtomicBool>) {
        let mut changed = node.changed();
        let mut failed = std::pin::pin!(node.failed());
        let (mut last, mut index) = (Revision::default(), 0);
        loop {
            let now = node.in_force();
            if now.state.revision < last {
                let found = now.state.revision;
                self.record_violation(format!(
                    "{} went from revision {last} to {found}",
                    node.name()
                ));
            }
            let between = (index + 1..now.index).filter_map(|at| Some((at, node.hash_at(at)?)));
            for (at, hash) in between.chain([(now.index, now.hash)]) {
                self.seen().state(node.id(), at, hash);
            }
            (last, index) = (now.state.revision, now.index);
            tokio::select! {
                _ = changed.changed() => {}
                reason = &mut failed => {
                    if !may_fail.load(Ordering::Relaxed) {
                        self.record_violation(format!("{} failed: {reason}", node.name()));
                    }
                    return;
                }
            }
        }
    }
}

impl LedgerState {
    fn votes(&mut self, voter: u64, term: u64, candidate: u64) {
        let before = *self.votes.entry((voter, term)).or_insert(candidate);
        if before != candidate {
            let text = format!("s{voter} voted for s{before} and s{candidate} in term {term}");
            self.wrong.push(text);
        }
    }

    fn state(&mut self, id: u64, index: u64, hash: [u8; 32]) {
        let (first, by) = *self.states.entry(index).or_insert((hash, id));
        if first != hash {
            self.wrong.push(format!("after entry {index}, s{id} has another state than s{by} had"));
        }
    }
}
