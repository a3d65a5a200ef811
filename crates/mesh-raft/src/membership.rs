//! Makes membership changes on the leader, one at a time.
//!
//! Concurrent changes could leave a joint configuration behind, so a single task makes all of them
//! and checks the result of each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::command::{Asked1, CommandKind, Outcome, Rejected, ServerRecord};
use mesh_core::name::ServerName;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::majority::{QuorumCount, VoterStatus};
use crate::peers::describe;
use crate::types::{ServerNode, TypeConfig};
use crate::wire::{ChangeReply, MembershipChange, ProposeReply, Removal};

/// How long a new member has to catch up.
const MEMBERS_CHANGE_MAX: Duration = Duration::from_secs(90);
const MEMBERS_WRITE_MAX: Duration = Duration::from_secs(10);

/// A requested change and the channel for its result.
pub(crate) type ChangeRequest = (MembershipChange, oneshot::Sender<ChangeReply>);

/// Makes the requested changes until `stop`.
pub(crate) async fn run(
    cluster: Arc<Cluster>, mut changes: mpsc::Receiver<ChangeRequest>, transfer_max: Duration,
    stop: CancellationToken,
) {
    // `recv` is cancel safe. A change in progress at shutdown is aborted, and its caller gets an
    // error.
    let work = async {
        while let Some((change, reply)) = changes.recv().await {
            let done =
                timeout(MEMBERS_CHANGE_MAX, apply_change(&cluster, change, transfer_max)).await;
            let done = done.unwrap_or_else(|_| Err(ChangeError::Failed(format!(
                "not done within {MEMBERS_CHANGE_MAX:?}: is the server up, and its Raft port reachable?"
            ))));
            let answer = match done {
                Ok(()) => ChangeReply::Done,
                Err(ChangeError::NotLeader) => ChangeReply::NotLeader,
                Err(ChangeError::Failed(why)) => ChangeReply::Failed(why),
            };
            // The caller may have given up.
            let _ = reply.send(answer);
        }
    };
    stop.run_until_cancelled(work).await;
}

enum ChangeError {
    NotLeader,
    Failed(String),
}

