//! Tracks open connections so that they can be re-authorized. A connection is registered before it
//! is authorized, and is checked again whenever policy, revocation or identity changes. Only
//! connections that have become denied are closed.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use http::Method;
use mesh_auth::Verified;
use mesh_core::access::{AccessRequest, HttpRequest, Reason, RequestContext};
use mesh_core::identity::SpiffeId;
use mesh_core::inspect::{Forward, Inspector};
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::policy::{EndUser, OnUnhealthy};
use mesh_core::resource::EndpointState;
use mesh_core::route::RouteRequest;
use mesh_core::snapshot::Health;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Bundle;
use mesh_http::http1::protocols;
use mesh_http::message::{Fields, Target};
use mesh_net::fair_pool::Slot;
use mesh_net::tls::TrustStore;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

use super::close_signal::CloseSignal;
use super::cut::Cut;
use super::cut_log::CutLog;
use super::peer::{Peer, PeerTransport};
use crate::error::RequestError;
use crate::http::normalize::Canonical;
use crate::http::{headers, normalize};
use crate::state::model::{AppListeners, ProxyConfig};
use crate::state::shares::{Account, Role};

/// How long a request to an external service may go on after that service has moved into the mesh. This
/// host then no longer gets its rules.
const MOVE_GRACE: Duration = Duration::from_secs(15);

/// The open connections of one worker.
#[derive(Debug)]
pub(crate) struct ConnectionTracker {
    next: AtomicU64,
    open: Mutex<HashMap<u64, TrackedConnection>>,
    /// The number of entries that are links.
    links: AtomicUsize,
    idle: Notify,
    /// The inputs of the most recent check.
    last_inputs: Mutex<Option<AuthzInputs>>,
    /// The services that were external, with when they moved into the mesh.
    moved: Mutex<HashMap<ServiceName, Instant>>,
    /// Gets the HTTP requests that are closed here. Relays and links report their own.
    pub(crate) cuts: CutLog,
}

/// What to re-check for an open connection.
#[derive(Clone, Debug)]
pub(crate) enum AuthzCheck {
    /// Accepted but not yet identified: a TLS handshake in progress, or a local caller.
    Opening,
    /// A link with another agent. The peer must not be revoked. Its streams are checked separately.
    Link(Peer),
    /// A TCP connection to a local service. The caller must still be allowed.
    Tcp {
        /// The caller.
        peer: Peer,
        /// The destination service.
        service: ServiceName,
        /// How it came to its instance.
        pick: InstancePick,
    },
    /// A possibly long-lived HTTP request to a local service. The caller must still be allowed.
    Http {
        /// The caller.
        peer: Peer,
        /// The destination service.
        service: ServiceName,
        /// The request.
        request: Arc<InboundRequest>,
    },
    /// A connection from a local caller that acts as this service, or as the node if `None`. The
    /// service must still be registered on this host. Everything else is decided by the callee's
    /// agent.
    Local(Option<ServiceName>),
}

/// How the instance of a TCP connection was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InstancePick {
    /// By a load balancer.
    Balanced(InstanceId),
    /// By the application, or there is no instance.
    Dialed,
    /// By the application, at one of `member_ports`, which are TCP whatever the service speaks.
    MemberPort,
}

impl AuthzCheck {
    /// Returns 1 for a link and 0 otherwise.
    fn link_count(&self) -> usize {
        usize::from(matches!(self, Self::Link(_)))
    }
}

/// The parts of a request that access rules match on.
#[derive(Debug)]
pub(crate) struct InboundRequest {
    pub(crate) method: Method,
    /// The target as the client sent it.
    pub(crate) target: Target,
    pub(crate) canonical: Canonical,
    /// Whether the application gets the canonical path instead of the original.
    pub(crate) is_normalized: AtomicBool,
    /// The headers, with the canonical host and one `upgrade` for each offered protocol.
    pub(crate) fields: Fields,
    /// The verified end user.
    pub(crate) user: Option<Arc<Verified>>,
    /// Whether the request has passed a site's login only for its token or API key.
    pub(crate) requires_user: bool,
    /// When the response began, if the request has a user and the response is a stream.
    pub(crate) stream_since: OnceLock<UnixMillis>,
    /// The number of request body bytes forwarded so far.
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) arrived_at: tokio::time::Instant,
    pub(crate) has_response: AtomicBool,
}

