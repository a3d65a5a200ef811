//! The gauges from which Prometheus raises one alert for each outage.
//!
//! The labels `cause` and `scope` identify an incident, and stay the same while it lasts. Whatever
//! can change is in another series, because a new label value restarts the delay of an alert.

use mesh_core::api::{Incident, Severity, TrafficProblem};
use mesh_core::diagnosis::ProblemKind;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The number of incidents that have series. Outages come first.
const INCIDENTS_MAX: usize = 100;
/// The number of victims of all outages that have series. The alerts of the others are delivered.
const VICTIMS_MAX: usize = 2_000;
/// The length of a headline or a fix, in characters.
const TEXT_MAX: usize = 400;

/// The series of the current incidents.
#[derive(Clone, Debug, Default)]
pub(super) struct IncidentMetrics {
    outages: Family<CauseLabels, Gauge>,
    victims: Family<VictimLabels, Gauge>,
    headlines: Family<HeadlineLabels, Gauge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabels {
    cause: String,
    scope: &'static str,
}

/// One of `service` and `host` is empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VictimLabels {
    cause: String,
    scope: &'static str,
    service: String,
    host: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HeadlineLabels {
    cause: String,
    scope: &'static str,
    headline: String,
    fix: String,
}

impl IncidentMetrics {
    pub(super) fn register(self, registry: &mut Registry) {
        registry.register("meshd_outages", "1 for the cause of each outage", self.outages);
        registry.register(
            "meshd_outage_victims",
            "1 for each service and host whose alerts an outage explains",
            self.victims,
        );
        registry.register(
            "meshd_incident_headlines",
            "1 for each incident, with its current description and fix",
            self.headlines,
        );
    }

