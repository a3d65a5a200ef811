//! Reports calls to transparent services that conflict with this host's own firewall.
//!
//! An allow rule decides whether a call is carried. The firewall's owner must still learn that a
//! rule of theirs has no effect.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::intercept::{CarriedCall, HelperEvent, HelperRequest, RuleConflict, RuleEffect};
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use tokio::time::{sleep, timeout};

use super::RESPONSE_TIMEOUT;
use crate::state::firewall::{HelperConnector, HelperSession};
use crate::state::members::CarriedCalls;
use crate::worker::Worker;

/// Listing a large ruleset takes about a second.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
const SHOWN_FOR: Duration = Duration::from_secs(120);

const KIND: &str = "firewall_conflict";

/// Checks the recent calls, for as long as the proxy runs. It needs no helper while there are none.
pub(crate) async fn report_firewall_conflicts(worker: Arc<Worker>, helper: HelperConnector) {
    let (members, mut session) = (&worker.shared.members, None);
    loop {
        sleep(CHECK_INTERVAL).await;
        let (calls, open) = (members.take_carried(), session.take());
        if calls.is_empty() {
            continue;
        }
        let checking = async {
            let mut open = open.map_or_else(|| HelperSession::open(&helper, &[]), Ok)?;
            check(&worker, &mut open, &calls).await.map(|()| open)
        };
        match timeout(RESPONSE_TIMEOUT, checking).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(open) => session = Some(open),
            Err(error) => {
                let message = format!("calls are not compared with the firewall's rules: {error}");
                members.report(KIND, 2 * CHECK_INTERVAL, Condition::notice(KIND, None, message));
            }
        }
    }
}

async fn check(
    worker: &Worker, session: &mut HelperSession, calls: &CarriedCalls,
) -> io::Result<()> {
    session.send(&HelperRequest::CheckFirewall(calls.keys().copied().collect())).await?;
    let mut passed = BTreeSet::from_iter(calls.keys().map(ends));
    loop {
        match session.next_event().await? {
            HelperEvent::Conflict(call, rule) => {
                // The rules are only a model. What has happened to the call must agree with it.
                let stops_agent = rule.effect == RuleEffect::StopsAgent;
                let known =
                    calls.get(&call).filter(|(_, is_connected)| *is_connected != stops_agent);
                let Some((service, _)) = known else { continue };
                // Closing a port keeps plaintext out. Adoption does that itself, so there the
                // firewall's owner may have meant to bar the client.
                let local = worker.shared.config.destinations();
                let was_admitted =
                    local.adopted.get(service).is_some_and(|all| all.contains(&call.client));
                if rule.effect == RuleEffect::Closes && !was_admitted {
                    continue;
                }
                let subject = format!("{KIND} {service} {}", call.is_inbound);
                let condition = condition(service, &call, &rule).about(ends(&call));
                passed.remove(&ends(&call));
                worker.shared.members.report(&subject, SHOWN_FOR, condition);
            }
            HelperEvent::Done(result) => {
                result.map_err(io::Error::other)?;
                worker.shared.members.withdraw(|shown| {
                    shown.kind == KIND
                        && shown.subject.as_ref().is_some_and(|it| passed.contains(it))
                });
                return Ok(());
            }
            _ => {}
        }
    }
}

fn ends(call: &CarriedCall) -> String {
    format!("{} to {}", call.client, call.server)
}

fn condition(service: &ServiceName, call: &CarriedCall, rule: &RuleConflict) -> Condition {
    let CarriedCall { client, server, .. } = call;
    let would = if rule.is_certain { "would" } else { "might" };
    let skipped = |effect: &str| {
        format!(
            "policy lets {client} reach {service} at {server}, which the firewall {would} {effect} \
             without the mesh"
        )
    };
    let (what, fix) = match rule.effect {
        RuleEffect::StopsAgent => (
            format!("the firewall stops calls from {client} to {service} at {server} on loopback"),
            remedy::accept_loopback(),
        ),
        RuleEffect::Tracks => (
            format!(
                "the firewall's conntrack helper cannot follow calls from {client} to {service} at \
                 {server}, so it admits no related connection"
            ),
            remedy::declare_related_ports(service),
        ),
        RuleEffect::Limits => (
            format!("calls from {client} to {service} at {server} skip a limit of the firewall"),
            remedy::limit_loopback(),
        ),
        RuleEffect::Translates => (skipped("send elsewhere"), remedy::drop_translation(service)),
        RuleEffect::Closes => (skipped("now refuse"), remedy::match_closed_port(service)),
        _ => (skipped("refuse"), remedy::match_firewall(service)),
    };
    let message = format!("{what}: {}", rule.text);
    match rule.is_certain || rule.effect == RuleEffect::StopsAgent {
        true => Condition::warning(KIND, Some(service.clone()), message, fix.into()),
        false => Condition::notice(KIND, Some(service.clone()), message),
    }
}