#[derive(Debug)]
struct TrackedConnection {
    check: AuthzCheck,
    close: CloseSignal,
    /// The slot of a caller that is no service. Boxed, because few connections have one.
    slot: Option<Box<Slot<Option<u32>>>>,
}

/// The inputs that connections are authorized against. Holding them keeps their addresses from
/// being reused, so they can be compared by pointer.
#[derive(Debug)]
struct AuthzInputs {
    config: Arc<ProxyConfig>,
    trust: Arc<Bundle>,
}

impl AuthzInputs {
    /// Returns whether every input that `check` depends on is the same object as in `before`.
    fn unchanged_for(&self, before: &Self, check: &AuthzCheck) -> bool {
        let same_trust = Arc::ptr_eq(&self.trust, &before.trust);
        match check {
            AuthzCheck::Link(_) => same_trust,
            // Health changes without the rules.
            AuthzCheck::Tcp { service, .. } if closes_unhealthy(&self.config, service) => false,
            AuthzCheck::Tcp { service, .. } | AuthzCheck::Http { service, .. } => {
                same_trust
                    && self.config.service(service).has_same_rules(before.config.service(service))
            }
            // These are cheap to re-check.
            AuthzCheck::Opening | AuthzCheck::Local(_) => false,
        }
    }
}

/// Keeps a connection in the tracker until dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    id: u64,
    connections: Arc<ConnectionTracker>,
    /// Fires when the connection must close.
    pub(crate) close: CloseSignal,
}

impl ConnectionTracker {
    pub(crate) fn new(cuts: CutLog) -> Arc<Self> {
        Arc::new(Self {
            next: AtomicU64::new(0),
            open: Mutex::default(),
            links: AtomicUsize::new(0),
            idle: Notify::new(),
            last_inputs: Mutex::default(),
            moved: Mutex::default(),
            cuts,
        })
    }

    /// Registers a connection. Call this before authorizing it, so that the next check catches any
    /// change in between.
    pub(crate) fn register(self: &Arc<Self>, check: AuthzCheck) -> Registration {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let close = CloseSignal::default();
        self.links.fetch_add(check.link_count(), Ordering::Relaxed);
        self.lock().insert(id, TrackedConnection { check, close: close.clone(), slot: None });
        Registration { id, connections: Arc::clone(self), close }
    }

    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> usize {
        self.lock().len()
    }

    /// Returns the number of open connections excluding links, which stay open for hours regardless
    /// of traffic.
    pub(crate) fn open_without_links(&self) -> usize {
        self.open().saturating_sub(self.links.load(Ordering::Relaxed))
    }

    /// Releases excess capacity in the connection table.
    pub(crate) fn shrink(&self) {
        let mut open = self.lock();
        let capacity = open.len() * 2;
        open.shrink_to(capacity);
    }

    /// Returns the number of requests and connections that are using the local instance of
    /// `service` on `port`, or could still be sent there. A drain cannot move a connection to an
    /// address, so those count only `with_dialed`.
    pub(crate) fn in_flight_to(
        &self, service: &ServiceName, port: u16, with_dialed: bool,
    ) -> usize {
        // The connections among the members of a cluster end only when one of them stops.
        let is_member = |peer: &Peer| peer.id().as_service().is_some_and(|(_, id)| id == service);
        let targets_instance = |entry: &&TrackedConnection| match &entry.check {
            AuthzCheck::Tcp {
                peer, pick: InstancePick::Dialed | InstancePick::MemberPort, ..
            } if !with_dialed || is_member(peer) => false,
            AuthzCheck::Tcp { service: destination, .. }
            | AuthzCheck::Http { service: destination, .. } => {
                destination == service && [0, port].contains(&entry.close.port())
            }
            AuthzCheck::Opening | AuthzCheck::Link(_) | AuthzCheck::Local(_) => false,
        };
        self.lock().values().filter(targets_instance).count()
    }

