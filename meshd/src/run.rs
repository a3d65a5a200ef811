//! Assembles and runs a server. This is the only module that depends on every component.

mod dashboard;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use dashboard::{run_with_dashboard, run_with_options};
use mesh_core::command::{FEATURE_LEVEL, ServerRecord};
use mesh_net::listeners::Listeners;
use mesh_net::tasks::{TaskError, Tasks};
use mesh_net::tls::{SvidSource, TrustStore};
use mesh_net::{clock, notify, open_files};
use mesh_raft::{Clock, Node, OpenError, ServerIdentity, Start};
use mesh_sys::sync::Unpoisoned;
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::{self, Budgets, CallerRateLimits, Listener, Server};
use crate::auth::providers::Providers;
use crate::bind::bind;
use crate::ca::Kek;
use crate::config::{Config, ServerOptions, load_kek};
use crate::controllers::auto_rollback;
use crate::controllers::autopilot::{self, Autopilot};
use crate::controllers::backups::{self, Backups};
use crate::controllers::ca_rotation::{self, CaController};
use crate::controllers::jwt_keys::JwtKeyController;
use crate::controllers::quota::{self, QuotaAllocator};
use crate::controllers::rollouts::RolloutController;
use crate::controllers::scale::{self, Autoscaler};
use crate::controllers::upstream_ca::UpstreamCa;
use crate::credentials::{self, Credentials, IssuerCell};
use crate::disk::DataDir;
use crate::distribution::{
    AdmissionLimiter, Distributor, ResourceCache, StateHistory, Subscribers, notifier,
};
use crate::error::RunError;
use crate::events::{self, Events};
use crate::exchanges::Exchanges;
use crate::flows::{self, Flows};
use crate::liveness::{self, Agents, LivenessTracker, Rebalancer, Rules};
use crate::load::Load;
use crate::metrics::Metrics;
use crate::query::{ForwardedResponses, QueryRouter};
use crate::raft_parts::parts;
use crate::raft_runtime::RaftRuntime;
use crate::rpc::{PeerRpcHandler, RpcTargets};

const HAND_OVER_MAX: Duration = Duration::from_secs(5);
/// The API's drain timeout is shorter than this.
const STOP_MAX: Duration = Duration::from_secs(5);
const STREAMS_MAX: Duration = Duration::from_secs(2);

/// The external dependencies of a server.
pub struct Deps {
    /// The registry for the server's metrics.
    pub registry: Arc<Mutex<Registry>>,
    /// Cancelled to stop the server.
    pub shutdown: CancellationToken,
    /// The clock used to timestamp commands.
    pub clock: Clock,
    /// Whether to report status to systemd.
    pub notify: bool,
    /// The source of the API's listening socket.
    pub listeners: Listeners,
    /// The highest supported feature level: `FEATURE_LEVEL`, or a lower one to simulate an older
    /// release.
    pub level: u32,
}

impl Default for Deps {
    fn default() -> Self {
        Self {
            registry: Arc::default(),
            shutdown: CancellationToken::new(),
            clock: Arc::new(clock::now),
            notify: false,
            listeners: Listeners::default(),
            level: FEATURE_LEVEL,
        }
    }
}

/// Runs an initialised server until it is shut down or fails.
///
/// # Errors
/// `RunError`.
pub async fn run(config: Config, deps: Deps) -> Result<(), RunError> {
    start(config, deps).await?.wait().await
}

/// A running server.
pub struct Running {
    server: Arc<Server>,
    /// Keeps RPCs served: the Raft node holds only a weak reference.
    _rpc: Arc<RpcTargets>,
    raft_runtime: RaftRuntime,
    tasks: Tasks<Infallible>,
    shutdown: CancellationToken,
    notify: bool,
    listeners: Listeners,
    api: SocketAddr,
}

/// Starts an initialised server. Its ports are open when this returns.
///
/// # Errors
/// `RunError`, in which case nothing is left running.
pub async fn start(config: Config, deps: Deps) -> Result<Running, RunError> {
    start_with(config, ServerOptions::default(), deps).await
}

