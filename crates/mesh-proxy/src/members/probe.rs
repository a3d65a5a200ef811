//! Finds out whether a connection that a caller is opening would reach a member.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::intercept::{Handshake, HelperRequest};
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_http::message::Fields;
use mesh_link::{Code, LinkError, Target, TcpOpen};
use tokio::time::{Instant, sleep, timeout};

use super::addresses::{candidates, destination};
use crate::http::headers;
use crate::listener::transparent::addresses::AddressIndex;
use crate::outbound::Destination;
use crate::outbound::held::dial_held;
use crate::upstream::pool::{LinkKey, remaining};
use crate::worker::Worker;

/// The head start of each member over the next, for a connection that any may take.
const HEAD_START: Duration = Duration::from_millis(100);

/// A host that has not answered within this time is silent. The kernel finds out in 3 s that a
/// neighbor is unreachable.
const SILENT_AFTER: Duration = Duration::from_secs(4);

/// The pause before a silent host is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// About when Linux gives up on a `connect`.
const HOLD_MAX: Duration = Duration::from_secs(120);

/// Returns the verdict on `handshake`. A silent host makes the caller wait, as it would without the
/// mesh, until the caller gives up or the servers declare that host gone. The connection is made by
/// `dialer`, and only once a member listens, so that one that is down costs no attempts.
pub(super) async fn decide(
    worker: &Worker, dialer: &Arc<Worker>, index: &AddressIndex, handshake: Handshake,
) -> HelperRequest {
    let deadline = Instant::now() + HOLD_MAX;
    while worker.shared.callers.is_connecting(handshake.client, handshake.server) {
        let config = worker.shared.config.current();
        let Some(to) = destination(&config, index, handshake.server) else { break };
        let (members, to) = (candidates(&config, &to), &to);
        drop(config);
        let ask = async |(member, position): (&Endpoint, u32)| {
            if position > 0 {
                sleep(HEAD_START * position.min(10)).await;
            }
            let answer = timeout(SILENT_AFTER, is_open(worker, to, member)).await.ok().flatten();
            answer.or((member.state == EndpointState::Gone).then_some(false))
        };
        let mut answers = FuturesUnordered::new();
        for (member, position) in members.iter().zip(0..) {
            answers.push(ask((member, position)));
        }
        let mut verdict = Some(false);
        while let Some(answer) = answers.next().await {
            if answer == Some(true) {
                verdict = dial_held(dialer, handshake, to.clone()).await;
                break;
            }
            verdict = verdict.and(answer);
        }
        if verdict == Some(true) {
            return HelperRequest::Accept(handshake);
        } else if verdict.is_some() || Instant::now() >= deadline {
            return HelperRequest::Refuse(handshake);
        }
        sleep(RETRY_PAUSE).await;
    }
    HelperRequest::Accept(handshake)
}

/// Returns whether `member` listens on the port of `to`, or `None` if its agent has not told.
async fn is_open(worker: &Worker, to: &Destination, member: &Endpoint) -> Option<bool> {
    let (service, snapshot) = (&to.service, worker.load());
    let target = Target { instance: member.instance.to_string(), port: to.port };
    if snapshot.is_local(service, member) {
        return Some(worker.is_member_listening(None, (service, &target), false).await);
    }
    // A peer accepts only services, and tells any of them whether an exported port is open.
    let identities = &worker.shared.identities;
    let of_service =
        || identities.services().into_iter().find_map(|name| identities.service(&name));
    let svid = snapshot.is_import(service).then(of_service).flatten();
    let svid = svid.unwrap_or_else(|| identities.node());
    let (source, destination) = (svid.current().id.clone(), snapshot.link_identity(service));
    let key = LinkKey { source, destination, address: member.address };
    drop(snapshot);
    let Ok((link, _)) = worker.links.get_link(&key, &svid, 2 * SILENT_AFTER).await else {
        // Without a valid certificate of its own, this host learns nothing about the other.
        return Some(remaining(svid.current().not_after).is_zero());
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
