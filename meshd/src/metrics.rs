//! The server's Prometheus metrics. Label values only come from the server's own names, never from
//! the wire. The only free text is the bounded description of an incident.

mod incidents;
mod sites;
mod usage;

use std::sync::atomic::AtomicU64;

use incidents::IncidentMetrics;
use mesh_core::api::Incident;
use mesh_core::api_routes::ApiRoute;
use mesh_core::catalog::Liveness;
use mesh_core::diagnosis::ProblemKind;
use mesh_core::identity::CaRole;
use mesh_core::time::UnixMillis;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use sites::SiteMetrics;
use usage::UsageMetrics;

/// The metrics of one server.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    requests: Family<RequestLabels, Counter>,
    request_seconds: Histogram,
    /// The number of open agent streams.
    pub(crate) streams: Gauge,
    /// Agents that were asked to reconnect later because too many connected at once.
    pub(crate) streams_refused: Counter,
    /// Agents that were redirected to another server.
    streams_redirected: Counter,
    /// Seconds from the commit of a change to an agent's acknowledgement of it.
    pub(crate) propagation: Histogram,
    /// Batches sent to agents.
    pub(crate) batches: Counter,
    /// Batches that agents rejected.
    pub(crate) nacks: Counter,
    /// The number of open API connections.
    pub(crate) connections: Gauge,
    /// Connections rejected because of the connection limit.
    pub(crate) connections_refused: Counter,
    backup_time: Gauge,
    backup_bytes: Gauge,
    /// Scheduled backups that failed.
    pub(crate) backups_failed: Counter,
    /// The number of flow totals in memory.
    pub(crate) flows: Gauge,
    /// Servers whose state differs from the leader's at the same log index. Set by the leader.
    pub(crate) diverged_servers: Gauge,
    issued: Family<RoleLabels, Counter>,
    certificate_expiry: Family<CertificateLabels, Gauge>,
    ca_phase: Gauge,
    ca_waiting: Gauge,
    clock_skew: Gauge<f64, AtomicU64>,
    admin_token_expiry: Gauge,
    /// The expiry of the chain to the upstream CA in Unix time, or 0.
    pub(crate) upstream_chain_expiry: Gauge,
    /// Agent certificates whose renewal is long overdue. Set by the leader.
    pub(crate) overdue_certificates: Gauge,
    leader: Gauge,
    applied: Gauge,
    term: Gauge,
    log_bytes: Gauge,
    has_leader: Gauge,
    nodes: Family<LivenessLabels, Gauge>,
    traffic_problems: Family<ProblemLabels, Gauge>,
    incidents: Family<Vec<(&'static str, String)>, Gauge>,
    causes: IncidentMetrics,
    pub(crate) sites: SiteMetrics,
    pub(crate) usage: UsageMetrics,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProblemLabels {
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    route: String,
    code: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RoleLabels {
    role: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CertificateLabels {
    certificate: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LivenessLabels {
    liveness: &'static str,
}

impl Metrics {
    /// Creates and registers all metrics.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            request_seconds: histogram(exponential_buckets(0.000_5, 2.0, 16)),
            streams: Gauge::default(),
            streams_refused: Counter::default(),
            streams_redirected: Counter::default(),
            propagation: histogram(exponential_buckets(0.001, 2.0, 16)),
            batches: Counter::default(),
            nacks: Counter::default(),
            connections: Gauge::default(),
            connections_refused: Counter::default(),
            backup_time: Gauge::default(),
            backup_bytes: Gauge::default(),
            backups_failed: Counter::default(),
            flows: Gauge::default(),
            diverged_servers: Gauge::default(),
            issued: Family::default(),
            certificate_expiry: Family::default(),
            ca_phase: Gauge::default(),
            ca_waiting: Gauge::default(),
            clock_skew: Gauge::default(),
            admin_token_expiry: Gauge::default(),
            upstream_chain_expiry: Gauge::default(),
            overdue_certificates: Gauge::default(),
            leader: Gauge::default(),
            applied: Gauge::default(),
            term: Gauge::default(),
            log_bytes: Gauge::default(),
            has_leader: Gauge::default(),
            nodes: Family::default(),
            traffic_problems: Family::default(),
            incidents: Family::default(),
            causes: IncidentMetrics::default(),
            sites: SiteMetrics::default(),
            usage: UsageMetrics::default(),
        };
        let Self {
            requests,
            request_seconds,
            streams,
            streams_refused,
            streams_redirected,
            propagation,
            batches,
            nacks,
            connections,
            connections_refused,
            backup_time,
            backup_bytes,
            backups_failed,
            flows,
            diverged_servers,
            issued,
            certificate_expiry,
            ca_phase,
            ca_waiting,
            clock_skew,
            admin_token_expiry,
            upstream_chain_expiry,
            overdue_certificates,
            leader,
            applied,
            term,
            log_bytes,
            has_leader,
            nodes,
            traffic_problems,
            incidents,
            causes,
            sites,
            usage,
        } = metrics.clone();
        causes.register(registry);
        sites.register(registry);
        usage.register(registry);
        registry.register("meshd_api_requests", "API requests by route and status", requests);
        registry.register(
            "meshd_api_request_duration_seconds",
            "API response time, excluding streams and blocking queries",
            request_seconds,
        );
        registry.register("meshd_streams", "Open agent streams", streams);
        registry.register(
            "meshd_streams_refused",
            "Agents asked to reconnect later because too many connected at once",
            streams_refused,
        );
        registry.register(
            "meshd_streams_moved",
            "Agents redirected to another server",
            streams_redirected,
        );
        registry.register(
            "mesh_config_propagation_seconds",
            "Time from the commit of a change to an agent's acknowledgement of it",
            propagation,
        );
        registry.register("meshd_batches", "Batches sent to agents", batches);
        registry.register("meshd_batches_refused", "Batches that agents rejected", nacks);
        registry.register("meshd_api_connections", "Open API connections", connections);
        registry.register(
            "meshd_api_connections_refused",
            "API connections rejected because of the connection limit",
            connections_refused,
        );
        registry.register(
            "meshd_backup_timestamp_seconds",
            "When this process made its newest scheduled backup; 0 before the first",
            backup_time,
        );
        registry.register(
            "meshd_backup_bytes",
            "Size of the newest scheduled backup in bytes",
            backup_bytes,
        );
        registry.register("meshd_backups_failed", "Scheduled backups that failed", backups_failed);
        registry.register("meshd_flows", "Flow totals held in memory", flows);
        registry.register(
            "meshd_servers_parted",
            "Servers whose state differs from the leader's at the same log index",
            diverged_servers,
        );
        registry.register("meshd_certificates_issued", "Leaf certificates issued, by role", issued);
        registry.register(
            "meshd_certificate_end_timestamp_seconds",
            "Certificate expiry in Unix time: the CA's root, the intermediate of each role, and this server's own",
            certificate_expiry,
        );
        registry.register(
            "meshd_ca_rotation_phase",
            "CA rotation phase: 0 none, 1 staged, 2 acknowledged, 3 active",
            ca_phase,
        );
        registry.register(
            "meshd_ca_rotation_waiting",
            "Nodes that a CA rotation is waiting for, as reported by the leader",
            ca_waiting,
        );
        registry.register(
            "meshd_clock_off_seconds",
            "Clock skew of this host as measured by the leader; above 30 no certificates are issued",
            clock_skew,
        );
        registry.register(
            "meshd_admin_token_end_timestamp_seconds",
            "Expiry of the last admin token in Unix time; 0 if none is left",
            admin_token_expiry,
        );
        registry.register(
            "meshd_upstream_chain_end_timestamp_seconds",
            "Expiry of the chain to the upstream CA in Unix time; 0 if there is none",
            upstream_chain_expiry,
        );
        registry.register(
            "meshd_certificates_late",
            "Agent certificates whose renewal is long overdue, as reported by the leader",
            overdue_certificates,
        );
        registry.register("meshd_raft_leader", "1 if this server is the leader", leader);
        registry.register("meshd_raft_applied_index", "Last log index applied", applied);
        registry.register("meshd_raft_term", "Raft term", term);
        registry.register(
            "meshd_raft_log_bytes",
            "Bytes of log entries held in memory and on disk",
            log_bytes,
        );
        registry.register(
            "meshd_raft_has_leader",
            "1 while this server knows a leader that has a quorum",
            has_leader,
        );
        registry.register("meshd_nodes", "Enrolled nodes, by liveness", nodes);
        registry.register(
            "meshd_traffic_problems",
            "Problems that break traffic, by kind",
            traffic_problems,
        );
        registry.register(
            "meshd_incidents",
            "Problems that callers have observed, by cause",
            incidents,
        );
        metrics
    }

    /// Records a successful backup.
    pub(crate) fn backed_up(&self, at: UnixMillis, bytes: u64) {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.backup_time.set(number(at.0 / 1000));
        self.backup_bytes.set(number(bytes));
    }

    /// Counts an agent that was redirected to another server or asked to reconnect later.
    pub(crate) fn redirected(&self, to_other_server: bool) {
        if to_other_server { &self.streams_redirected } else { &self.streams_refused }.inc();
    }

    /// Counts one completed request.
    pub(crate) fn count_response(&self, route: ApiRoute, code: u16) {
        let labels = RequestLabels { route: format!("{route:?}"), code: u32::from(code) };
        self.requests.get_or_create(&labels).inc();
    }

    /// Records the duration of one request.
    pub(crate) fn observe_duration(&self, seconds: f64) {
        self.request_seconds.observe(seconds);
    }

    /// Counts a leaf certificate issued for `role`.
    pub(crate) fn issued(&self, role: CaRole) {
        self.issued.get_or_create(&RoleLabels { role: role.as_str() }).inc();
    }

    /// Sets the expiry time of the certificate `certificate`.
    pub(crate) fn set_certificate_expiry(&self, certificate: &'static str, expires_at: UnixMillis) {
        let seconds = i64::try_from(expires_at.0 / 1000).unwrap_or(i64::MAX);
        self.certificate_expiry.get_or_create(&CertificateLabels { certificate }).set(seconds);
    }

    /// Sets this host's clock skew. Positive means ahead.
    pub(crate) fn set_clock_skew(&self, skew_ms: i64) {
        self.clock_skew.set(skew_ms as f64 / 1000.0);
    }

    /// Sets the expiry time of the last admin token.
    pub(crate) fn set_admin_token_expiry(&self, expires_at: Option<UnixMillis>) {
        let seconds = expires_at
            .map_or(0, |expires_at| i64::try_from(expires_at.0 / 1000).unwrap_or(i64::MAX));
        self.admin_token_expiry.set(seconds);
    }

    /// Sets the rotation phase and the number of nodes that the rotation is waiting for.
    pub(crate) fn ca_rotation(&self, phase: Option<&str>, waiting: usize) {
        self.ca_phase.set(match phase {
            None => 0,
            Some("staged") => 1,
            Some("acknowledged") => 2,
            Some(_) => 3,
        });
        self.ca_waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
    }

    /// Sets the node counts by liveness.
    pub(crate) fn nodes(&self, all: impl Iterator<Item = Liveness>) {
        let mut counts = [(Liveness::Alive, 0), (Liveness::Suspect, 0), (Liveness::Gone, 0)];
        for found in all {
            counts.iter_mut().filter(|(one, _)| *one == found).for_each(|(_, count)| *count += 1);
        }
        for (liveness, count) in counts {
            let liveness = match liveness {
                Liveness::Alive => "alive",
                Liveness::Suspect => "suspect",
                Liveness::Gone => "gone",
            };
            self.nodes.get_or_create(&LivenessLabels { liveness }).set(count);
        }
    }

    /// Sets the number of `incidents` of each kind, and the causes of the first observed ones.
    pub(crate) fn set_traffic_problems(&self, incidents: &[Incident]) {
        const CAUSES_MAX: usize = 100;
        self.causes.update(incidents);
        self.incidents.clear();
        for Incident { problem, .. } in
            incidents.iter().filter(|it| it.is_observed).take(CAUSES_MAX)
        {
            let cause = problem.service.as_ref().map(ToString::to_string);
            let host = problem.node.as_ref().map(ToString::to_string);
            let labels = [("kind", Some(problem.kind.clone())), ("cause", cause), ("host", host)];
            let labels = labels.map(|(name, value)| (name, value.unwrap_or_default()));
            self.incidents.get_or_create(&labels.to_vec()).inc();
        }
        for kind in ProblemKind::ALL.iter().map(|kind| kind.as_str()) {
            let count = incidents.iter().filter(|incident| incident.problem.kind == kind).count();
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            self.traffic_problems.get_or_create(&ProblemLabels { kind }).set(count);
        }
    }

    /// Updates the Raft gauges, including whether there is a leader with a quorum.
    pub(crate) fn raft(&self, metrics: &mesh_raft::Metrics, has_leader: bool) {
        self.has_leader.set(i64::from(has_leader));
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.leader.set(i64::from(metrics.role == mesh_raft::Role::Leader));
        self.applied.set(number(metrics.applied.unwrap_or(0)));
        self.term.set(number(metrics.term));
        self.log_bytes.set(i64::try_from(metrics.log_bytes).unwrap_or(i64::MAX));
    }
}

fn histogram(buckets: impl Iterator<Item = f64>) -> Histogram {
    Histogram::new_classic_and_native(buckets, mesh_net::metrics::native())
}