    /// Returns whether the local `service` is an end of any connection.
    pub(crate) fn is_in_use(&self, service: &ServiceName) -> bool {
        self.lock().values().any(|entry| match &entry.check {
            AuthzCheck::Tcp { service: end, .. }
            | AuthzCheck::Http { service: end, .. }
            | AuthzCheck::Local(Some(end)) => end == service,
            AuthzCheck::Opening | AuthzCheck::Link(_) | AuthzCheck::Local(None) => false,
        })
    }

    /// Returns the caller and the callee of each connection to a host's address whose local end is
    /// `local`, or of all such connections.
    pub(crate) fn by_address(&self, local: Option<&ServiceName>) -> Vec<(String, ServiceName)> {
        let is_meant = |service: Option<&ServiceName>| local.is_none() || local == service;
        let ends = |entry: &TrackedConnection| match &entry.check {
            AuthzCheck::Tcp { peer, service, .. } | AuthzCheck::Http { peer, service, .. } => {
                let host = peer.address.filter(|_| is_meant(Some(service)))?.ip().to_canonical();
                Some((format!("{} at {host}", peer.name), service.clone()))
            }
            AuthzCheck::Local(caller) => {
                let callee = entry.close.destination().filter(|_| is_meant(caller.as_ref()))?;
                let caller = caller.as_ref().map_or("a process", ServiceName::as_str);
                Some((format!("{caller} on this host"), callee.clone()))
            }
            AuthzCheck::Opening | AuthzCheck::Link(_) => None,
        };
        self.lock().values().filter(|entry| entry.close.is_by_address()).filter_map(ends).collect()
    }

    /// Returns the connections that have a seat of `account`, oldest first, each with its caller if known.
    pub(crate) fn seated(&self, account: &Arc<Account>) -> Vec<(CloseSignal, Option<Peer>)> {
        let caller = |check: &AuthzCheck| match check {
            AuthzCheck::Tcp { peer, .. } | AuthzCheck::Http { peer, .. } => Some(Arc::clone(peer)),
            AuthzCheck::Opening | AuthzCheck::Link(_) | AuthzCheck::Local(_) => None,
        };
        let open = self.lock();
        let mut all = Vec::from_iter(open.iter().filter(|(_, one)| one.close.has_seat_of(account)));
        all.sort_unstable_by_key(|(id, _)| **id);
        all.into_iter().map(|(_, entry)| (entry.close.clone(), caller(&entry.check))).collect()
    }

    /// Returns for each link the local service that reads from it, and the bytes that wait for that.
    pub(crate) fn unread_in_links(&self) -> Vec<(Role, Box<str>, usize)> {
        let links =
            Vec::from_iter(self.lock().values().filter_map(|one| one.close.link().cloned()));
        links.into_iter().map(|(role, name, control)| (role, name, control.unread())).collect()
    }

    /// Waits until no connection is open. Cancel safe.
    pub(crate) async fn wait_until_empty(&self) {
        self.wait_until_none(|_| true).await;
    }

    /// Waits until no local caller is connected. Cancel safe.
    pub(crate) async fn wait_for_local_callers(&self) {
        self.wait_until_none(|check| matches!(check, AuthzCheck::Opening | AuthzCheck::Local(_)))
            .await;
    }

    async fn wait_until_none(&self, predicate: fn(&AuthzCheck) -> bool) {
        loop {
            // `Notified` receives every notification from the moment it is created.
            let changed = self.idle.notified();
            if !self.lock().values().any(|entry| predicate(&entry.check)) {
                return;
            }
            changed.await;
        }
    }

    /// Ties the connections to a renamed instance to its new name, and so to its health.
    pub(crate) fn follow_renames(&self, instances: &AppListeners) {
        let renames: HashMap<_, _> = instances
            .iter()
            .flat_map(|(id, of)| of.former_names.iter().map(move |old| (old, id)))
            .collect();
        if renames.is_empty() {
            return;
        }
        for entry in self.lock().values_mut() {
            if let AuthzCheck::Tcp { pick: InstancePick::Balanced(id), .. } = &mut entry.check
                && let Some(new) = renames.get(&*id)
            {
                *id = InstanceId::clone(new);
            }
        }
    }