async fn start_with(
    config: Config, options: ServerOptions, deps: Deps,
) -> Result<Running, RunError> {
    let data_dir = DataDir::new(&config.data_dir);
    let (identity, svid, trust, kek) = {
        let (data_dir, config) = (data_dir.clone(), config.clone());
        tokio::task::spawn_blocking(move || read_disk(&data_dir, &config)).await??
    };
    let no_raft = |error: &dyn ToString| Box::new(OpenError::Raft(error.to_string()));
    let raft_runtime = RaftRuntime::new().map_err(|error| no_raft(&error))?;
    let raft_listener = {
        let handle = raft_runtime.handle();
        let _context = handle.enter();
        bind("raft", config.raft).map_err(Box::new)?
    };
    // `principal_from_certificate` enforces the grace period, and knows of leaps of the clock.
    trust.admit_long_expired_nodes();
    let connections = open_files::connections(config.limits.connections, open_files::raise());
    let listener = Listener::bind(config.api, &deps.listeners, &svid, &trust, connections);
    let listener = listener.await.map_err(Box::new)?;
    let api = listener.address().unwrap_or(config.api);
    // `Start::Join` resumes if the server is already a member, and otherwise waits for the leader.
    let mut parts = parts(&config, &data_dir, identity, raft_listener, &svid, &trust);
    parts.options.level = deps.level;
    parts.clock = Arc::clone(&deps.clock);
    let opened = raft_runtime.handle().spawn(Node::open(Start::Join, parts)).await;
    let node = opened.map_err(|error| no_raft(&error))?.map_err(Box::new)?;
    let is_expired = (deps.clock)() > svid.current().not_after;
    if is_expired && matches!(node.is_initialised().await, Ok(false)) {
        // The leader would reject the TLS handshake, and this server has no CA with which to renew.
        let _ = node.shutdown().await;
        return Err(RunError::NeverTakenIn(config.data_dir));
    }
    check_addresses(&node, &config);
    let credentials = Credentials {
        node,
        kek,
        svid: Arc::clone(&svid),
        data_dir,
        clock_skew: Arc::default(),
        issuer: IssuerCell::default(),
    };
    let server = assemble((&config, options), &deps, credentials);
    let rpc = rpc_targets(&server);
    server.node.set_app(Arc::new(PeerRpcHandler(Arc::downgrade(&rpc), Handle::current())));
    if credentials::is_due(&svid.current(), clock::now()) && server.node.state().mesh.is_some() {
        // The server was down for a long time, or its clock was wrong, so its peers may reject the
        // old certificate.
        credentials::renew(&server.credentials).await;
    }
    let tasks = spawn_tasks(&server, listener);
    tracing::info!(server = %server.node.name(), %api, raft = %config.raft, "serving");
    let Deps { shutdown, notify, listeners, .. } = deps;
    listeners.close_unclaimed();
    listeners.settle();
    if notify {
        notify::ready();
    }
    Ok(Running { server, _rpc: rpc, raft_runtime, tasks, shutdown, notify, listeners, api })
}

impl Running {
    /// Returns the API's address, with the actual port if port 0 was configured.
    pub fn api(&self) -> SocketAddr {
        self.api
    }

    /// Waits for a shutdown request or a failure, and then stops the server.
    ///
    /// # Errors
    /// `RunError` if the server failed or did not stop cleanly.
    pub async fn wait(mut self) -> Result<(), RunError> {
        let failed = self.server.node.failed();
        // All branches are cancel safe.
        let ended = tokio::select! {
            () = self.shutdown.cancelled() => Ok(()),
            failed = failed => Err(RunError::Node(failed)),
            error = self.tasks.failure() => Err(RunError::Task(error)),
        };
        let stopped = self.stop().await;
        ended.and(stopped)
    }

    #[cfg(test)]
    pub(crate) fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Transfers leadership, drains requests and streams, and closes the log.
    async fn stop(self) -> Result<(), RunError> {
        let Self { server, tasks, notify, listeners, raft_runtime, .. } = self;
        if notify {
            notify::stopping();
        }
        tracing::info!(server = %server.node.name(), "stopping");
        if server.node.is_leader() && server.node.members().iter().filter(|m| m.voter).count() > 1 {
            // Transfer while this server is still serving, so that no write fails for lack of a
            // leader.
            let transferred = tokio::time::timeout(HAND_OVER_MAX, server.node.transfer(None)).await;
            if !matches!(transferred, Ok(Ok(()))) {
                tracing::warn!("leadership transfer failed");
            }
        }
        // New connections wait for the next process.
        listeners.leave();
        server.stop.cancel();
        let streams = &server.distributor.streams;
        streams.close();
        let tasks = tasks.stop(STOP_MAX).await;
        if tokio::time::timeout(STREAMS_MAX, streams.wait()).await.is_err() {
            tracing::warn!(left = streams.len(), "streams did not end in time");
        }
        let closed = server.node.shutdown().await;
        drop(raft_runtime);
        match tasks {
            Ok(()) => {}
            // The slow tasks were aborted, so they have stopped.
            Err(error @ TaskError::Slow { .. }) => tracing::warn!(%error, "slow to stop"),
            Err(error @ (TaskError::Failed { .. } | TaskError::Panicked { .. })) => {
                return Err(RunError::Task(error));
            }
        }
        closed.map_err(|error| RunError::Close(mesh_net::tls::describe(&error)))
    }
}

