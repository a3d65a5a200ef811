//! What must hold whatever befalls the servers, noted as it happens: one vote and one leader per
//! term, one state per entry of the log, revisions that only rise.

use std::sync::{Mutex, MutexGuard};

use mesh_core::revision::Revision;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::vote::RaftLeaderId;

use super::*;
use crate::codec::decode;
use crate::wire;

/// See the module.
#[derive(Default)]
pub(super) struct Ledger(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// By server and term, whom it voted for.
    votes: BTreeMap<(u64, u64), u64>,
    /// By term.
    leaders: BTreeMap<u64, u64>,
    /// By index: the hash of the state after the entry, and who had it first.
    states: BTreeMap<u64, ([u8; 32], u64)>,
    wrong: Vec<String>,
}

impl Ledger {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    /// Something does not hold.
    pub(super) fn wrong(&self, what: String) {
        self.seen().wrong.push(what);
    }

    /// All that did not hold, or how many terms had a leader.
    pub(super) fn judge(&self) -> Result<usize, String> {
        let seen = self.seen();
        let Some(first) = seen.wrong.first() else { return Ok(seen.leaders.len()) };
        Err(format!("{first}, and {} more", seen.wrong.len() - 1))
    }

    /// A message of Raft was sent: who stands for election votes for itself, and who appends leads.
    pub(super) fn asked(&self, from: u64, path: &str, sent: &[u8]) {
        if path == wire::VOTE {
            let VoteRequest::<TypeConfig> { vote, .. } = decode(sent).unwrap();
            self.seen().votes(from, vote.leader_id().term(), from);
        } else if path == wire::APPEND {
            let append: wire::Append<AppendEntriesRequest<TypeConfig>> = decode(sent).unwrap();
            let term = append.rpc.vote.leader_id().term();
            let mut seen = self.seen();
            let leader = *seen.leaders.entry(term).or_insert(from);
            if leader != from {
                seen.wrong.push(format!("s{leader} and s{from} lead in term {term}"));
            }
        }
    }

    /// A message was answered: a vote was given, perhaps.
    pub(super) fn answered(&self, from: u64, to: u64, path: &str, sent: &[u8], answer: &[u8]) {
        if path == wire::VOTE {
            let VoteRequest::<TypeConfig> { vote, .. } = decode(sent).unwrap();
            let VoteResponse::<TypeConfig> { vote_granted, .. } = decode(answer).unwrap();
            if vote_granted {
                self.seen().votes(to, vote.leader_id().term(), from);
            }
        }
    }

    /// Looks at what `node` applies until it fails, which it must not unless `may_fail`.
    pub(super) async fn follow(&self, node: Node, may_fail: Arc<AtomicBool>) {
        let mut changed = node.changed();
        let mut failed = std::pin::pin!(node.failed());
        let (mut last, mut index) = (Revision::default(), 0);
        loop {
            let now = node.in_force();
            if now.state.revision < last {
                let found = now.state.revision;
                self.wrong(format!("{} went from revision {last} to {found}", node.name()));
            }
            let between = (index + 1..now.index).filter_map(|at| Some((at, node.hash_at(at)?)));
            for (at, hash) in between.chain([(now.index, now.hash)]) {
                self.seen().state(node.id(), at, hash);
            }
            (last, index) = (now.state.revision, now.index);
            tokio::select! {
                _ = changed.changed() => {}
                why = &mut failed => {
                    if !may_fail.load(Ordering::Relaxed) {
                        self.wrong(format!("{} failed: {why}", node.name()));
                    }
                    return;
                }
            }
        }
    }
}

impl Seen {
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