    /// Replaces all series. The caller holds the registry's lock, so that no scrape sees a gap.
    pub(super) fn update(&self, incidents: &[Incident]) {
        self.outages.clear();
        self.victims.clear();
        self.headlines.clear();
        let outages = incidents.iter().filter(|incident| should_page(incident)).take(INCIDENTS_MAX);
        for outage in outages.clone() {
            self.outages.get_or_create(&cause_of(&outage.problem)).set(1);
        }
        for victim in outages.clone().flat_map(victims_of).take(VICTIMS_MAX) {
            self.victims.get_or_create(&victim).set(1);
        }
        let warnings = incidents.iter().filter(|other| other.is_observed && !should_page(other));
        let mut described = Vec::new();
        for Incident { problem, .. } in outages.chain(warnings).take(INCIDENTS_MAX) {
            let identity = cause_of(problem);
            if !described.contains(&identity) {
                let CauseLabels { cause, scope } = identity.clone();
                let (headline, fix) = (one_line(&problem.message), one_line(&problem.fix));
                let labels = HeadlineLabels { cause, scope, headline, fix };
                self.headlines.get_or_create(&labels).set(1);
                described.push(identity);
            }
        }
    }
}

/// Two kinds of outage are common while something is being set up, and have slower alerts of their
/// own. They page only if callers notice them.
fn should_page(incident: &Incident) -> bool {
    let of_setup = [ProblemKind::SiteNoCertificate, ProblemKind::RejectedRegistration];
    let is_of_setup = of_setup.iter().any(|kind| kind.as_str() == incident.problem.kind);
    incident.severity == Severity::Outage && (incident.is_observed || !is_of_setup)
}

fn cause_of(problem: &TrafficProblem) -> CauseLabels {
    let (cause, scope) = match (&problem.service, &problem.node) {
        (Some(service), _) => (service.to_string(), "service"),
        (None, Some(node)) => (node.to_string(), "host"),
        (None, None) => (problem.kind.clone(), "mesh"),
    };
    CauseLabels { cause, scope }
}

/// Returns the cause itself and the services that it affects. The host of a faulty service is not
/// among them, because the loss of that host would be news.
fn victims_of(outage: &Incident) -> impl Iterator<Item = VictimLabels> {
    let CauseLabels { cause, scope } = cause_of(&outage.problem);
    let own = match (&outage.problem.service, &outage.problem.node) {
        (Some(service), _) => Some((service.to_string(), String::new())),
        (None, node) => node.as_ref().map(|node| (String::new(), node.to_string())),
    };
    let affected = outage.affected.iter().filter(|affected| !affected.is_site);
    let affected = affected.map(|affected| (one_line(&affected.name), String::new()));
    own.into_iter().chain(affected).map(move |(service, host)| VictimLabels {
        cause: cause.clone(),
        scope,
        service,
        host,
    })
}

/// Bounds `text`, which may quote the output of a health check, and removes its control characters.
fn one_line(text: &str) -> String {
    let mut chars = text.chars().map(|char| if char.is_control() { ' ' } else { char });
    let mut line: String = chars.by_ref().take(TEXT_MAX).collect();
    line.extend(chars.next().map(|_| '…'));
    line
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use serde_json::json;

    use super::*;

    fn incident(kind: &str, service: Option<&str>, node: Option<&str>, message: &str) -> Incident {
        let incident = json!({
            "problem": {
                "kind": kind, "service": service, "node": node, "message": message, "fix": "look"
            },
            "severity": ProblemKind::severity_of(kind),
            "is_observed": true,
            "context": [],
            "affected": [
                { "name": "web", "is_site": false, "effect": "" },
                { "name": "shop", "is_site": true, "effect": "" }
            ]
        });
        serde_json::from_value(incident).unwrap()
    }

    /// Returns the series that start with `name`, after an update that they must replace.
    fn series(incidents: &[Incident], name: &str) -> Vec<String> {
        let (metrics, mut registry) = (IncidentMetrics::default(), Registry::default());
        metrics.clone().register(&mut registry);
        metrics.update(&[incident("no_endpoint", Some("earlier"), None, "")]);
        metrics.update(incidents);
        let page = mesh_net::metrics::page(&registry, "").unwrap();
        let lines = page.text().unwrap().lines().filter_map(|line| line.strip_prefix(name));
        let mut lines = Vec::from_iter(lines.map(str::to_owned));
        lines.sort();
        lines
    }

    #[test]
    fn outage_keeps_its_labels_when_its_kind_host_and_figures_change() {
        for outage in [
            incident("failing_requests", Some("db"), Some("db-1"), "60% fail"),
            incident("no_endpoint", Some("db"), None, "it is down"),
        ] {
            let outage = [outage];
            assert_eq!(series(&outage, "meshd_outages"), [r#"{cause="db",scope="service"} 1"#]);
            let victims = [
                r#"{cause="db",scope="service",service="db",host=""} 1"#,
                r#"{cause="db",scope="service",service="web",host=""} 1"#,
            ];
            assert_eq!(series(&outage, "meshd_outage_victims"), victims);
        }
    }

    #[test]
    fn host_that_is_the_cause_is_its_own_victim() {
        let outage = [incident("unreachable_host", None, Some("app-3"), "")];
        let victims = series(&outage, "meshd_outage_victims");
        assert_eq!(victims[0], r#"{cause="app-3",scope="host",service="",host="app-3"} 1"#);
    }

    #[test]
    fn warnings_and_new_sites_do_not_page() {
        let mut new_site = incident("site_no_certificate", Some("edge"), None, "");
        new_site.is_observed = false;
        let incidents = [incident("slow_responses", Some("db"), None, "db is slow"), new_site];
        assert!(series(&incidents, "meshd_outage").is_empty());
        let headline = r#"{cause="db",scope="service",headline="db is slow",fix="look"} 1"#;
        assert_eq!(series(&incidents, "meshd_incident_headlines"), [headline]);
    }

    #[test]
    fn text_is_escaped_and_everything_is_bounded() {
        let message = format!("a\"}} 1\nup\\ {}", "é".repeat(1_000));
        let outage = |number| incident("no_endpoint", Some(&format!("s{number}")), None, &message);
        let outages = Vec::from_iter((0..=INCIDENTS_MAX).map(outage));
        let headlines = series(&outages, "meshd_incident_headlines");
        assert_eq!(headlines.len(), INCIDENTS_MAX);
        assert!(headlines[0].contains(r#"headline="a\"} 1 up\\ é"#), "{}", headlines[0]);
        assert!(headlines[0].chars().count() < TEXT_MAX + 100);
        assert_eq!(series(&outages, "meshd_outages").len(), INCIDENTS_MAX);
    }
}