/// Logs an error if the configured addresses differ from those that the cluster has on record.
fn check_addresses(node: &Node, config: &Config) {
    let state = node.state();
    let record = state.servers.get(node.name()).filter(|record| record.id == node.id());
    if let Some(reason) = record.and_then(|record| address_mismatch(record, config)) {
        tracing::error!(
            fix = "or set the recorded addresses in meshd.toml there, and run `systemctl restart meshd`",
            "{reason}"
        );
    }
}

/// Returns advice for the operator if the configured addresses differ from the record, which only a
/// join or a recovery updates.
fn address_mismatch(record: &ServerRecord, config: &Config) -> Option<String> {
    let pairs = [
        ("raft_address", &config.raft_address, &record.raft_address),
        ("api_address", &config.api_address, &record.api_address),
    ];
    let mismatches = pairs.into_iter().filter(|(_, configured, recorded)| configured != recorded);
    let mismatches = mismatches.map(|(key, configured, recorded)| {
        format!("{key} is {configured}, but the mesh has {recorded}")
    });
    let mismatches: Vec<String> = mismatches.collect();
    let name = &record.name;
    (!mismatches.is_empty()).then(|| {
        format!(
            "{}: if only this server has moved, run `mesh server add {name}` and join again; if most servers have moved, run `mesh server recover` on one of them",
            mismatches.join(", ")
        )
    })
}

type StoredIdentity = (ServerIdentity, Arc<SvidSource>, Arc<TrustStore>, Kek);

fn read_disk(data_dir: &DataDir, config: &Config) -> Result<StoredIdentity, RunError> {
    let identity = data_dir.membership()?;
    // Change permissions only after that check: a directory without a server in it may belong to
    // something else.
    data_dir.make_private()?;
    let svid = data_dir.svid(&data_dir.key()?)?;
    let trust = data_dir.trust(&identity)?;
    Ok((identity, svid, trust, load_kek(config).map_err(Box::new)?))
}