async fn apply_change(
    cluster: &Cluster, change: MembershipChange, transfer_max: Duration,
) -> Result<(), ChangeError> {
    if !cluster.is_leader() {
        return Err(ChangeError::NotLeader);
    }
    match change {
        MembershipChange::Admit(record) => admit(cluster, record).await,
        MembershipChange::Promote(id) => {
            commit(cluster, ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await?;
            settle(cluster).await
        }
        MembershipChange::Expel(id) => expel(cluster, id, transfer_max).await,
        MembershipChange::Remove(removal) => remove(cluster, removal, transfer_max).await,
        MembershipChange::Transfer(to) => transfer(cluster, to.as_ref(), transfer_max).await,
        MembershipChange::Settle => settle(cluster).await,
    }
}

/// Adds the server as a learner.
async fn admit(cluster: &Cluster, record: ServerRecord) -> Result<(), ChangeError> {
    let ServerRecord { name, id, api_address, raft_address, .. } = record;
    let node = ServerNode { name, raft_address, api_address };
    let membership = metrics(cluster).membership_config;
    let namesake = membership.nodes().find(|(other, n)| n.name == node.name && **other != id);
    if let Some((other, _)) = namesake {
        let text = format!("server {} is a member with id {other}: remove it first", node.name);
        return Err(ChangeError::Failed(text));
    }
    match membership.get_node(&id) {
        Some(known) if *known == node => return Ok(()),
        Some(_) => {
            let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
            return commit(cluster, moved, true).await;
        }
        None => {}
    }
    cluster.raft.add_learner(id, node, false).await.map(drop).map_err(change_error)
}

/// Removes a member from the membership if the remaining voters can form a quorum.
async fn expel(cluster: &Cluster, id: u64, transfer_max: Duration) -> Result<(), ChangeError> {
    let now = metrics(cluster);
    let Some(node) = now.membership_config.get_node(&id) else { return Ok(()) };
    let voters: BTreeSet<u64> = now.membership_config.voter_ids().collect();
    let change = BTreeSet::from([id]);
    if !voters.contains(&id) {
        commit(cluster, ChangeMembers::RemoveNodes(change), false).await?;
        return settle(cluster).await;
    }
    let votes = votes(&now, cluster.quorum.lease() * 2);
    check_removal(&votes, id, &node.name, |id| name_of(&now, id)).map_err(ChangeError::Failed)?;
    if id == now.id {
        transfer(cluster, None, transfer_max).await?;
        return Err(ChangeError::NotLeader);
    }
    commit(cluster, ChangeMembers::RemoveVoters(change), false).await?;
    settle(cluster).await
}

/// Removes the server from the membership, and then from the state.
async fn remove(
    cluster: &Cluster, removal: Removal, transfer_max: Duration,
) -> Result<(), ChangeError> {
    let Removal { server, by, request } = removal;
    let now = metrics(cluster);
    let found = now.membership_config.nodes().find(|(_, node)| node.name == server);
    if let Some((id, _)) = found {
        expel(cluster, *id, transfer_max).await?;
    }
    let kind = CommandKind::RemoveServer1(server);
    let kind = match request {
        Some(request) => CommandKind::Asked1(Box::new(Asked1 { request, kind })),
        None => kind,
    };
    match cluster.propose_here(by, kind, MEMBERS_WRITE_MAX).await {
        ProposeReply::Done(Outcome::Rejected(
            Rejected::NotFound { .. } | Rejected::NotInitialised,
        )) if found.is_some() => Ok(()),
        ProposeReply::Done(Outcome::Rejected(why)) => Err(ChangeError::Failed(why.to_string())),
        ProposeReply::Done(_) => Ok(()),
        ProposeReply::NotLeader => Err(ChangeError::NotLeader),
        ProposeReply::Unavailable(why) | ProposeReply::Unknown(why) => {
            Err(ChangeError::Failed(why))
        }
    }
}

/// Returns the voters, each with whether it responded within `within`.
fn votes(now: &RaftMetrics<TypeConfig>, within: Duration) -> Vec<VoterStatus> {
    let vote = |id| {
        let heard = now.heartbeat.as_ref().and_then(|all| all.get(&id).copied().flatten());
        let answers = id == now.id || heard.is_some_and(|heard| heard.elapsed() < within);
        VoterStatus { id, answers }
    };
    now.membership_config.voter_ids().map(vote).collect()
}

/// Rejects the removal of a voter if the remaining ones could not commit writes. The error says
/// what to do.
fn check_removal(
    votes: &[VoterStatus], id: u64, name: &ServerName, name_of: impl Fn(u64) -> String,
) -> Result<(), String> {
    let QuorumCount { voters, answer, needed } = QuorumCount::of(votes, Some(id));
    if voters == 0 {
        return Err(format!("server {name} is the only voter, and cannot be removed"));
    }
    if answer >= needed {
        return Ok(());
    }
    let silent = votes.iter().filter(|vote| !vote.answers && vote.id != id);
    let silent: Vec<String> = silent.map(|vote| name_of(vote.id)).collect();
    let (verb, silent) = (if silent.len() == 1 { "does" } else { "do" }, silent.join(", "));
    Err(format!(
        "without server {name} there would be {voters} voters, of which {answer} would respond but a quorum needs {needed}: {silent} {verb} not respond; start the unreachable servers, remove them first, or add a server (`mesh server add`)"
    ))
}

fn name_of(now: &RaftMetrics<TypeConfig>, id: u64) -> String {
    let node = now.membership_config.get_node(&id);
    node.map_or_else(|| id.to_string(), |node| node.name.to_string())
}

/// Transfers leadership to `to`, or to the most up-to-date voter. Returns once another server is
/// leader.
pub(crate) async fn hand_over(
    cluster: &Cluster, to: Option<&ServerName>, limit: Duration,
) -> Result<(), String> {
    let now = metrics(cluster);
    let target = match to {
        Some(name) => successor_named(&now, name, cluster.quorum.lease() * 2)?,
        None => {
            let matched =
                |id: u64| now.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
            let votes = votes(&now, cluster.quorum.lease() * 2);
            successor(&votes, now.id, matched).ok_or("no other voter responds")?
        }
    };
    if target == now.id {
        return Ok(());
    }
    cluster.raft.trigger().transfer_leader(target).await.map_err(|e| describe(&e))?;
    let gone = |m: &RaftMetrics<TypeConfig>| m.current_leader.is_some_and(|id| id != m.id);
    let waited = cluster.raft.wait(Some(limit)).metrics(gone, "hand over").await;
    waited.map(drop).map_err(|_| format!("leadership did not move within {limit:?}"))
}

async fn transfer(
    cluster: &Cluster, to: Option<&ServerName>, limit: Duration,
) -> Result<(), ChangeError> {
    hand_over(cluster, to, limit).await.map_err(ChangeError::Failed)
}

fn successor_named(
    now: &RaftMetrics<TypeConfig>, name: &ServerName, within: Duration,
) -> Result<u64, String> {
    let membership = &now.membership_config;
    let found = membership.nodes().find(|(_, node)| node.name == *name).map(|(id, _)| *id);
    let id = found.ok_or_else(|| format!("server {name} is not a member of the cluster"))?;
    match votes(now, within).iter().find(|vote| vote.id == id) {
        Some(VoterStatus { answers: true, .. }) => Ok(id),
        Some(_) => Err(format!(
            "server {name} does not respond: start it, or transfer leadership to another one"
        )),
        None => {
            Err(format!("server {name} is not a voter yet: `mesh server list` shows when it is"))
        }
    }
}

/// Returns the responsive voter other than `me` that is most up to date according to `matched`.
fn successor<T: Ord>(votes: &[VoterStatus], me: u64, matched: impl Fn(u64) -> T) -> Option<u64> {
    let able = votes.iter().filter(|vote| vote.answers && vote.id != me);
    able.map(|vote| vote.id).max_by_key(|id| matched(*id))
}

/// Makes one membership change and waits until it is committed.
async fn commit(
    cluster: &Cluster, change: ChangeMembers<u64, ServerNode>, retain: bool,
) -> Result<(), ChangeError> {
    cluster.raft.change_membership(change, retain).await.map(drop).map_err(change_error)
}

/// Leaves a joint configuration, if one was left behind.
async fn settle(cluster: &Cluster) -> Result<(), ChangeError> {
    if metrics(cluster).membership_config.get_joint_config().len() > 1 {
        commit(cluster, ChangeMembers::AddVoterIds(BTreeSet::new()), true).await?;
    }
    Ok(())
}

/// Returns whether a joint configuration was left behind: its entry is committed and no other
/// follows it. Until one does, a write needs a majority of both the old and the new voters.
pub(crate) fn is_joint(now: &RaftMetrics<TypeConfig>) -> bool {
    let committed = &now.committed_membership_config;
    *committed == now.membership_config && committed.get_joint_config().len() > 1
}

fn change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
        error => ChangeError::Failed(describe(&error)),
    }
}

