//! The text output of `mesh service`.

use std::collections::BTreeMap;

use mesh_core::api::{OutOfService, ServiceResponse, ServiceSummary, TrafficProblem};
use mesh_core::catalog::{Instance, OutOfServiceReason};
use mesh_core::name::ServiceName;
use mesh_core::policy::Protocol;
use mesh_core::resource::EndpointState;

use super::adopt::templates::STOP_REASON;
use super::inspect::HostListing;
use crate::error::count;
use crate::output::{sanitize, table};

/// By gateway, the number of hosts that run it.
pub(super) type GatewayHosts = BTreeMap<ServiceName, usize>;

/// Formats the list of services.
pub(super) fn services(summaries: &[ServiceSummary], gateways: &GatewayHosts) -> String {
    if summaries.is_empty() {
        return "no services yet: register one on its host with `mesh service add`".to_owned();
    }
    let rows = summaries.iter().map(|summary| {
        vec![
            summary.service.to_string(),
            protocol(summary.protocol).to_owned(),
            match (summary.instances, gateways.get(&summary.service)) {
                (0, Some(hosts)) => format!("gateway on {}", count(*hosts, "host")),
                (0, None) => "no endpoints".to_owned(),
                (instances, _) => format!("{}/{instances}", summary.healthy),
            },
            summary.access.as_str().to_owned(),
            summary.rules.to_string(),
            summary.modified.to_string(),
        ]
    });
    let services = table(&["SERVICE", "PROTOCOL", "HEALTHY", "ACCESS", "RULES", "MODIFIED"], rows);
    let out: Vec<String> = summaries.iter().flat_map(out_of_service).collect();
    if out.is_empty() { services } else { format!("{services}\n\n{}", out.join("\n")) }
}

/// Returns a line for each out-of-service instance, with the reason and the command that restores
/// it.
pub(crate) fn out_of_service(summary: &ServiceSummary) -> Vec<String> {
    let line = |OutOfService { node, instance, reason }: &OutOfService| {
        let OutOfServiceReason { maintenance, drained } = OutOfServiceReason::from_reason(reason);
        let undo = match (maintenance, drained.as_deref()) {
            (Some(_), _) => format!("`mesh service maintenance {instance} off`"),
            (None, Some(STOP_REASON)) => "start its unit".to_owned(),
            (None, _) => format!("`mesh service undrain {instance}`"),
        };
        let (service, cause) = (&summary.service, sanitize(reason));
        format!("{node}: {instance} of {service} receives no new requests ({cause}): {undo} there")
    };
    summary.out.iter().map(line).collect()
}

/// Formats one service with its instances and policy.
pub(super) fn service(response: &ServiceResponse) -> String {
    let summary = &response.summary;
    let healthy = match response.instances.len() {
        instances @ 1.. if response.endpoints.is_empty() => {
            format!("no endpoints: {} of a gateway or a client", count(instances, "instance"))
        }
        _ => format!("{} of {}", summary.healthy, summary.instances),
    };
    let mut out = format!(
        "service   {}\nidentity  {}\nprotocol  {}\naccess    {}\nhealthy   {healthy}\n",
        summary.service,
        response.id,
        protocol(summary.protocol),
        summary.access.as_str(),
    );
    if !response.endpoints.is_empty() {
        let rows = response.endpoints.iter().map(|endpoint| {
            let registered = response.instances.iter().find(|instance| {
                instance.node == endpoint.node && instance.spec.id == endpoint.instance
            });
            let failing = registered.map(failing_checks).filter(|checks| !checks.is_empty());
            let state = match failing {
                Some(checks) if endpoint.state == EndpointState::Critical => {
                    format!("critical: {checks}")
                }
                Some(_) | None => endpoint.state_reason().to_owned(),
            };
            vec![
                endpoint.instance.to_string(),
                endpoint.node.to_string(),
                endpoint.address.to_string(),
                registered.map_or_else(String::new, meta),
                state,
            ]
        });
        let endpoints = table(&["INSTANCE", "NODE", "AGENT", "META", "STATE"], rows);
        out = format!("{out}\n{endpoints}\n");
    }
    match response.policy.trim() {
        "" => format!("{out}\nit has no policy, so all traffic is denied by default"),
        policy => format!("{out}\n{}", lines(policy)),
    }
}

/// Formats instances for `mesh node show`.
pub(crate) fn instances(instances: &[Instance]) -> String {
    let rows = instances.iter().map(|instance| {
        let spec = &instance.spec;
        let upstreams: Vec<&str> = spec.upstreams.iter().map(|name| name.as_str()).collect();
        vec![
            spec.id.to_string(),
            spec.service.to_string(),
            if spec.is_client_only() { "none".to_owned() } else { spec.port.to_string() },
            meta(instance),
            upstreams.join(","),
            spec.health.as_str().to_owned(),
            failing_checks(instance),
        ]
    });
    table(&["INSTANCE", "SERVICE", "PORT", "META", "CALLS", "HEALTH", "FAILING"], rows)
}

/// Formats a problem and its fix.
pub(super) fn problem(problem: &TrafficProblem) -> String {
    format!("problem: {}\n  hint: {}", sanitize(&problem.message), sanitize(&problem.fix))
}

fn failing_checks(instance: &Instance) -> String {
    let failing = instance.spec.checks.iter().filter(|(_, check)| !check.passing);
    let failing: Vec<String> =
        failing.map(|(name, check)| format!("{name}: {}", check.output)).collect();
    failing.join("; ")
}