    /// Closes the connections that `config` and `trust` deny, and returns their number.
    ///
    /// Most changes only affect endpoints, so a connection is skipped if its rules and the trust
    /// bundle are unchanged. This also holds for connections registered since the last check,
    /// because they were authorized against that check's inputs or newer ones.
    ///
    /// A process that `is_replaced` runs no health checks, and goes by what the servers know.
    pub(crate) fn recheck(
        &self, config: &Arc<ProxyConfig>, trust: &TrustStore, is_replaced: bool,
    ) -> usize {
        let inputs = AuthzInputs { config: Arc::clone(config), trust: trust.bundle() };
        let mut last_inputs = self.last_inputs.lock().unpoisoned();
        let before = last_inputs.take();
        let is_unchanged = |check: &AuthzCheck| {
            before.as_ref().is_some_and(|before| inputs.unchanged_for(before, check))
        };
        let open = self.lock();
        let changed = open.values().filter(|entry| !is_unchanged(&entry.check));
        let cut_of = |entry: &TrackedConnection| {
            let may_finish = || self.may_finish(&entry.check, before.as_ref(), config);
            reason_to_close(&entry.check, config, trust, is_replaced)
                .filter(|cut| *cut != Cut::Denied || !may_finish())
        };
        let closed =
            changed.filter_map(|entry| cut_of(entry).map(|cut| self.close(entry, cut))).count();
        drop(open);
        *last_inputs = Some(inputs);
        closed
    }

    /// Returns whether `check` is of a request whose external service has just moved into the mesh.
    fn may_finish(
        &self, check: &AuthzCheck, before: Option<&AuthzInputs>, now: &ProxyConfig,
    ) -> bool {
        let AuthzCheck::Http { service, .. } = check else { return false };
        let runs_elsewhere = now.snapshot.rules(service).is_none()
            && now.snapshot.endpoints.get(service).is_some_and(|of| !of.endpoints.is_empty());
        let mut moved = self.moved.lock().unpoisoned();
        if runs_elsewhere && before.is_some_and(|it| it.config.snapshot.outside(service).is_some())
        {
            moved.insert(service.clone(), Instant::now());
        }
        runs_elsewhere && moved.contains_key(service)
    }

    /// Returns whether the time of requests that `may_finish` has run out. The next check then closes them.
    pub(crate) fn end_grace(&self) -> bool {
        let mut last_inputs = self.last_inputs.lock().unpoisoned();
        let mut moved = self.moved.lock().unpoisoned();
        let has_ended = moved.extract_if(|_, at| at.elapsed() >= MOVE_GRACE).count() > 0;
        last_inputs.take_if(|_| has_ended);
        has_ended
    }

    /// Closes the requests whose end user fails `is_valid`, and returns their number.
    pub(crate) fn recheck_users(
        &self, is_valid: impl Fn(&ServiceName, &Verified, Option<UnixMillis>) -> bool,
    ) -> usize {
        let is_invalid = |entry: &&TrackedConnection| {
            let AuthzCheck::Http { service, request, .. } = &entry.check else { return false };
            !entry.close.is_closed()
                && request.user.as_ref().is_some_and(|user| {
                    !is_valid(service, user, request.stream_since.get().copied())
                })
        };
        self.lock()
            .values()
            .filter(is_invalid)
            .inspect(|entry| self.close(entry, Cut::Denied))
            .count()
    }

    /// Closes the calls within the host that were open while an end had a `revoked` certificate, as
    /// a link ends with any certificate that was proven on it.
    pub(crate) fn close_revoked_local(&self, revoked: &[(SpiffeId, u64)]) {
        for entry in self.lock().values() {
            if let AuthzCheck::Tcp { peer, .. } | AuthzCheck::Http { peer, .. } = &entry.check
                && revoked.iter().any(|(id, last)| peer.has_local_end(id, *last))
            {
                self.close(entry, Cut::Revoked);
            }
        }
    }