fn metrics(cluster: &Cluster) -> RaftMetrics<TypeConfig> {
    cluster.raft.metrics().borrow_watched().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_is_the_most_up_to_date_responsive_voter() {
        let votes = |answers: [bool; 3]| {
            (1..).zip(answers).map(|(id, answers)| VoterStatus { id, answers }).collect::<Vec<_>>()
        };
        let to =
            |answers, logs: [u64; 3]| successor(&votes(answers), 1, |id| logs[id as usize - 1]);
        assert_eq!(to([true, true, true], [9, 7, 9]), Some(3));
        assert_eq!(to([true, true, false], [9, 7, 9]), Some(2), "the other one is dead");
        assert_eq!(to([true, false, false], [9, 9, 9]), None);
    }

    #[test]
    fn removal_that_loses_quorum_is_rejected_with_advice() {
        let name: ServerName = "ctl-1".parse().unwrap();
        let votes = |answers: &[bool]| -> Vec<VoterStatus> {
            (1..).zip(answers).map(|(id, answers)| VoterStatus { id, answers: *answers }).collect()
        };
        let check =
            |answers: &[bool]| check_removal(&votes(answers), 1, &name, |id| format!("ctl-{id}"));
        assert_eq!(check(&[true, true, true]), Ok(()));
        assert_eq!(check(&[false, true, true]), Ok(()));
        assert_eq!(check(&[true, true]), Ok(()));
        let only = check(&[true]).unwrap_err();
        assert!(only.contains("only voter"), "{only}");
        let one = check(&[true, true, false]).unwrap_err();
        let text = "2 voters, of which 1 would respond but a quorum needs 2: ctl-3 does not respond; start";
        assert!(one.contains(text), "{one}");
        let two = check(&[true, true, true, false, false]).unwrap_err();
        assert!(two.contains("ctl-4, ctl-5 do not respond; start"), "{two}");
    }
}
