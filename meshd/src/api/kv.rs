//! Handlers for the KV store, which agents use for their services and operators directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{KvAction, KvChanges, KvChangesRequest, KvPrefixStatus, KvRequest, KvStatus};
use mesh_core::api_routes::ApiRoute;
use mesh_core::command::{TableChange, TableReply};
use mesh_core::feature::Feature;
use mesh_core::kv::{KvAccess, KvChange, KvCommand, KvDenied, KvOp, KvReply, KvStore, Session};
use mesh_core::name::ServiceName;
use mesh_core::policy::KvPrefix;
use mesh_core::state::ClusterState;
use mesh_core::trust::Principal;
use mesh_net::clock;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::calling_node;
use super::request::ApiRequest;
use crate::{kv, leader};

/// Long enough for an election.
const FRESH_MAX: Duration = Duration::from_secs(4);
/// How long a write waits for its turn.
const QUEUE_MAX: Duration = Duration::from_secs(4);
/// A write counts once more against `max_writes` for each of these that it has.
const WRITE_BYTES: usize = 4096;
/// The least that a write counts as while it is in the log, which limits their number.
const WRITE_KIB_MIN: usize = 16;
/// How many sessions a service may create and end per second, on each server.
const SESSION_WRITES: f64 = 500.0;
/// With more changed keys than this, an agent wakes all of its watchers.
const CHANGES_MAX: usize = 1024;
/// How often a waiting request checks that this server still has a leader.
const LEADER_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The size of the keys that one entry of a restore sets, in bytes.
const RESTORE_BATCH_BYTES: usize = 1 << 20;

pub(super) async fn handle(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let body: KvRequest = request.json()?;
    Feature::KvStore.require(request.server.node.state().feature_level)?;
    if let KvAction::Txn(ops) = &body.action {
        KvOp::check_all(ops)
            .map_err(|text| Failure::new(FailureKind::TooLarge, "too_large", text))?;
    }
    if body.action.is_read() {
        return read(request, body).await;
    }
    let service = body.service.as_ref();
    let reply = match body.action {
        _ if request.spec.id == ApiRoute::ReadKv => {
            return Err(Failure::field("action", "this route only reads: use POST /v1/kv"));
        }
        KvAction::Txn(ops) => write(request, service, KvChange::Txn(ops)).await?,
        KvAction::CreateSession(session) => {
            check_session(&session)?;
            write(request, service, KvChange::CreateSession(session)).await?
        }
        KvAction::EndSession(id) => {
            write(request, service, KvChange::EndSessions(vec![id])).await?
        }
        KvAction::RenewSession(id) => renew(request, service, &id).await?,
        _ => return Err(Failure::field("action", "this action is not supported")),
    };
    HandlerResponse::json(&reply, request.server.node.state().revision)
}

async fn read(request: &ApiRequest, body: KvRequest) -> Result<HandlerResponse, Failure> {
    let (server, node) = (&request.server, &request.server.node);
    // A watcher relies on a read being as new as the changes that it was told of.
    if !body.stale || node.leader().is_some() {
        node.linearizable(FRESH_MAX)
            .await
            .or_else(|error| body.stale.then_some(()).ok_or(error))?;
    }
    let (state, principal) = (node.cluster_state(), request.principal.clone());
    if matches!(&body.action, KvAction::Read(query) if state.kv().is_cheap(query)) {
        return render(&state, &principal, &body);
    }
    let turn = Arc::clone(&server.kv.large_reads).acquire_owned().await;
    tokio::task::spawn_blocking(move || {
        let _turn = turn;
        render(&state, &principal, &body)
    })
    .await?
}

fn render(
    state: &ClusterState, principal: &Principal, body: &KvRequest,
) -> Result<HandlerResponse, Failure> {
    let (store, access) = (state.kv(), access(state, principal, body.service.as_ref())?);
    let mut reply = match &body.action {
        KvAction::Read(query) => store.read(query, &access)?,
        KvAction::Txn(ops) => {
            access.check(store, &KvChange::Txn(ops.clone()))?;
            store.read_txn(ops, &access, clock::now())
        }
        _ => KvReply::default(),
    };
    if reply.is_known_at(body.seen) {
        (reply.entries, reply.keys, reply.sessions) = Default::default();
    }
    HandlerResponse::json(&reply, state.revision)
}