    /// Closes every link, which ends its streams with the reason `cut`.
    pub(crate) fn close_links(&self, cut: Cut) {
        let open = self.lock();
        let links = open.values().filter(|entry| entry.check.link_count() > 0);
        links.for_each(|entry| self.close(entry, cut));
    }

    /// Closes every connection of a local caller, and every TCP connection to a local service.
    pub(crate) fn close_local_ends(&self, cut: Cut) {
        let open = self.lock();
        let is_local = |check: &_| matches!(check, AuthzCheck::Local(_) | AuthzCheck::Tcp { .. });
        let local = open.values().filter(|entry| is_local(&entry.check));
        local.for_each(|entry| self.close(entry, cut));
    }

    /// Closes the requests that have had no response for `limit`, and returns their number.
    pub(crate) fn close_unanswered(&self, limit: Duration) -> usize {
        let is_unanswered = |entry: &&TrackedConnection| {
            matches!(&entry.check, AuthzCheck::Http { request, .. }
                if !request.has_response.load(Ordering::Relaxed)
                    && request.arrived_at.elapsed() >= limit)
        };
        let open = self.lock();
        open.values().filter(is_unanswered).map(|entry| self.close(entry, Cut::IdleTimeout)).count()
    }

    fn close(&self, entry: &TrackedConnection, cut: Cut) {
        if entry.close.is_closed() {
            return;
        }
        if let AuthzCheck::Http { peer, service, .. } = &entry.check
            && !entry.close.is_relayed()
            && (cut, peer.transport) != (Cut::Revoked, PeerTransport::Link)
        {
            self.cuts.record("inbound", (&peer.name, service.as_str()), cut, 1);
        }
        entry.close.close(cut);
    }

    /// Blocks all registrations until the result is dropped.
    #[cfg(test)]
    pub(crate) fn hold(&self) -> impl Sized {
        self.lock()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<u64, TrackedConnection>> {
        self.open.lock().unpoisoned()
    }
}

fn reason_to_close(
    check: &AuthzCheck, config: &ProxyConfig, trust: &TrustStore, is_replaced: bool,
) -> Option<Cut> {
    match check {
        AuthzCheck::Link(peer) | AuthzCheck::Tcp { peer, .. } | AuthzCheck::Http { peer, .. }
            if peer.is_revoked(trust) =>
        {
            Some(Cut::Revoked)
        }
        AuthzCheck::Tcp { peer, service, pick } => {
            if !allows(config, service, peer.id(), None, *pick == InstancePick::MemberPort) {
                return Some(Cut::Denied);
            }
            // It was opened before its service got an egress gateway.
            let gateway = config.snapshot.routes.get(service).and_then(|routes| routes.gateway());
            if peer.transport == PeerTransport::Host
                && gateway
                    .is_some_and(|gateway| config.snapshot.instances_of(gateway).next().is_none())
            {
                return Some(Cut::Denied);
            }
            let InstancePick::Balanced(instance) = pick else { return None };
            (closes_unhealthy(config, service)
                && is_failing(config, service, instance, is_replaced))
            .then_some(Cut::Unhealthy)
        }
        AuthzCheck::Http { peer, service, request } => {
            (!allows(config, service, peer.id(), Some(request), false)).then_some(Cut::Denied)
        }
        AuthzCheck::Local(Some(service)) => {
            config.snapshot.instances_of(service).next().is_none().then_some(Cut::ServiceRemoved)
        }
        AuthzCheck::Opening | AuthzCheck::Link(_) | AuthzCheck::Local(None) => None,
    }
}

fn closes_unhealthy(config: &ProxyConfig, service: &ServiceName) -> bool {
    config.service(service).on_unhealthy == Some(OnUnhealthy::Close)
}

fn is_failing(
    config: &ProxyConfig, service: &ServiceName, id: &InstanceId, is_replaced: bool,
) -> bool {
    let snapshot = &config.snapshot;
    if !is_replaced {
        return snapshot.hosted.get(id).is_some_and(|instance| instance.health == Health::Critical);
    }
    let mut endpoints = snapshot.endpoints.get(service).into_iter().flat_map(|of| &of.endpoints);
    endpoints.any(|one| {
        (&one.node, &one.instance, one.state) == (&snapshot.host.node, id, EndpointState::Critical)
    })
}

/// Returns whether the active access policy still allows the request or connection. The protocol is
/// re-checked too.
fn allows(
    config: &ProxyConfig, service: &ServiceName, caller: &SpiffeId,
    request: Option<&InboundRequest>, is_member_port: bool,
) -> bool {
    let Some(rules) = config.service(service).rules() else { return false };
    if !is_member_port && rules.protocol.unwrap_or_default().is_http() != request.is_some() {
        return false;
    }
    let requires_user = request.is_some_and(|request| request.requires_user);
    let mut context = request.map(InboundRequest::context).unwrap_or_default();
    if let Some(request) = request {
        // A route added since then is no reason to close anything.
        let inspector = rules.inspector();
        context.client.take_if(|_| !inspector.trusts_proxy(caller));
        let is_as_sent =
            |forward| forward == Forward::Original || request.is_normalized.load(Ordering::Relaxed);
        if !request.check_spelling(&inspector, caller).is_ok_and(is_as_sent)
            || !request.may_upgrade(&inspector)
        {
            return false;
        }
    }
    let headers = request.map(InboundRequest::headers);
    let http = request.zip(headers.as_deref()).map(|(request, headers)| request.request(headers));
    let request = AccessRequest { caller, http };
    let decision = rules.decide(&request, context);
    (decision.allowed
        || decision.reason == Reason::NoRule && config.local.auditing.contains(service))
        && (!requires_user || rules.allow_as_user(&request, context))
}

impl InboundRequest {
    /// The canonical path, without the query.
    pub(crate) fn path(&self) -> &str {
        self.canonical.path(&self.target.path_and_query)
    }

