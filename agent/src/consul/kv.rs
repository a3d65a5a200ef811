//! The KV store, transactions and sessions (docs/reference/consul-kv.md).
//!
//! The agent keeps none of their state. It passes each request on to a server, which decides about
//! access, so a reload loses nothing. Blocking queries wait here, on one request for changes.

mod client;
mod contact;
mod keys;
mod sessions;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use client::KvClient;
use http::StatusCode;
use hyper::body::Incoming;
use keys::KeyRead;
use mesh_core::api::{KvAction, KvRequest};
use mesh_core::kv::{KvQuery, KvReply, KvValue};
use mesh_core::name::ServiceName;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use watch::KeyWatches;

use super::ConsulDeps;
use super::budget::BodyBudget;
use super::register::RegistrationWriter;
use super::request::{ConsulError, Params, Reply, read_body};
use super::rights::Rights;
use super::routes::KvRoute;

/// The maximum size of a transaction as JSON, whose values are base64.
const TXN_BYTES_MAX: usize = 2 * KvValue::BYTES_MAX;
const SESSION_BYTES_MAX: usize = 16 << 10;
/// How often a blocking query for sessions looks for a change.
const SESSIONS_POLL_EVERY: Duration = Duration::from_secs(1);

pub(super) struct KvApi {
    deps: Arc<ConsulDeps>,
    client: KvClient,
    watches: KeyWatches,
    budget: BodyBudget,
    stop: CancellationToken,
}

impl KvApi {
    pub(super) fn new(deps: Arc<ConsulDeps>, budget: BodyBudget, stop: CancellationToken) -> Self {
        let (client, watches) = (KvClient::new(Arc::clone(&deps.clients)), KeyWatches::default());
        Self { deps, client, watches, budget, stop }
    }

    /// Wakes the blocking queries whose keys change. Never returns.
    pub(super) async fn follow_changes(&self) {
        tokio::join!(self.watches.follow(&self.client), self.client.restore_contact());
    }

    pub(super) async fn handle(
        &self, caller: &ServiceName, (route, name, params): (KvRoute, &str, &Params),
        body: Incoming, registrations: &RegistrationWriter,
    ) -> Result<Reply, ConsulError> {
        let send = async |action| self.client.send(&request(caller, action, params)).await;
        match route {
            KvRoute::Get => self.get(caller, KeyRead::new(name, params)?, params).await,
            KvRoute::Session | KvRoute::SessionsOfNode | KvRoute::Sessions => {
                let id = (route == KvRoute::Session).then(|| KvQuery::Session(name.to_owned()));
                let mut reply = self.read(caller, id.unwrap_or(KvQuery::Sessions), params).await?;
                reply
                    .sessions
                    .retain(|it| route != KvRoute::SessionsOfNode || it.node.as_str() == name);
                let body =
                    self.budget.charge(serde_json::to_vec(&sessions::to_json(&reply.sessions)))?;
                Ok(Reply { body, index: Some(reply.index), ..Reply::default() })
            }
            // It takes no turn, so that a service's other requests cannot cost it its locks.
            KvRoute::RenewSession => {
                match &send(KvAction::RenewSession(name.to_owned())).await?.sessions[..] {
                    [] => Err(ConsulError::NotFound(format!(
                        "Session id '{}' not found",
                        name.escape_debug()
                    ))),
                    renewed => Ok(sessions::to_json(renewed).into()),
                }
            }
            KvRoute::Put | KvRoute::Delete => {
                let _turn = self.client.turn(caller).await?;
                let op = match route {
                    KvRoute::Put => {
                        keys::put(name, params, &read_body(body, KvValue::BYTES_MAX).await?)?
                    }
                    _ => keys::delete(name, params)?,
                };
                match send(KvAction::Txn(vec![op])).await?.errors.pop() {
                    Some(error) if !error.is_conflict => Err(ConsulError::Failed(error.message)),
                    conflict => Ok(json!(conflict.is_none()).into()),
                }
            }
            KvRoute::Txn => {
                let _turn = self.client.turn(caller).await?;
                let reply =
                    send(KvAction::Txn(keys::txn(&read_body(body, TXN_BYTES_MAX).await?)?)).await?;
                let status =
                    if reply.errors.is_empty() { StatusCode::OK } else { StatusCode::CONFLICT };
                let body = self.budget.charge(keys::txn_result(&reply))?;
                Ok(Reply { body, status, index: Some(reply.index), ..Reply::default() })
            }
            KvRoute::CreateSession => {
                let _turn = self.client.turn(caller).await?;
                let body = read_body(body, SESSION_BYTES_MAX).await?;
                let rights = Rights::of(&self.deps, caller);
                let find_check = |id: &str| registrations.find_check(&rights, id);
                let session =
                    sessions::parse(&body, (caller, &self.deps.identity.node), find_check)?;
                let created = json!({ "ID": session.id });
                send(KvAction::CreateSession(Box::new(session))).await.map(|_| created.into())
            }
            KvRoute::DestroySession => {
                let _turn = self.client.turn(caller).await?;
                send(KvAction::EndSession(name.to_owned())).await.map(|_| json!(true).into())
            }
        }
    }

    async fn get(
        &self, caller: &ServiceName, read: KeyRead, params: &Params,
    ) -> Result<Reply, ConsulError> {
        let reply = self.read(caller, read.query.clone(), params).await?;
        if let Some(error) = reply.errors.first() {
            return Err(ConsulError::TooLarge(error.message.clone()));
        }
        let (index, is_filtered) = (Some(reply.index), reply.is_filtered);
        let found = Reply { index, is_filtered, ..Reply::default() };
        Ok(match read.render(&reply) {
            Some(body) => Reply { body: self.budget.charge(body)?, is_raw: read.is_raw, ..found },
            None => Reply { status: StatusCode::NOT_FOUND, ..found },
        })
    }

    /// Returns the result of `query`, once it is newer than the index in `params` or the wait is over.
    async fn read(
        &self, caller: &ServiceName, query: KvQuery, params: &Params,
    ) -> Result<KvReply, ConsulError> {
        let (seen, wait) = params.blocking()?;
        let deadline = Instant::now() + wait;
        // Before the first read, so that no change falls between the two.
        let mut watch = (seen > 0).then(|| self.watches.subscribe(&query)).flatten();
        let mut request = request(caller, KvAction::Read(query), params);
        request.seen = seen;
        loop {
            let reply = self.client.read(caller, &request).await?;
            if !reply.is_known_at(request.seen) {
                return Ok(reply);
            }
            let changed = async {
                match &mut watch {
                    Some(watch) => watch.changed().await,
                    None => sleep(SESSIONS_POLL_EVERY).await,
                }
            };
            // When the agent stops, an answer keeps a lock that an error would lose.
            if self.stop.run_until_cancelled(timeout_at(deadline, changed)).await != Some(Ok(())) {
                request.seen = 0;
            }
        }
    }
}

fn request(caller: &ServiceName, action: KvAction, params: &Params) -> KvRequest {
    let mut request = KvRequest::new(action);
    (request.service, request.stale) = (Some(caller.clone()), params.has("stale"));
    request
}
