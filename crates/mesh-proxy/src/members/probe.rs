//! Finds out whether a connection that a caller is opening would reach a member.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::adoption::CallEventKind;
use mesh_core::intercept::{CarriedCall, Handshake, HelperRequest};
use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_http::message::Fields;
use mesh_link::{Code, LinkError, Target, TcpOpen};
use tokio::time::{Instant, sleep, timeout};

use super::addresses::{candidates, destination};
use crate::http::headers;
use crate::listener::transparent::addresses::AddressIndex;
use crate::listener::transparent::name_of;
use crate::outbound::Destination;
use crate::outbound::held::{AGENT_WAIT, PATIENCE_MIN, SILENT_AFTER, dial_held};
use crate::upstream::pool::{LinkKey, remaining};
use crate::worker::Worker;

/// The head start of each member over the next, for a connection that any may take.
const HEAD_START: Duration = Duration::from_millis(100);

/// The pause before a silent host is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// About when Linux gives up on a `connect`.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(120);

/// Returns the verdict on `handshake`. A silent host makes the caller wait, as it would without the
/// mesh, until the caller gives up or the servers declare that host gone. The connection is made by
/// `dialer`.
pub(super) async fn decide(
    worker: &Worker, dialer: &Arc<Worker>, index: &AddressIndex, handshake: Handshake,
) -> HelperRequest {
    let (started_at, Handshake { client, server, .. }) = (Instant::now(), handshake);
    let record_failure = || {
        let store = &worker.shared.config;
        if let Some(to) = destination(&store.current(), index, server).and_then(|to| to.instance) {
            store.record_call(CallEventKind::Failed, &to.service, to.node.to_string());
        }
    };
    let mut deciding = std::pin::pin!(await_verdict(worker, dialer, index, handshake));
    let Ok(verdict) = timeout(AGENT_WAIT, &mut deciding).await else {
        record_failure();
        return deciding.await;
    };
    let has_given_up = started_at.elapsed() >= PATIENCE_MIN
        && !worker.shared.callers.is_connecting(client, server);
    if has_given_up || matches!(verdict, HelperRequest::Refuse(_)) {
        record_failure();
    }
    verdict
}

async fn await_verdict(
    worker: &Worker, dialer: &Arc<Worker>, index: &AddressIndex, handshake: Handshake,
) -> HelperRequest {
    let (started_at, Handshake { client, server, .. }) = (Instant::now(), handshake);
    while worker.shared.callers.is_connecting(client, server) {
        let config = worker.shared.config.current();
        let Some(mut to) = destination(&config, index, server) else {
            let removed = index.removed(&config, server);
            let Some(host) = removed.filter(|_| index.find(&config, server).is_none()) else {
                break;
            };
            let caller = worker.shared.callers.connecting_caller(client, server);
            worker.report_removed_host(caller.as_ref().map_or("unknown", name_of), server, &host);
            return HelperRequest::Refuse(handshake);
        };
        to.keep_source(|| Some(client));
        let (members, settings) = (candidates(&config, &to), config.service(&to.service));
        let is_http = settings.routes.as_ref().is_some_and(|routes| to.is_http(worker, routes));
        // The members of a cluster are asked first, so that one that is down costs no attempts.
        let asks_first = settings.clustered || is_http;
        let waits_for_agent = settings.is_transparent() && started_at.elapsed() < AGENT_WAIT;
        let transparent = settings.is_transparent().then(|| to.service.clone());
        let by_address = transparent.filter(|_| to.path.is_some());
        drop(config);
        let mut verdict = Some(true);
        if asks_first {
            verdict = is_any_open(worker, &to, &members, waits_for_agent).await;
        }
        if verdict == Some(true) {
            let moved = await_move(worker, index, server, to.service.clone());
            verdict = tokio::select! {
                biased;
                verdict = dial_held(dialer, handshake, to) => verdict,
                () = moved => continue,
            };
        }
        let is_gone =
            !asks_first && members.iter().all(|member| member.state == EndpointState::Gone);
        if verdict == Some(true) {
            if let Some(service) = &by_address {
                let call = CarriedCall::outbound(client.ip(), server);
                worker.shared.members.note_carried(call, service, true);
                worker.shared.config.note_path(client.ip(), server);
            }
            return HelperRequest::Accept(handshake);
        } else if by_address.is_some()
            && destination(&worker.shared.config.current(), index, server).is_none()
        {
            // The instance has left the mesh meanwhile, and its application may still listen.
            continue;
        } else if verdict.is_some() || is_gone || started_at.elapsed() >= HOLD_MAX {
            return HelperRequest::Refuse(handshake);
        }
        sleep(RETRY_PAUSE).await;
    }
    HelperRequest::Accept(handshake)
}