fn assemble(
    (config, options): (&Config, ServerOptions), deps: &Deps, credentials: Credentials,
) -> Arc<Server> {
    let metrics = {
        let registry = deps.registry.lock();
        let mut registry = registry.unpoisoned();
        mesh_net::metrics::register(&mut registry, env!("CARGO_PKG_VERSION"));
        Metrics::new(&mut registry)
    };
    let (node, clock_skew) = (credentials.node.clone(), Arc::clone(&credentials.clock_skew));
    let (streams, stop) = (TaskTracker::new(), CancellationToken::new());
    let (flows, load) = (Arc::new(Flows::new()), Arc::new(Load::default()));
    let agents = Arc::new(Agents::new(node.name().clone()));
    let liveness = Arc::new(LivenessTracker {
        node: node.clone(),
        elections: liveness::elections::ElectionHistory::new(agents.now()),
        agents,
        conditions: Default::default(),
        rebalancer: Rebalancer::default(),
        rules: Rules { heartbeat: millis(config.heartbeat), ttl: millis(config.lease) },
        forget_after: config.forget_after.map(millis),
        clock_skew: Arc::clone(&clock_skew),
        load: Arc::clone(&load),
        hold: Default::default(),
    });
    let autopilot = Arc::new(Autopilot {
        node: node.clone(),
        rules: autopilot_rules(config),
        level: deps.level.min(config.feature_level),
        view: autopilot::HealthView::default(),
        clock_skew: Arc::clone(&clock_skew),
        metrics: metrics.clone(),
    });
    let queries = Arc::new(QueryRouter {
        node: node.clone(),
        dispatcher: Arc::default(),
        forwarded: ForwardedResponses::default(),
        tasks: streams.clone(),
        stop: stop.clone(),
    });
    let credentials = Arc::new(credentials);
    let autoscaler = Autoscaler::new(node.clone(), Arc::clone(&flows), &deps.registry);
    let (agents, exchanges) = (Arc::clone(&liveness.agents), Arc::new(Exchanges::new(load)));
    let rollouts = RolloutController::new(
        node.clone(),
        agents,
        Arc::clone(&autoscaler),
        exchanges.clone(),
        Arc::clone(&flows),
    );
    let rollouts = Arc::new(rollouts);
    let quotas = Arc::new(crate::usage::quotas::QuotaBalancer::new(node.clone()));
    let distributor = Arc::new(Distributor {
        node: node.clone(),
        cache: ResourceCache::default(),
        credentials: Arc::clone(&credentials),
        history: StateHistory::default(),
        subscribers: Subscribers::default(),
        admission: AdmissionLimiter::new(),
        autopilot: Arc::clone(&autopilot),
        flows: Arc::clone(&flows),
        liveness: Arc::clone(&liveness),
        queries: Arc::clone(&queries.dispatcher),
        reports: crate::leader::ReportRouter {
            node: node.clone(),
            sinks: vec![quotas.clone(), autoscaler.clone(), rollouts.clone()],
        },
        quota: Arc::new(QuotaAllocator::new(node.clone(), Arc::clone(&liveness.agents))),
        metrics: metrics.clone(),
        streams,
        stop: stop.clone(),
    });
    let verifier = mesh_auth::MachineVerifier::new(options.ca_bundle, options.outbound_proxy);
    Arc::new(Server {
        providers: Arc::new(Providers::new(node.clone(), verifier)),
        upstream_ca: Arc::new(UpstreamCa::new(
            Arc::clone(&credentials),
            options.upstream_command,
            options.upstream_root,
        )),
        kv: Arc::new(crate::kv::KvServer::new(node.clone())),
        peer_reports: Arc::new(crate::peering::report::PeerReports {
            credentials: Arc::clone(&credentials),
            rollouts: Arc::clone(&rollouts),
            quotas,
            writes: Default::default(),
        }),
        node,
        autopilot,
        autoscaler,
        backups: config.backups.clone().map(Backups::new).map(Arc::new),
        clock_skew,
        credentials,
        distributor,
        events: Arc::new(Events::new(config.name.clone())),
        exchanges,
        flows,
        recording: Arc::default(),
        liveness,
        queries,
        rollouts,
        attempt_limits: Budgets::new(),
        rate_limits: CallerRateLimits::new(),
        blocking_queries: Semaphore::new(config.limits.watches),
        live_streams: Default::default(),
        lints: Default::default(),
        problems: Default::default(),
        older_agents: Default::default(),
        leaf_ttl: config.leaf_ttl,
        config_dump: format!("{config:#?}\n"),
        metrics,
        registry: Arc::clone(&deps.registry),
        stop,
    })
}