    /// Returns whether the method or path needs a spelling check.
    pub(crate) fn needs_spelling_check(&self) -> bool {
        normalize::needs_spelling_check(&self.method, &self.canonical)
    }

    /// Returns which spelling of the path `inspector` lets `caller` send to the application.
    pub(crate) fn check_spelling(
        &self, inspector: &Inspector<'_>, caller: &SpiffeId,
    ) -> Result<Forward, RequestError> {
        if !self.needs_spelling_check() {
            return Ok(Forward::Original);
        }
        let headers = self.headers();
        let request =
            RouteRequest { caller, http: self.request(&headers), query: self.target.parts().1 };
        normalize::check_spelling(inspector, &self.target.path_and_query, &request)
    }

    /// Whether `inspector` allows all protocols that the application is offered.
    pub(crate) fn may_upgrade(&self, inspector: &Inspector<'_>) -> bool {
        protocols(&self.fields).all(|protocol| inspector.allows_upgrade(protocol))
    }

    pub(crate) fn end_user(&self) -> Option<&EndUser> {
        self.user.as_ref().map(|verified| &verified.user)
    }

    /// The end user and the client address as rules see them.
    pub(crate) fn context(&self) -> RequestContext<'_> {
        RequestContext { user: self.end_user(), client: headers::client_address(&self.fields) }
    }

    /// The headers as rules see them.
    pub(crate) fn headers(&self) -> Vec<(&str, &[u8])> {
        self.fields.pairs().collect()
    }

    /// The request as rules see it.
    pub(crate) fn request<'a>(&'a self, headers: &'a [(&'a str, &'a [u8])]) -> HttpRequest<'a> {
        HttpRequest { method: self.method.as_str(), path: self.path(), headers }
    }
}

