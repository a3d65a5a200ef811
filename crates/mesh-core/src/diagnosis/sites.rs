//! Describes each site, and finds what keeps its gateway from serving it.

use std::collections::BTreeSet;

use super::{ProblemKind, list, secrets};
use crate::api::{SiteStatus, TrafficProblem};
use crate::catalog::Liveness;
use crate::name::{NodeName, SecretName, ServiceName};
use crate::policy::{Site, SiteMode};
use crate::remedy::{self, Remedy};
use crate::secret::{CertificateSummary, SecretId};
use crate::state::{ClusterState, MeshState};
use crate::time::UnixMillis;

/// A certificate is expiring in this last part of its life. ACME renews it with a third left.
const EXPIRING_PART: u64 = 6;
/// A certificate with more milliseconds left is not expiring, however long its life.
const EXPIRING_MS_MAX: u64 = 21 * 86_400_000;

/// Returns the status of every site, sorted by name.
pub fn describe_sites(state: &ClusterState, now: UnixMillis) -> Vec<SiteStatus> {
    let passthrough: Vec<_> =
        state.sites().filter(|site| site.mode == SiteMode::Passthrough).collect();
    let mut sites: Vec<_> =
        state.sites().map(|site| describe(state, site, &passthrough, now)).collect();
    sites.sort_by(|a, b| a.name.cmp(&b.name));
    sites
}

fn describe(
    state: &ClusterState, site: &Site, passthrough: &[&Site], now: UnixMillis,
) -> SiteStatus {
    let (mode, certificate_source, port) = match &site.mode {
        SiteMode::Acme(provider) => ("acme", Some(provider.to_string()), None),
        SiteMode::Secret(name) => ("secret", Some(name.to_string()), None),
        SiteMode::Passthrough => ("passthrough", None, None),
        SiteMode::Plaintext => ("plaintext", None, None),
        SiteMode::Tcp(port) => ("tcp", None, Some(*port)),
    };
    let certificate = state.secrets().certificate(site);
    let failed_order = state.secrets().order(site).filter(|order| order.last_error.is_some());
    let warning = certificate.and_then(|leaf| coalescing_warning(site, leaf, passthrough));
    SiteStatus {
        name: site.name.clone(),
        hosts: site.hosts.clone(),
        port,
        mode: mode.to_owned(),
        certificate_source,
        gateway: site.gateway.clone(),
        gateway_nodes: gateway_nodes(state, &site.gateway).into_iter().cloned().collect(),
        destinations: BTreeSet::from_iter(site.destinations()).into_iter().cloned().collect(),
        login_issuer: site.login.as_ref().map(|login| login.issuer.clone()),
        certificate: certificate.cloned(),
        last_error: failed_order.and_then(|order| order.last_error.clone()),
        retry_at: failed_order.and_then(|order| order.retry_at),
        problems: problems(state, site, now),
        warnings: Vec::from_iter(warning),
        origin: site.origin.clone(),
    }
}

pub(super) fn problems(state: &ClusterState, site: &Site, now: UnixMillis) -> Vec<TrafficProblem> {
    let Site { name, gateway, .. } = site;
    let mut problems = Vec::new();
    if gateway_nodes(state, &site.gateway).is_empty() {
        problems.push(ProblemKind::SiteNoGateway.problem(
            format!("site {name} is down: no live host runs its gateway {gateway}"),
            remedy::start_gateway(gateway),
        ));
    }
    for secret in
        secrets::of_site(state, site).into_iter().filter(|secret| !is_set(state, site, secret))
    {
        problems.push(ProblemKind::MissingSecret.problem(
            format!("site {name} uses the secret {secret}, which {gateway} does not have"),
            set_secret_fix(site, secret),
        ));
    }
    if let Some(error) = state.secrets().order(site).and_then(|order| order.last_error.as_ref()) {
        problems.push(ProblemKind::SiteOrderFailing.problem(
            format!("the certificate order of site {name} failed: {error}"),
            remedy::retry_order(name),
        ));
    }
    problems.extend(certificate_problem(state, site, now));
    for problem in &mut problems {
        problem.service = Some(gateway.clone());
    }
    problems
}

/// Reports the services that accept the users of a site or an issuer that was removed.
pub(super) fn missing_user_sources(state: &MeshState) -> impl Iterator<Item = TrafficProblem> {
    state.missing_user_sources().into_iter().map(|(table, message)| {
        let fix = remedy::change_user_source(&table.origin);
        let problem = ProblemKind::MissingUserSource.problem(message, fix);
        TrafficProblem { service: Some(table.service.clone()), ..problem }
    })
}

/// Reports the rules that an earlier release stored with a matcher as the name of a nested claim.
pub(super) fn misread_claims(state: &MeshState) -> impl Iterator<Item = TrafficProblem> {
    let rules = state.policy.services.values().flat_map(|entry| &entry.rules);
    rules.filter_map(|(rule, _)| {
        let is_matcher = |key| ["regex", "prefix", "suffix", "exact", "present"].contains(&key);
        let mut claims = rule.conditions()?.claims.keys();
        let claim =
            claims.find(|name| name.rsplit_once('.').is_some_and(|(_, key)| is_matcher(key)))?;
        let text = &state.policy.files.get(&rule.origin.file)?.file.text;
        if ['"', '\''].iter().any(|quote| text.contains(&format!("{quote}{claim}{quote}"))) {
            return None;
        }
        let problem = ProblemKind::MisreadClaim.problem(
            format!("{} matches a claim that is named {claim:?}, and not a pattern", rule.id),
            remedy::quote_claim(&rule.origin.file),
        );
        Some(TrafficProblem { service: Some(rule.id.service.clone()), ..problem })
    })
}

