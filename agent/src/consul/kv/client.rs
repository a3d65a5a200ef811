//! Sends requests for the KV store to the servers.
//!
//! They have a connection of their own, so that no application can hold up the agent's own requests,
//! and each service has a share of it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mesh_core::api::{KvAction, KvChanges, KvChangesRequest, KvRequest};
use mesh_core::api_routes::route;
use mesh_core::kv::KvReply;
use mesh_core::name::ServiceName;
use mesh_net::client::{Client, ClientError, ErrorKind};
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::contact::ServerContact;
use crate::api_clients::ApiClients;
use crate::consul::request::ConsulError;

/// The requests in progress, for one service and in all. A server allows 100 on a connection, and the
/// rest are left for renewals and for changes.
const SERVICE_REQUESTS_MAX: usize = 48;
const REQUESTS_MAX: usize = 80;
const RENEWALS_MAX: usize = 16;
/// How long a request waits for its turn.
const QUEUE_MAX: Duration = Duration::from_secs(30);
/// How long a request is repeated while there is no leader, as in Consul.
const HOLD_MAX: Duration = Duration::from_secs(7);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How much longer than its wait a request for changes may take.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct KvClient {
    clients: Arc<ApiClients>,
    /// The client, and the agent's own at the time. That is replaced with the node's certificate.
    own: Mutex<Option<(Client, Arc<Client>)>>,
    turns: Mutex<BTreeMap<ServiceName, Weak<Semaphore>>>,
    requests: Semaphore,
    renewals: Semaphore,
    /// Whether a server with a leader responds.
    contact: ServerContact,
    /// Whether any server does, which is enough for a stale read.
    stale_contact: ServerContact,
}

impl KvClient {
    pub(super) fn new(clients: Arc<ApiClients>) -> Self {
        Self {
            clients,
            own: Mutex::default(),
            turns: Mutex::default(),
            requests: Semaphore::new(REQUESTS_MAX),
            renewals: Semaphore::new(RENEWALS_MAX),
            contact: ServerContact::default(),
            stale_contact: ServerContact::default(),
        }
    }

    /// Waits until `service` may have one more request in progress.
    pub(super) async fn turn(
        &self, service: &ServiceName,
    ) -> Result<OwnedSemaphorePermit, ConsulError> {
        let share = {
            let mut turns = self.turns.lock().unpoisoned();
            turns.get(service).and_then(Weak::upgrade).unwrap_or_else(|| {
                let share = Arc::new(Semaphore::new(SERVICE_REQUESTS_MAX));
                turns.retain(|_, share| share.strong_count() > 0);
                turns.insert(service.clone(), Arc::downgrade(&share));
                share
            })
        };
        timeout(QUEUE_MAX, share.acquire_owned()).await.ok().and_then(Result::ok).ok_or_else(busy)
    }

    /// Sends a read in a turn of `service`. It fails once the servers are lost.
    pub(super) async fn read(
        &self, service: &ServiceName, request: &KvRequest,
    ) -> Result<KvReply, ConsulError> {
        let reading = async {
            let _turn = self.turn(service).await?;
            self.send(request).await
        };
        let contact = if request.stale { &self.stale_contact } else { &self.contact };
        // Cancel safe: a read changes nothing.
        tokio::select! {
            biased;
            result = reading => result,
            () = contact.lost() => {
                Err(ConsulError::Failed("No cluster leader: no server with a leader responds".to_owned()))
            }
        }
    }

    /// Finds out when the servers are back, which a read may have no time for. Never returns.
    pub(super) async fn restore_contact(&self) {
        loop {
            self.contact.in_doubt().await;
            drop(self.changes(&KvChangesRequest::default()).await);
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn send(&self, request: &KvRequest) -> Result<KvReply, ConsulError> {
        let is_renewal = matches!(request.action, KvAction::RenewSession(_));
        if is_renewal || matches!(request.action, KvAction::CreateSession(_)) {
            // A lock's holder waits on this process, and learns that it is frozen only if it ends.
            mesh_net::notify::hasten_watchdog();
        }
        let slots = if is_renewal { &self.renewals } else { &self.requests };
        let _slot = timeout(QUEUE_MAX, slots.acquire()).await.map_err(|_| busy())?;
        let (is_safe, deadline) =
            (is_renewal || request.action.is_read(), Instant::now() + HOLD_MAX);
        loop {
            let client = self.client().map_err(|error| ConsulError::of_servers(&error))?;
            let call = client.route::<route::NodeKv>();
            let sent_at = Instant::now();
            let result = if is_safe { call.idempotent() } else { call }.send(request).await;
            self.stale_contact.record(sent_at, has_reached_server(&result));
            // A server without a leader answers stale reads too.
            if !request.stale {
                self.contact.record(sent_at, is_answered(&result));
            }
            let error = match result {
                Ok(response) => return Ok(response.value),
                Err(error) => error,
            };
            let may_repeat = match &error {
                ClientError::Unreachable { .. } => true,
                // The servers may not know yet that a session's check passes.
                ClientError::Api { status, .. } => *status == 503 || error.has_code("not_found"),
                other => is_safe && other.kind() == ErrorKind::Unavailable,
            };
            if matches!(error, ClientError::Unknown { .. }) {
                client.prefer_next();
            }
            if !may_repeat || Instant::now() >= deadline {
                return Err(ConsulError::of_servers(&error));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn changes(
        &self, request: &KvChangesRequest,
    ) -> Result<KvChanges, ClientError> {
        let client = self.client()?.with_timeout(CHANGES_TIMEOUT);
        let wait = Duration::from_millis(KvChangesRequest::WAIT_MS);
        let call = client.route::<route::KvChanges>().idempotent().extra_time(wait);
        let sent_at = Instant::now();
        let result = call.send(request).await.inspect_err(|_| client.prefer_next());
        self.contact.record(sent_at, is_answered(&result));
        self.stale_contact.record(sent_at, has_reached_server(&result));
        Ok(result?.value)
    }

    fn client(&self) -> Result<Client, ClientError> {
        let current = self.clients.current();
        let mut own = self.own.lock().unpoisoned();
        let is_current = |(client, of): &&(Client, Arc<Client>)| {
            Arc::ptr_eq(of, &current) && client.addresses() == current.addresses()
        };
        if let Some((client, _)) = own.as_ref().filter(is_current) {
            return Ok(client.clone());
        }
        let client = self.clients.fresh()?;
        client.prefer(&current.preferred());
        Ok(own.insert((client, current)).0.clone())
    }
}

fn is_answered<T>(result: &Result<T, ClientError>) -> bool {
    let kind = result.as_ref().err().map(ClientError::kind);
    !matches!(kind, Some(ErrorKind::Unavailable | ErrorKind::Unknown))
}

fn has_reached_server<T>(result: &Result<T, ClientError>) -> bool {
    is_answered(result) || matches!(result, Err(ClientError::Api { .. }))
}

fn busy() -> ConsulError {
    ConsulError::Busy("too many requests for the KV store are in progress: try again".to_owned())
}