async fn write(
    request: &ApiRequest, service: Option<&ServiceName>, change: KvChange,
) -> Result<KvReply, Failure> {
    let server = &request.server;
    let admit = || {
        let state = server.node.cluster_state();
        let access = access(&state, &request.principal, service)?;
        access.check(state.kv(), &change)?;
        service.map_or(Ok(Duration::ZERO), |name| throttle(&server.kv, &access, name, &change))
    };
    let delay = match admit() {
        // The grant may be newer than this server's state.
        Err(denial) if denial.kind == FailureKind::Forbidden => {
            server.node.linearizable(FRESH_MAX).await?;
            admit()?
        }
        other => other?,
    };
    if !delay.is_zero() {
        sleep(delay).await;
    }
    let bytes =
        if let KvChange::Txn(ops) = &change { ops.iter().map(KvOp::bytes).sum() } else { 0 };
    let kib = u32::try_from(WRITE_KIB_MIN.max(bytes >> 10)).unwrap_or(u32::MAX);
    let _turn = timeout(QUEUE_MAX, server.kv.writes.acquire_many(kib)).await.map_err(|_| {
        let text = "the servers have more writes to the KV store than they can store: try again";
        Failure::new(FailureKind::TooManyRequests, "too_many_requests", text).retry_after(1)
    })?;
    propose(request, KvCommand::new(service.cloned(), change)).await
}

async fn propose(request: &ApiRequest, command: KvCommand) -> Result<KvReply, Failure> {
    // Only people's changes are audited.
    let id = command.service.is_none().then(|| request.id()).flatten();
    let change = TableChange::Kv(command);
    change.feature().require(request.server.node.state().feature_level)?;
    let entry = change.proposed_by(request.principal.clone(), id);
    match request.server.node.propose_for_reply(entry).await? {
        (_, Some(TableReply::Kv(reply))) => Ok(reply),
        _ => Err(Failure::new(FailureKind::Internal, "internal", "the KV store did not reply")),
    }
}

/// Counts `change` against the rates of its prefixes, and returns how long it must wait.
fn throttle(
    server: &kv::KvServer, access: &KvAccess<'_>, service: &ServiceName, change: &KvChange,
) -> Result<Duration, Failure> {
    let too_many =
        |text| Failure::new(FailureKind::TooManyRequests, "too_many_requests", text).retry_after(1);
    let (mut throttle, now) = (server.throttle(), Instant::now());
    let KvChange::Txn(ops) = change else {
        // No prefix starts with a slash.
        let delay = throttle.take(&format!("/{service}"), (1, SESSION_WRITES), now);
        let text =
            || format!("{service} creates and ends more than {SESSION_WRITES} sessions a second");
        return delay.ok_or_else(|| too_many(text()));
    };
    let mut counts = BTreeMap::<&str, (&KvPrefix, usize)>::new();
    for op in ops.iter().filter(|op| op.verb.is_write()) {
        let Some(table) = access.prefix_of(&op.key) else { continue };
        counts.entry(&table.prefix).or_insert((table, 0)).1 += 1 + op.bytes() / WRITE_BYTES;
    }
    counts.into_iter().try_fold(Duration::ZERO, |longest, (prefix, (table, count))| {
        let rate = table.max_writes;
        let delay = throttle.take(prefix, (count, rate.per_second()), now).ok_or_else(|| {
            too_many(format!(
                "the writes under {prefix:?} exceed {rate}: write less, or raise max_writes in its [[consul.kv]] table"
            ))
        })?;
        Ok(longest.max(delay))
    })
}

/// Returns the session only if the leader has restarted its clock, and none only if it has ended.
async fn renew(
    request: &ApiRequest, service: Option<&ServiceName>, id: &str,
) -> Result<KvReply, Failure> {
    let (server, node) = (&request.server, &request.server.node);
    node.linearizable(FRESH_MAX).await?;
    let (state, mut reply) = (node.cluster_state(), KvReply::default());
    access(&state, &request.principal, service)?.check_session(state.kv(), id)?;
    let Some(session) = state.kv().session(id) else { return Ok(reply) };
    let reason = match leader::ask(node, kv::RENEW, &id, || server.kv.renew(id)).await {
        Ok(true) => {
            reply.sessions.push(session.clone());
            return Ok(reply);
        }
        Ok(false) => "the session may be ending".to_owned(),
        Err(reason) => reason,
    };
    Err(Failure::new(FailureKind::Unavailable, "no_leader", reason))
}

fn check_session(session: &Session) -> Result<(), Failure> {
    let max = Session::TEXT_BYTES_MAX;
    if session.text_bytes() > max {
        let text = format!("a session's name and checks may have at most {max} bytes");
        return Err(Failure::field("action", text));
    }
    if session.id.is_empty() || (session.ttl_ms > 0 && !Session::TTL_MS.contains(&session.ttl_ms)) {
        return Err(Failure::field("action", "a session needs an ID, and a TTL from 10s to 24h"));
    }
    Ok(())
}