/// Returns the services to which running gateways send their clients.
pub(super) fn called_services(state: &MeshState) -> impl Iterator<Item = &ServiceName> {
    state.sites().filter(|site| !gateway_nodes(state, &site.gateway).is_empty()).flat_map(|site| {
        let targets = site.routes.iter().flat_map(|route| &route.to);
        targets.filter(|to| to.weight > 0).filter_map(|to| to.service.as_ref()).chain(&site.to)
    })
}

/// An instance with a port is an application, and never a gateway.
pub(super) fn gateway_nodes<'a>(
    state: &'a MeshState, gateway: &'a ServiceName,
) -> BTreeSet<&'a NodeName> {
    let instances = state.instances(gateway).filter(|instance| instance.spec.is_client_only());
    let nodes = instances.filter_map(|instance| state.nodes.get(&instance.node));
    nodes.filter(|node| node.liveness != Liveness::Gone).map(|node| &node.name).collect()
}

fn is_set(state: &ClusterState, site: &Site, secret: &SecretName) -> bool {
    state.secrets().get(&site.gateway, &SecretId::Named(secret.clone())).is_some()
}

fn set_secret_fix(site: &Site, secret: &SecretName) -> Remedy {
    match site.mode == SiteMode::Secret(secret.clone()) {
        true => remedy::set_certificate(secret, &site.gateway),
        false => remedy::set_secret(secret, &site.gateway),
    }
}

fn certificate_problem(
    state: &ClusterState, site: &Site, now: UnixMillis,
) -> Option<TrafficProblem> {
    let name = &site.name;
    let fix = match &site.mode {
        SiteMode::Acme(_) => remedy::await_order(name),
        SiteMode::Secret(secret) if is_set(state, site, secret) => set_secret_fix(site, secret),
        SiteMode::Secret(_) | SiteMode::Passthrough | SiteMode::Plaintext | SiteMode::Tcp(_) => {
            return None;
        }
    };
    let (kind, message) = match state.secrets().certificate(site) {
        Some(leaf) => {
            let (kind, fault) = certificate_fault(leaf, &site.hosts, now)?;
            (kind, format!("the certificate of site {name} {fault}"))
        }
        None => (ProblemKind::SiteNoCertificate, format!("site {name} has no certificate")),
    };
    if kind != ProblemKind::SiteCertificateExpiring && state.secrets().has_stand_ins(site, now) {
        let message = format!("{message}; other certificates of its gateway stand in");
        return Some(ProblemKind::SiteCertificateExpiring.problem(message, fix));
    }
    Some(kind.problem(message, fix))
}

/// Returns the worst fault of `leaf`.
fn certificate_fault(
    leaf: &CertificateSummary, hosts: &[String], now: UnixMillis,
) -> Option<(ProblemKind, String)> {
    let CertificateSummary { names, not_before, not_after, .. } = leaf;
    let uncovered: Vec<_> = hosts.iter().filter(|host| !leaf.covers(host)).collect();
    let margin_ms = (not_after.since(*not_before) / EXPIRING_PART).min(EXPIRING_MS_MAX);
    if now > *not_after {
        Some((ProblemKind::SiteNoCertificate, format!("expired at {not_after}")))
    } else if now < *not_before {
        Some((ProblemKind::SiteNoCertificate, format!("is not valid before {not_before}")))
    } else if !uncovered.is_empty() {
        let fault =
            format!("does not cover {}: it is for {}", list(uncovered, ", "), list(names, ", "));
        Some((ProblemKind::SiteCertificateMismatch, fault))
    } else if not_after.since(now) < margin_ms {
        Some((ProblemKind::SiteCertificateExpiring, format!("expires at {not_after}")))
    } else {
        None
    }
}

/// Browsers reuse an HTTP/2 connection for every name in its certificate (RFC 9113 §9.1.1).
fn coalescing_warning(
    site: &Site, leaf: &CertificateSummary, passthrough: &[&Site],
) -> Option<String> {
    let others = passthrough.iter().filter(|other| other.gateway == site.gateway);
    let hosts = others.flat_map(|other| &other.hosts);
    let covered = list(hosts.filter(|host| leaf.covers(host)), ", ");
    (!covered.is_empty()).then(|| format!(
        "the certificate of site {} also covers the passthrough host {covered}, so a browser that reuses its connection gets 421; use a certificate with exact names, or another gateway",
        site.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_judged_by_their_names_and_remaining_life() {
        use ProblemKind::{SiteCertificateExpiring, SiteCertificateMismatch, SiteNoCertificate};
        let day = |day: u64| UnixMillis(day * 86_400_000);
        // The host, the certificate's last day, and today. Its first day is 10.
        let cases = [
            ("example.org", 100, 85, None),
            ("example.org", 100, 86, Some(SiteCertificateExpiring)),
            ("example.org", 400, 379, None),
            ("example.org", 400, 380, Some(SiteCertificateExpiring)),
            ("example.org", 100, 101, Some(SiteNoCertificate)),
            ("example.org", 100, 9, Some(SiteNoCertificate)),
            ("a.example.com", 100, 10, None),
            ("*.example.com", 100, 10, None),
            ("example.com", 100, 10, Some(SiteCertificateMismatch)),
            ("a.b.example.com", 100, 10, Some(SiteCertificateMismatch)),
            ("*.example.org", 100, 10, Some(SiteCertificateMismatch)),
        ];
        for (host, last, today, want) in cases {
            let leaf = CertificateSummary {
                names: vec!["example.org".to_owned(), "*.example.com".to_owned()],
                issuer: String::new(),
                serial: String::new(),
                not_before: day(10),
                not_after: day(last),
            };
            let fault = certificate_fault(&leaf, &[host.to_owned()], day(today));
            assert_eq!(fault.map(|(kind, _)| kind), want, "{host} on day {today} of {last}");
        }
    }
}
