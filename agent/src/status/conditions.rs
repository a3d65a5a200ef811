//! Turns the faults in the agent's status into conditions for `mesh status`. Pure.
//!
//! The pattern below names every field, so a new one does not compile until it is reported or known
//! to be no fault.

use std::collections::BTreeSet;

use mesh_core::api::{Condition, NameStatus};
use mesh_core::diagnosis::REGISTRATION_FAILED;
use mesh_core::name::ServiceName;
use mesh_core::remedy;

use super::Status;

/// Returns the faults in `status` that its heartbeats do not carry. A name counts only once a local
/// program has `looked_up` it, because others call their upstreams by address.
pub(super) fn of_status(status: &Status, looked_up: &BTreeSet<ServiceName>) -> Vec<Condition> {
    #[rustfmt::skip]
    let Status {
        listeners, register_error, reload_error, names, dns_errors, identity_errors,
        // The servers see these themselves, or get them with each heartbeat.
        stale_since: _, stream_error: _, revision: _, leaves: _, instances: _, refused, problems: _, exposed: _,
        // These are no faults.
        node: _, version: _, generation: _, started_at: _, listening: _, server: _, cache: _, barred: _,
    } = status;
    let mut found = Vec::new();
    for (service, line) in names.iter().filter(|(service, _)| looked_up.contains(*service)) {
        let name = NameStatus {
            service: service.clone(),
            address: line.address,
            ports: Vec::new(),
            problem: line.problem.clone(),
        };
        let taken = name.taken_ports().collect::<Vec<_>>().join(", ");
        if !taken.is_empty() {
            let message = format!("another program receives the calls to {service}: {taken}");
            found.push(Condition::outage(
                "name_conflict",
                Some(service.clone()),
                message,
                remedy::redirect_names().into(),
            ));
        }
    }
    // Heartbeats have those of gateways.
    for line in listeners.iter().filter(|line| !status.is_gateway_listener(line)) {
        let Some(error) = &line.error else { continue };
        let message =
            format!("{} cannot call {} at {}: {error}", line.instance, line.service, line.address);
        if line.awaits_bridge() {
            found.push(Condition::notice("listener_failed", Some(line.service.clone()), message));
            continue;
        }
        let fix = "stop the program that has that port, or change `listen` in the service file"
            .to_owned();
        found.push(Condition::outage("listener_failed", Some(line.service.clone()), message, fix));
    }
    for (setting, error) in dns_errors {
        let fix = format!(
            "stop the program that has that port, or change `{setting}` in agent.toml and reload the agent"
        );
        found.push(Condition::outage(
            "dns_failed",
            None,
            format!("names do not resolve: {error}"),
            fix,
        ));
    }
    for service in status.uncertified().into_iter().filter(|_| refused.is_empty()) {
        let Some(error) = identity_errors.get(&format!("service {service}")) else { continue };
        let message =
            format!("{service} has no certificate, so it can neither call nor be called: {error}");
        found.push(Condition::outage(
            "no_certificate",
            service.parse().ok(),
            message,
            remedy::run_doctor().into(),
        ));
    }
    if let Some(error) = register_error {
        let message = format!("changes to its instances are not registered: {error}");
        found.push(Condition::warning(
            REGISTRATION_FAILED,
            None,
            message,
            remedy::run_doctor().into(),
        ));
    }
    if let Some(error) = reload_error {
        let message = format!("its last reload failed, so its next start may fail too: {error}");
        let fix = remedy::reload_agent().into();
        found.push(Condition::warning("reload_failed", None, message, fix));
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::Severity;
    use mesh_core::time::UnixMillis;

    use super::*;
    use crate::status::NameLine;

    #[test]
    fn only_faults_become_conditions() {
        let mut status = Status::new("web-7".parse().unwrap(), 1, UnixMillis(5));
        let line = |reason: &str| {
            let problem = NameStatus::describe_ports(&[(80, reason.to_owned())]);
            NameLine { address: [127, 64, 0, 1].into(), ports: vec![8081], problem }
        };
        status.names.insert("left".parse().unwrap(), line("is left to other programs"));
        status.names.insert("unused".parse().unwrap(), line(NameStatus::PORT_TAKEN));
        let looked_up = ["left", "orders"].map(|name| name.parse().unwrap()).into();
        assert_eq!(of_status(&status, &looked_up), []);
        status.names.insert("orders".parse().unwrap(), line(NameStatus::PORT_TAKEN));
        status.reload_error = Some("unknown key".to_owned());
        let found = Vec::from_iter(
            of_status(&status, &looked_up).into_iter().map(|one| (one.kind, one.severity)),
        );
        let want = [("name_conflict", Severity::Outage), ("reload_failed", Severity::Warning)];
        assert_eq!(found, want.map(|(kind, severity)| (kind.to_owned(), severity)));
    }
}