/// Waits until `address`, which may float, stands for another service than `former`.
async fn await_move(
    worker: &Worker, index: &AddressIndex, address: SocketAddr, former: ServiceName,
) {
    loop {
        sleep(RETRY_PAUSE).await;
        let present = destination(&worker.shared.config.current(), index, address);
        if present.is_some_and(|to| to.service != former) {
            return;
        }
    }
}

/// Returns whether one of `members` listens, or `None` if only silent ones might.
pub(super) async fn is_any_open(
    worker: &Worker, to: &Destination, members: &[Endpoint], waits_for_agent: bool,
) -> Option<bool> {
    let ask = async |(member, position): (&Endpoint, u32)| {
        if position > 0 {
            sleep(HEAD_START * position.min(10)).await;
        }
        let asking = is_open(worker, to, member, waits_for_agent);
        let answer = timeout(SILENT_AFTER, asking).await.ok().flatten();
        answer.or((member.state == EndpointState::Gone).then_some(false))
    };
    let mut answers = FuturesUnordered::new();
    for (member, position) in members.iter().zip(0..) {
        answers.push(ask((member, position)));
    }
    let mut verdict = Some(false);
    while let Some(answer) = answers.next().await {
        if answer == Some(true) {
            return answer;
        }
        verdict = verdict.and(answer);
    }
    verdict
}

/// Returns whether `member` listens on the port of `to`, or `None` if its agent has not told.
async fn is_open(
    worker: &Worker, to: &Destination, member: &Endpoint, waits_for_agent: bool,
) -> Option<bool> {
    let (service, snapshot) = (&to.service, worker.load());
    let target = Target { instance: member.instance.to_string(), port: to.port };
    if snapshot.is_local(service, member) && to.path.is_none() {
        return Some(
            worker.is_member_listening(None, (service, &target, to.neighbor), false).await,
        );
    }
    // A peer accepts only services, and tells any of them whether an exported port is open.
    let identities = &worker.shared.identities;
    let of_service =
        || identities.services().into_iter().find_map(|name| identities.service(&name));
    let svid = snapshot.is_import(service).then(of_service).flatten();
    let svid = svid.unwrap_or_else(|| identities.node());
    let (source, destination) = (svid.current().id.clone(), snapshot.link_identity(service));
    let key = LinkKey::new(source, destination, member.address, to.path);
    drop(snapshot);
    let Ok((link, _)) = worker.links.get_link(&key, &svid, 2 * SILENT_AFTER).await else {
        let is_transparent = worker.shared.config.current().service(service).is_transparent();
        if is_transparent && !waits_for_agent {
            worker.report_foreign_holder(to);
        }
        // Without a valid certificate of its own, this host learns nothing about the other.
        return (!waits_for_agent).then_some(remaining(svid.current().not_after).is_zero());
    };
    link.wait_for_peer_settings().await;
    if !link.accepts_probes() {
        return Some(link.is_open());
    }
    let mut open = TcpOpen { target, fields: Fields::new() };
    open.fields.set(headers::PROBE, b"once");
    match async { link.open_tcp(open)?.connected().await }.await {
        Err(LinkError::Reset(Code::UNAVAILABLE)) => Some(false),
        // An agent that is busy leaves it to the connection itself.
        Ok(()) | Err(LinkError::Reset(Code::DONE | Code::OVERLOADED)) => Some(true),
        Err(_) => None,
    }
}