/// Waits until a key changes that the calling node watches and may read.
pub(super) async fn changes(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (server, node) = (&request.server, &request.server.node);
    let KvChangesRequest { mut after, prefixes, .. } = request.json()?;
    if prefixes.len() > KvChangesRequest::PREFIXES_MAX {
        return Err(Failure::field("prefixes", "there are too many prefixes"));
    }
    let _permit = server.rate_limits.acquire_watch(&request.principal, request.address())?;
    let name = calling_node(request)?;
    let hosted: BTreeSet<_> =
        node.state().instances_on(&name).map(|one| one.spec.service.clone()).collect();
    let deadline = Instant::now() + Duration::from_millis(KvChangesRequest::WAIT_MS);
    let (mut changed, mut response) = (node.kv_changed(), KvChanges::default());
    loop {
        if node.leader().is_none() {
            let text = "this server knows no leader";
            return Err(Failure::new(FailureKind::Unavailable, "no_leader", text));
        }
        changed.borrow_and_update();
        let (state, now) = (node.cluster_state(), Instant::now());
        let may_list = |key: &str| {
            let access = |service| state.kv_access(&request.principal, Some(service));
            hosted.iter().filter_map(access).any(|access| access.may_list(key))
        };
        let is_watched =
            |key: &&str| prefixes.iter().any(|it| key.starts_with(it)) && may_list(key);
        {
            let mut log = server.kv.changes();
            response.index = log.advance(state.kv(), now);
            let keys = log.after(after).map(|keys| keys.filter(is_watched).take(CHANGES_MAX + 1));
            response.keys = keys.map(|keys| keys.map(str::to_owned).collect());
        }
        let is_over = now >= deadline || server.stop.is_cancelled();
        // An index that this server does not reach in time is from another mesh.
        let is_foreign = is_over && after > response.index;
        response.keys.take_if(|keys| keys.len() > CHANGES_MAX || is_foreign);
        if is_over || response.keys.as_ref().is_none_or(|keys| !keys.is_empty()) {
            return HandlerResponse::json(&response, state.revision);
        }
        after = after.max(response.index);
        drop(state);
        let next = timeout_at(deadline.min(now + LEADER_CHECK_EVERY), changed.changed());
        server.stop.run_until_cancelled(next).await;
    }
}

pub(super) fn status(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let (store, access) = (state.kv(), access(&state, &request.principal, None)?);
    let mut status = KvStatus::default();
    (status.keys, status.bytes) = (store.len() as u64, store.bytes());
    (status.max_bytes, status.fenced_until) =
        (KvPrefix::BYTES_MAX, store.fenced_until(clock::now()));
    let prefixes = state.tables::<KvPrefix>();
    status.prefixes =
        prefixes.map(|one| KvPrefixStatus::new(one, store.used(&one.prefix))).collect();
    status.prefixes.sort_by(|a, b| a.prefix.cmp(&b.prefix));
    status.sessions = store.sessions().filter(|one| access.may_see(one)).cloned().collect();
    let locks = store.locks().filter(|(_, key)| access.may_list(key));
    status.locks = locks.map(|(id, key)| (key.to_owned(), id.to_owned())).collect();
    HandlerResponse::json(&status, state.revision)
}

/// Gives the store the values of `backup`, after the rest of that has been restored.
pub(super) async fn restore(request: &ApiRequest, backup: KvStore) -> Result<(), Failure> {
    let node = &request.server.node;
    if backup.is_empty() && node.cluster_state().kv().is_empty() {
        return Ok(());
    }
    let restoring = async {
        node.linearizable(FRESH_MAX).await?;
        let live = node.cluster_state();
        let mut ops = tokio::task::spawn_blocking(move || live.kv().restore_ops(&backup)).await?;
        while !ops.is_empty() {
            let mut bytes = 0;
            let fitting = ops.iter().rev().take_while(|op| {
                let has_room = bytes < RESTORE_BATCH_BYTES;
                bytes += op.bytes() + size_of::<KvOp>();
                has_room
            });
            let batch = ops.split_off(ops.len() - fitting.count());
            propose(request, KvCommand::new(None, KvChange::Restore(batch))).await?;
        }
        Ok(())
    };
    restoring.await.map_err(|failure: Failure| {
        let text =
            format!("all but the KV store was restored, so restore again: {}", failure.message);
        Failure::new(FailureKind::OutcomeUnknown, "outcome_unknown", text)
    })
}

fn access<'a>(
    state: &'a ClusterState, principal: &'a Principal, service: Option<&'a ServiceName>,
) -> Result<KvAccess<'a>, Failure> {
    state.kv_access(principal, service).ok_or_else(|| {
        let text = match service {
            Some(service) => format!(
                "{service} is not registered on {principal}; if this lasts, run `mesh doctor` there"
            ),
            None => format!("{principal} must name the service that it acts for"),
        };
        Failure::new(FailureKind::Forbidden, "forbidden", text)
    })
}

impl From<KvDenied> for Failure {
    fn from(denied: KvDenied) -> Self {
        Self::new(FailureKind::Forbidden, "forbidden", denied.to_string())
    }
}