/// Formats this host's instances, why any gets no traffic, and the problems in its host files.
pub(super) fn host_services(listing: &HostListing) -> String {
    let HostListing { host, refused, failing, register_error, gateways } = listing;
    let rows = host.services.iter().map(|entry| {
        vec![
            entry.instance.clone(),
            entry.service.clone(),
            if gateways.contains(&entry.instance) {
                "gateway".to_owned()
            } else if entry.address.ends_with(":0") {
                "client only".to_owned()
            } else {
                entry.address.clone()
            },
            match &entry.out {
                _ if refused.contains_key(&entry.instance) => "rejected".to_owned(),
                Some(reason) => sanitize(reason),
                None => entry.health.clone().unwrap_or_else(|| "unknown".to_owned()),
            },
            entry.source.clone(),
        ]
    });
    let mut out = match host.services.is_empty() {
        true => "this host declares no services".to_owned(),
        false => table(&["INSTANCE", "SERVICE", "ADDRESS", "HEALTH", "SOURCE"], rows),
    };
    let mut causes: Vec<String> = Vec::new();
    causes.extend(register_error.iter().map(|error| format!("cannot register: {error}")));
    causes.extend(refused.iter().map(|(id, why)| format!("{id}: registration rejected: {why}")));
    for (id, checks) in failing {
        causes.extend(checks.iter().map(|(name, output)| format!("{id}: check {name}: {output}")));
    }
    for (index, cause) in causes.iter().enumerate() {
        out.push_str(if index == 0 { "\n\n" } else { "\n" });
        out.push_str(&sanitize(cause));
    }
    for problem in &host.problems {
        out.push_str(&format!(
            "\n\nproblem in {}:\n{}",
            sanitize(&problem.file),
            lines(&problem.message)
        ));
    }
    out
}

fn protocol(protocol: Option<Protocol>) -> &'static str {
    protocol.map_or("tcp (undeclared)", Protocol::as_str)
}

fn meta(instance: &Instance) -> String {
    let pairs: Vec<String> =
        instance.spec.meta.iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.join(",")
}

/// Replaces the control characters in `text`, except line breaks.
fn lines(text: &str) -> String {
    text.lines().map(sanitize).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use mesh_agent::registry::HostProblem;

    use super::*;
    use crate::agent_socket::{HostService, HostServices};
    use crate::commands::samples;

    #[test]
    fn services_show_health_and_policy() {
        let want = "\
SERVICE  PROTOCOL          HEALTHY  ACCESS   RULES  MODIFIED
orders   http              1/2      enforce  2      1.40
db       tcp (undeclared)  0/1      audit    0      1.12";
        let gateways = GatewayHosts::new();
        assert_eq!(services(&samples::services(), &gateways), want);
        assert!(services(&[], &gateways).contains("mesh service add"));
        let mut all = samples::services();
        let out = |instance: &str, reason: &str| OutOfService {
            node: "db-1".parse().unwrap(),
            instance: instance.parse().unwrap(),
            reason: reason.to_owned(),
        };
        all[0].out = vec![out("orders-1", "maintenance: a disk"), out("orders-2", "drained")];
        let text = services(&all, &gateways);
        let want = "1.12

db-1: orders-1 of orders receives no new requests (maintenance: a disk): `mesh service maintenance orders-1 off` there
db-1: orders-2 of orders receives no new requests (drained): `mesh service undrain orders-2` there";
        assert!(text.ends_with(want), "{text}");

        all[0].out = vec![out("orders-1", "drained: its unit stops")];
        assert!(services(&all, &gateways).ends_with("its unit stops): start its unit there"));
    }

    #[test]
    fn service_without_a_port_is_not_shown_as_down() {
        let mut all = samples::services();
        for summary in &mut all {
            (summary.healthy, summary.instances) = (0, 0);
        }
        let text = services(&all, &GatewayHosts::from([(all[0].service.clone(), 2)]));
        assert!(text.contains("gateway on 2 hosts") && text.contains("no endpoints"), "{text}");
        let text = service(&ServiceResponse { endpoints: Vec::new(), ..samples::service() });
        assert!(text.contains("no endpoints: 1 instance of a gateway or a client"), "{text}");
    }

    #[test]
    fn service_shows_instances_and_policy() {
        let want = "\
service   orders
identity  spiffe://0123456789ab.mesh.internal/ns/default/dc/dc1/svc/orders
protocol  http
access    enforce
healthy   1 of 2

INSTANCE  NODE  AGENT          META       STATE
orders-1  db-1  10.0.0.3:7443             critical: a check fails or has not passed yet
orders-2  db-1  10.0.0.3:7443  version=2  healthy

[service.orders]
protocol = \"http\"";
        assert_eq!(service(&samples::service()), want);
    }

    #[test]
    fn host_services_show_file_problems() {
        let web = HostService {
            instance: "web-1".into(),
            service: "web".into(),
            address: "127.0.0.1:8080".into(),
            source: "/etc/mesh/services.d/web.toml".into(),
            health: Some("passing".into()),
            out: None,
        };
        let problem = HostProblem { file: "db.toml".into(), message: "db.toml:1:1: no".into() };
        let host = HostServices { services: vec![web], problems: vec![problem] };
        let want = "\
INSTANCE  SERVICE  ADDRESS         HEALTH   SOURCE
web-1     web      127.0.0.1:8080  passing  /etc/mesh/services.d/web.toml

problem in db.toml:
db.toml:1:1: no";
        let mut listing = HostListing { host, ..HostListing::default() };
        assert_eq!(host_services(&listing), want);

        listing.refused.insert("web-1".into(), "not allowed".into());
        listing.failing.insert("web-1".into(), [("tcp".into(), "refused".into())].into());
        let text = host_services(&listing);
        let causes = "web-1: registration rejected: not allowed\nweb-1: check tcp: refused\n";
        assert!(text.contains("8080  rejected  /etc") && text.contains(causes), "{text}");
    }
}