impl Registration {
    /// Creates a second entry with the same check, for a part of the request that may outlive this
    /// entry.
    pub(crate) fn duplicate(&self) -> Self {
        let connections = Arc::clone(&self.connections);
        let (id, close) =
            (connections.next.fetch_add(1, Ordering::Relaxed), CloseSignal::default());
        close.set_port(self.close.port());
        close.set_by_address(self.close.is_by_address());
        // A re-check closes entries under this lock, so it either closes both entries or has
        // already closed this one.
        let mut open = self.connections.lock();
        match open
            .get(&self.id)
            .filter(|_| !self.close.is_closed())
            .map(|entry| entry.check.clone())
        {
            Some(check) => {
                connections.links.fetch_add(check.link_count(), Ordering::Relaxed);
                open.insert(id, TrackedConnection { check, close: close.clone(), slot: None });
            }
            None => close.close(self.close.cut()),
        }
        Self { id, connections, close }
    }

    /// Keeps `slot` for as long as the connection is registered.
    pub(crate) fn hold(&self, slot: Slot<Option<u32>>) {
        if let Some(entry) = self.connections.lock().get_mut(&self.id) {
            entry.slot.replace(Box::new(slot));
        }
    }

    /// Replaces the check once more is known about the connection.
    pub(crate) fn set_check(&self, check: AuthzCheck) {
        if let Some(entry) = self.connections.lock().get_mut(&self.id) {
            let links = &self.connections.links;
            links.fetch_add(check.link_count(), Ordering::Relaxed);
            links.fetch_sub(entry.check.link_count(), Ordering::Relaxed);
            entry.check = check;
        }
        self.connections.idle.notify_waiters();
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let entry = self.connections.lock().remove(&self.id);
        let links = entry.map_or(0, |entry| entry.check.link_count());
        self.connections.links.fetch_sub(links, Ordering::Relaxed);
        self.connections.idle.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use mesh_net::tls::PeerIdentity;

    use mesh_core::catalog::KeyHash;
    use mesh_core::identity::SpiffeId;
    use mesh_core::policy::AccessMode;
    use mesh_core::resource::ServiceAccess;
    use mesh_core::revision::Revision;

    use super::*;
    use crate::connection::peer::{PeerTransport, VerifiedPeer};
    use crate::testing::empty;

    #[test]
    fn recheck_is_skipped_when_rules_and_trust_are_unchanged() {
        let id: SpiffeId = "spiffe://td/ns/default/dc/dc1/svc/orders".parse().unwrap();
        let service: ServiceName = "orders".parse().unwrap();
        let peer = PeerIdentity {
            id: id.clone(),
            key: KeyHash([1; 32]),
            serial: "1".to_owned(),
            not_after: UnixMillis(0),
            expired: false,
            beside: Vec::new(),
        };
        let access = ServiceAccess {
            service: service.clone(),
            id,
            revision: Revision::ZERO,
            protocol: None,
            mode: AccessMode::Enforce,
            version: 1,
            rules: Vec::new(),
            limits: Vec::new(),
            path_allows: Default::default(),
        };
        let mut next = empty();
        next.access.insert(service.clone(), Arc::new(access.clone()));
        let first = Arc::new(next.clone());
        next.revision = Revision::new(1, 1);
        let endpoints = Arc::new(next.clone());
        next.access.insert(service.clone(), Arc::new(access));
        let rules = Arc::new(next);
        let (trust, denies) = (TrustStore::empty(), TrustStore::empty());
        let connections = ConnectionTracker::new(CutLog::default());
        let peer = VerifiedPeer::new(peer, PeerTransport::Native);
        let _open =
            connections.register(AuthzCheck::Tcp { peer, service, pick: InstancePick::Dialed });
        // No caller is allowed, so the result is 1 whenever the connection is re-checked.
        let cases = [
            ("at first", &first, &trust, 1),
            ("other endpoints", &endpoints, &trust, 0),
            ("other rules", &rules, &trust, 1),
            ("another deny list", &rules, &denies, 1),
            ("nothing new", &rules, &denies, 0),
        ];
        for (case, snapshot, trust, want) in cases {
            let config = ProxyConfig::for_test(Arc::clone(snapshot), Default::default());
            assert_eq!(connections.recheck(&config, trust, false), want, "{case}");
        }
    }
}
