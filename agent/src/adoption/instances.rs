//! Decides whether this host accepts an instance that an admin has planned for it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh_core::adoption::{AdoptedInstance, AdoptionReport, Observations, Owner, Seen};
use mesh_core::intercept::{CarriedCall, HelperEvent, HelperRequest, RuleEffect};
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_core::unit::UnitPath;

use super::helper::HelperClient;
use crate::firewall::HostConsent;
use crate::registry::Instance;

/// Returns the direct connections that have reached `instance`, by dialed address and client.
pub(super) fn arrivals<'a>(
    instance: &'a AdoptedInstance, observations: &'a Observations,
) -> impl Iterator<Item = (SocketAddr, IpAddr, Seen)> + 'a {
    let own = observations.admitted.iter().filter(|(server, _)| instance.listens_at(**server));
    own.flat_map(|(server, clients)| clients.iter().map(|(client, seen)| (*server, *client, *seen)))
}

/// Returns whether the plan or root lets `client` connect to `instance` directly.
pub(super) fn is_excepted(
    instance: &AdoptedInstance, consent: Option<&HostConsent>, client: IpAddr,
) -> bool {
    let mut of_root = consent.iter().flat_map(|root| &root.except_from);
    instance.excepts(client) || of_root.any(|net| net.contains(client))
}

/// Returns why root's own settings rule out `instance`, also if it is adopted already. Pure.
pub(super) fn find_conflict(
    service: &ServiceName, instance: &AdoptedInstance, declared: &[Arc<Instance>],
    report: &AdoptionReport,
) -> Option<String> {
    let is_rival = |other: &&Arc<Instance>| {
        let unit = other.unit.as_ref().and_then(|unit| unit.parse::<UnitPath>().ok());
        let has_identity = instance.unit.is_some() || instance.user.is_some();
        other.id.as_str() == service.as_str()
            || other.service == *service
            || has_identity && unit == instance.unit && other.user == instance.user
    };
    if let Some(rival) = declared.iter().find(is_rival) {
        return Some(format!("{} declares it already", rival.source.display()));
    }
    let port = instance.port?;
    let mut listeners = report.listeners.iter().filter(|(address, _)| address.port() == port);
    listeners.find_map(|(_, owner)| match owner {
        Owner::Reserved => Some(format!("port {port} is that of SSH or the mesh, or is excepted")),
        Owner::Forwarded => Some(format!("port {port} is a container's; attach that instead")),
        Owner::Service(other) => Some(format!("port {port} belongs to the service {other}")),
        _ => None,
    })
}

/// Returns why the port of a new `instance` must not be adopted, or would not work then.
pub(super) fn check_port(
    instance: &AdoptedInstance, observations: &Observations, helper: &mut HelperClient,
) -> Option<String> {
    let port = instance.port?;
    if arrivals(instance, observations).next().is_none() {
        let at = instance.address.map(|address| format!(" of {address}")).unwrap_or_default();
        return Some(format!("no other host has reached port {port}{at}, so it may be private"));
    }
    let moved =
        arrivals(instance, observations).filter(|(_, client, _)| !instance.excepts(*client));
    let calls = moved.map(|(server, client, _)| CarriedCall::inbound(client, server)).collect();
    let events = match helper.ask(&HelperRequest::CheckFirewall(calls)) {
        Ok(events) => events,
        Err(error) => return Some(format!("the firewall helper failed: {error}")),
    };
    events.iter().find_map(obstacle).map(|(_, cause)| cause)
}

/// Returns the port of a call that the firewall would treat otherwise through the mesh, and why.
fn obstacle(event: &HelperEvent) -> Option<(u16, String)> {
    let HelperEvent::Conflict(call, rule) = event else { return None };
    let effect = match rule.effect {
        RuleEffect::Limits => format!("skip the limit {}; {}", rule.text, remedy::limit_loopback()),
        _ => format!("not pass {}", rule.text),
    };
    let cause = format!("calls through the mesh arrive on lo, and would {effect}");
    let works_directly = !matches!(rule.effect, RuleEffect::Refuses | RuleEffect::Closes);
    (rule.is_certain && works_directly).then(|| (call.server.port(), cause))
}

/// Adds what the firewall would do at the ports that are not `adopted`: where it would break calls
/// through the mesh, and where it would refuse a client at another address of this host.
pub(super) fn add_firewall_effects(
    report: &mut AdoptionReport, adopted: &BTreeSet<u16>, helper: &mut HelperClient,
) {
    const CLIENTS_MAX: usize = 8;
    let (mut seen, mut elsewhere) = (BTreeSet::new(), BTreeSet::new());
    let listeners = report.listeners.iter().filter(|(_, owner)| **owner != Owner::Reserved);
    let ports = &BTreeSet::from_iter(listeners.map(|(address, _)| address.port())) - adopted;
    let admitted = report.observations.admitted.iter();
    for (server, clients) in admitted.filter(|(server, _)| ports.contains(&server.port())) {
        for own in report.addresses.iter().filter(|ip| ip.is_ipv4() == server.is_ipv4()) {
            let call = |client: &_| CarriedCall::inbound(*client, (*own, server.port()).into());
            let calls = if *own == server.ip() { &mut seen } else { &mut elsewhere };
            calls.extend(clients.keys().take(CLIENTS_MAX).map(call));
        }
    }
    let mut check = |calls: BTreeSet<_>| {
        let events = (!calls.is_empty()).then(|| helper.ask(&HelperRequest::CheckFirewall(calls)));
        events.and_then(Result::ok).unwrap_or_default()
    };
    report.obstacles = check(seen).iter().filter_map(obstacle).collect();
    let port = |event| match event {
        HelperEvent::Conflict(call, rule) if rule.is_certain => {
            (rule.effect == RuleEffect::Refuses).then(|| call.server.port())
        }
        _ => None,
    };
    report.ports_by_address = check(elsewhere).into_iter().filter_map(port).collect();
}