fn autopilot_rules(config: &Config) -> autopilot::Rules {
    autopilot::Rules {
        dead_after_ms: config.autopilot.dead_after.map(millis),
        stable_after_ms: millis(config.autopilot.stable_after),
        voters_min: config.autopilot.voters_min,
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn rpc_targets(server: &Server) -> Arc<RpcTargets> {
    Arc::new(RpcTargets {
        node: server.node.clone(),
        autopilot: Arc::clone(&server.autopilot),
        autoscaler: Arc::clone(&server.autoscaler),
        distributor: Arc::clone(&server.distributor),
        events: Arc::clone(&server.events),
        exchanges: Arc::clone(&server.exchanges),
        flows: Arc::clone(&server.flows),
        recording: Arc::clone(&server.recording),
        kv: Arc::clone(&server.kv),
        liveness: Arc::clone(&server.liveness),
        queries: Arc::clone(&server.queries),
        quota: Arc::clone(&server.distributor.quota),
        rollouts: Arc::clone(&server.rollouts),
    })
}

fn spawn_tasks(server: &Arc<Server>, listener: Listener) -> Tasks<Infallible> {
    let (node, metrics) = (|| server.node.clone(), || server.metrics.clone());
    let data_dir = &server.credentials.data_dir;
    let ca = Arc::new(CaController {
        node: node(),
        credentials: Arc::clone(&server.credentials),
        agents: Arc::clone(&server.liveness.agents),
        leaf_ttl: server.leaf_ttl,
        metrics: metrics(),
    });
    let quota = Arc::clone(&server.distributor.quota);
    let on_lead = move || quota::record_leadership(&quota);
    let (flows, credentials) = (Arc::clone(&server.flows), Arc::clone(&server.credentials));
    let mut tasks = Tasks::new();
    let (load, counted) = (Arc::clone(&server.liveness.load), node());
    tasks.spawn("load", load.run(move || counted.state().nodes.len(), tasks.stop_signal()));
    tasks.spawn(
        "flows",
        flows::run(flows, node(), metrics(), data_dir.flows(), tasks.stop_signal()),
    );
    let (recording, file) = (Arc::clone(&server.recording), data_dir.recorded_requests());
    tasks.spawn("recording", crate::recording::run(recording, node(), file, tasks.stop_signal()));
    tasks.spawn("api", api::serve(Arc::clone(server), listener, tasks.stop_signal()));
    tasks.spawn("trust", credentials::follow_trust(node(), data_dir.clone(), tasks.stop_signal()));
    tasks.spawn(
        "peers",
        crate::peering::fetch::run(Arc::clone(&server.peer_reports), tasks.stop_signal()),
    );
    tasks.spawn("providers", Arc::clone(&server.providers).run(tasks.stop_signal()));
    tasks.spawn("upstream CA", Arc::clone(&server.upstream_ca).run(tasks.stop_signal()));
    let jwt_keys =
        Arc::new(JwtKeyController::new(Arc::clone(&credentials), Arc::clone(&server.providers)));
    tasks.spawn("JWT keys", Arc::clone(&jwt_keys).run(tasks.stop_signal()));
    let (tracker, parts) = (Arc::clone(&server.liveness), Arc::clone(server));
    let own = move || {
        let upstream = parts.upstream_ca.conditions();
        [
            parts.credentials.conditions(),
            parts.providers.conditions(),
            upstream,
            jwt_keys.conditions(),
            Vec::from_iter(parts.liveness.load.condition()),
            if parts.node.is_leader() { api::limit_conditions(&parts) } else { Vec::new() },
            if parts.node.is_leader() { parts.rollouts.conditions() } else { Vec::new() },
        ]
        .concat()
    };
    let (flows, stop) = (Arc::clone(&server.flows), tasks.stop_signal());
    tasks.spawn("conditions", liveness::conditions::report_own(tracker, own, flows, stop));
    tasks
        .spawn("certificate", credentials::renew_own_certificate(credentials, tasks.stop_signal()));
    tasks.spawn("ca", ca_rotation::run(ca, tasks.stop_signal()));
    tasks
        .spawn("leases", liveness::run(Arc::clone(&server.liveness), on_lead, tasks.stop_signal()));
    tasks.spawn("autopilot", autopilot::run(Arc::clone(&server.autopilot), tasks.stop_signal()));
    tasks.spawn(
        "trials",
        auto_rollback::run(node(), Arc::clone(&server.rollouts), tasks.stop_signal()),
    );
    tasks.spawn("scale", scale::run(Arc::clone(&server.autoscaler), tasks.stop_signal()));
    tasks.spawn("sessions", crate::kv::run(Arc::clone(&server.kv), tasks.stop_signal()));
    tasks.spawn("announce", notifier::run(Arc::clone(&server.distributor), tasks.stop_signal()));
    let problems =
        api::track_problems(Arc::clone(server), data_dir.incidents(), tasks.stop_signal());
    tasks.spawn("problems", problems);
    tasks.spawn(
        "events",
        events::run(Arc::clone(&server.events), node(), data_dir.incidents(), tasks.stop_signal()),
    );
    tasks.spawn(
        "exchanges",
        crate::exchanges::run(
            Arc::clone(&server.exchanges),
            node(),
            data_dir.usual_traffic(),
            tasks.stop_signal(),
        ),
    );
    tasks.spawn(
        "backups",
        backups::run(server.backups.clone(), node(), metrics(), tasks.stop_signal()),
    );
    tasks
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::KeyHash;

    use super::*;

    #[test]
    fn address_mismatch_gives_advice() {
        let config = Config::new("ctl-2".parse().unwrap(), "/data".into(), "10.0.0.2");
        let record = |raft: &str, api: &str| ServerRecord {
            name: config.name.clone(),
            id: 2,
            api_address: api.to_owned(),
            raft_address: raft.to_owned(),
            key: KeyHash([2; 32]),
            feature_level: FEATURE_LEVEL,
        };
        let cases = [
            ("10.0.0.2:7301", "10.0.0.2:7300", None),
            ("10.9.0.2:7301", "10.0.0.2:7300", Some("raft_address is 10.0.0.2:7301, but")),
            ("10.0.0.2:7301", "10.9.0.2:7300", Some("api_address is 10.0.0.2:7300, but")),
        ];
        for (raft, api, want) in cases {
            let said = address_mismatch(&record(raft, api), &config);
            assert_eq!(said.is_some(), want.is_some(), "{raft}, {api}: {said:?}");
            let said = said.unwrap_or_default();
            assert!(said.starts_with(want.unwrap_or_default()), "{raft}, {api}: {said}");
        }
    }
}
