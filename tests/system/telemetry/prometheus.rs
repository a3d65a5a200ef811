//! Runs a real Prometheus against a real mesh, set up as in docs/how-to/prometheus.md. It must
//! discover every target, every scraped metric must be documented, the dashboards must have data,
//! and alerts must fire for the injected faults.

mod documented;
mod failure_panels;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_tests::backends::local;
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::faulty_apps::{App, AppBehavior};
use mesh_tests::load::Load;
use mesh_tests::net::{Host, Net};
use mesh_tests::process::{Process, output};
use mesh_tests::{Needs, eventually, has, http, within};
use rustix::process::Signal;
use serde_json::Value;

use crate::acquire_all_slots;

const SERVERS: [&str; 3] = ["ctl-1", "ctl-2", "ctl-3"];
const WEB: &str = r#"
[instance.web]
service = "web"
port = 8080
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
[instance.prometheus]
service = "prometheus"
port = 9090
"#;
const ORDERS: &str = r#"
[instance.orders]
service = "orders"
port = 8081
[[instance.orders.check]]
http = "/"
interval = "500ms"
"#;
const POLICY: &str = r#"
[service.orders]
protocol = "http"
trace = "100%"
[[allow.orders]]
from = ["web"]
"#;
const SOON: Duration = Duration::from_secs(40);

/// With `MORE_FILES` and `CALLS`, this produces the series for all panels except those of
/// `troubled`.
const MORE_POLICY: &str = r#"
[service.orders.balance]
by = "round_robin"
[service.orders.outlier]
consecutive_5xx = 5
[[service.orders.route]]
match = { path = "/aborted" }
to = [{}]
fault = { abort = { status = 403 } }
[[limit.orders]]
rate = "1/h"
http = [{ path = "/limited" }]
[[allow.prometheus]]
from = ["web"]
"#;
/// Extra instances: one with no listener, so that requests to it are retried, and which is denied
/// when it calls its own service; and one with a TCP upstream to Prometheus.
const MORE_FILES: [(&str, &str); 2] = [
    (
        "back",
        r#"
[instance.gone]
service = "orders"
port = 8089
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
"#,
    ),
    (
        "front",
        r#"
[instance.more]
service = "web"
port = 8089
upstreams = [{ service = "prometheus", listen = "127.0.0.1:9002" }]
"#,
    ),
];
/// The host, port, path and expected status of each request. Port 7380 identifies its caller, which
/// here is not a service.
const CALLS: [(&str, u16, &str, u16); 5] = [
    ("front", 9001, "/aborted", 403),
    ("front", 9001, "/limited", 429),
    ("front", 9002, "/-/ready", 200),
    ("front", 7380, "/", 403),
    ("back", 9001, "/", 403),
];

#[test]
fn prometheus_discovers_mesh_fills_dashboards_and_alerts() {
    let _turn = acquire_all_slots();
    let Some(mut world) = MonitoredMesh::start() else { return };
    world.check_discovery();
    documented::assert_metrics_documented(&world.mesh);
    world.check_panels_have_data();
    world.check_exemplars_and_native_histograms();
    world.check_application_metrics();
    world.check_alerts();
}

struct MonitoredMesh {
    load: Option<Load>,
    orders: Option<App>,
    prometheus: Process,
    rules: PathBuf,
    mesh: Mesh,
}

impl MonitoredMesh {
    fn start() -> Option<Self> {
        let programs =
            ["ip", "nsenter", "nft", "curl", "prometheus", "promtool"].map(Needs::Program);
        if !has(&[&[Needs::Root], &programs[..]].concat()) {
            return None;
        }
        let mut net = Net::new(&["ctl-1", "ctl-2", "ctl-3", "front", "back", "late"]);
        // Traces are recorded only if a collector URL is set. Nothing needs to listen there.
        net.set_env("MESH_AGENT_OTLP_URL", "http://127.0.0.1:4318");
        let mut mesh = Mesh::start(net, &SERVERS);
        let orders = App::start(mesh.net.host("back"), 8081, AppBehavior::Answer(200));
        mesh.add_agent("back", "orders", ORDERS);
        mesh.add_agent("front", "web,prometheus", WEB);
        mesh.apply("mesh.toml", POLICY);
        mesh.wait_synced();
        let front = mesh.net.host("front").clone();
        let load = Load::start(&front, local(9001), "/", 40, 2);
        let dir = mesh.folder("prometheus");
        export_certificate(&mesh, &dir);
        let rules = dir.join("rules.yml");
        let text = read_packaged_file("rules.yml");
        fs::write(&rules, if uses_real_alert_delays() { text } else { with_short_delays(&text) })
            .unwrap();
        let settings = settings(&mesh, &dir);
        fs::write(dir.join("prometheus.yml"), settings).unwrap();
        let prometheus = prometheus(&front, &dir, 9090, "exemplar-storage");
        Some(Self { load: Some(load), orders: Some(orders), prometheus, rules, mesh })
    }

    /// Runs `query` and returns the labels and value of each series.
    fn run_query(&self, query: &str) -> Vec<Value> {
        let path = format!("/api/v1/query?query={}", percent_encode(query));
        self.get(9090, &path)["result"].as_array().unwrap().clone()
    }

    /// Fetches `path` from the Prometheus at `port` and returns its `data`.
    fn get(&self, port: u16, path: &str) -> Value {
        let front = self.mesh.net.host("front");
        let answer = front.run(|| http::get(local(port), "localhost", path)).unwrap();
        let answer: Value = serde_json::from_str(&answer.body).unwrap();
        assert_eq!(answer["status"], "success", "{path}: {answer}");
        answer["data"].clone()
    }

    /// Checks exemplars and native histograms as documented in docs/reference/metrics.md. The
    /// latter use a second Prometheus.
    fn check_exemplars_and_native_histograms(&self) {
        let end = mesh_net::clock::now().0 / 1000 + 3600;
        let leads_to_a_trace = |port, metric: &str| {
            let path = format!("/api/v1/query_exemplars?query={metric}&start=0&end={end}");
            eventually(&format!("{metric} leads to a trace"), SOON, || {
                let series = self.get(port, &path);
                let trace = &series.get(0)?["exemplars"].get(0)?["labels"]["trace_id"];
                (trace.as_str()?.len() == 32).then_some(())
            });
        };
        leads_to_a_trace(9090, "mesh_request_duration_seconds_bucket");
        let (front, dir) = (self.mesh.net.host("front"), self.mesh.folder("prometheus"));
        let _fine = prometheus(front, &dir, 9091, "native-histograms,exemplar-storage");
        // This query works only on native histograms.
        let query = "histogram_count(sum(mesh_request_duration_seconds{dst=\"orders\"}))";
        let path = format!("/api/v1/query?query={}", percent_encode(query));
        eventually("native histograms are scraped", SOON, || {
            let count = self.get(9091, &path)["result"].get(0)?["value"].get(1)?.clone();
            (count.as_str()?.parse::<f64>().ok()? > 0.0).then_some(())
        });
        leads_to_a_trace(9091, "mesh_request_duration_seconds");
    }

    /// Checks application metrics, using Prometheus itself as the application.
    fn check_application_metrics(&self) {
        let file = self.mesh.agent("front").dir.join("services.d/host.toml");
        fs::write(&file, format!("{WEB}metrics = {{}}\n")).unwrap();
        let query = "prometheus_build_info{service=\"prometheus\",node=\"front\"}";
        eventually("an agent exposes an application's metrics", SOON, || {
            (!self.run_query(query).is_empty()).then_some(())
        });
        let metadata = self.get(9090, "/api/v1/metadata");
        for (name, kind) in
            [("process_cpu_seconds", "counter"), ("go_gc_duration_seconds", "summary")]
        {
            let found = metadata[name].as_array().unwrap();
            assert!(found.iter().all(|one| one["type"] == kind), "{name}: {found:?}");
        }
        // Exit code 3 means lint warnings about metric names, which are the application's own.
        let mut check = self.mesh.net.host("front").command("sh");
        let script = "curl -s 127.0.0.1:7302/metrics | promtool check metrics || test $? = 3";
        check.args(["-c", script]);
        output(check, SOON).good();
        fs::write(&file, WEB).unwrap();
    }

    fn check_discovery(&self) {
        let all: BTreeSet<_> = SERVERS.iter().chain(&["front", "back"]).copied().collect();
        eventually("every agent and server is scraped", SOON, || {
            let up = self.run_query("up == 1");
            let name = |one: &Value| {
                let labels = &one["metric"];
                labels["node"].as_str().or(labels["server"].as_str()).map(str::to_owned)
            };
            let found: Vec<String> = up.iter().filter_map(name).collect();
            (found.iter().map(String::as_str).collect::<BTreeSet<_>>() == all).then_some(())
        });
    }

    /// Generates the traffic that some panels need: every kind of rejection, retries and TCP.
    fn generate_varied_traffic(&self) {
        self.mesh.apply("mesh.toml", &format!("{POLICY}{MORE_POLICY}"));
        for (host, file) in MORE_FILES {
            fs::write(self.mesh.agent(host).dir.join("services.d/more.toml"), file).unwrap();
        }
        for (host, port, path, status) in CALLS {
            let host = self.mesh.net.host(host);
            eventually(&format!("{status} to {path} at {port}"), SOON, || {
                let answer = host.run(|| http::get(local(port), "orders", path)).ok()?;
                (answer.status == status).then_some(())
            });
        }
        let front = self.mesh.net.host("front");
        let answer = front.run(|| http::get((front.ip, 7443).into(), "front", "/"));
        assert!(answer.is_err(), "a client without a certificate was accepted: {answer:?}");
    }

    /// Undoes `generate_varied_traffic`.
    fn restore_normal_traffic(&self) {
        for (host, _) in MORE_FILES {
            fs::remove_file(self.mesh.agent(host).dir.join("services.d/more.toml")).unwrap();
        }
        self.mesh.apply("mesh.toml", POLICY);
    }

    fn check_panels_have_data(&self) {
        self.generate_varied_traffic();
        self.panels_have_series(|query| !failure_panels::is_needed_by(query));
        // Error ratios have series only once there are errors. The alert checks cover those.
        for name in ["mesh:requests:rate5m", "mesh:request_duration_seconds:p99"] {
            eventually(name, SOON, || (!self.run_query(name).is_empty()).then_some(()));
        }
        self.restore_normal_traffic();
    }

    /// Checks that each dashboard query selected by `is_due` returns a series.
    fn panels_have_series(&self, is_due: fn(&str) -> bool) {
        let boards =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/prometheus/dashboards");
        let mut panels = 0;
        for name in ["mesh", "service", "host", "control-plane"] {
            let text = fs::read_to_string(boards.join(format!("{name}.json"))).unwrap();
            let board: Value = serde_json::from_str(&text).unwrap();
            self.variables_have_values(&board);
            for panel in board["panels"].as_array().unwrap() {
                for target in panel["targets"].as_array().unwrap() {
                    let query = target["expr"].as_str().unwrap();
                    let is_of_tcp = query.contains("mesh_connections_open");
                    let service = if is_of_tcp { "prometheus" } else { "orders" };
                    let query = query.replace("$service", service).replace("$node", "front");
                    let query = query.replace("$__rate_interval", "15s");
                    assert!(!query.contains('$'), "a variable is left in {query}");
                    documented::assert_query_documented(&query);
                    // A constant zero would hide that the query has no data.
                    let query = query.strip_suffix(" or vector(0)").unwrap_or(&query);
                    if !is_due(query) {
                        continue;
                    }
                    let what = format!("{name}, {}: {query}", panel["title"]);
                    eventually(&what, SOON, || (!self.run_query(query).is_empty()).then_some(()));
                    panels += 1;
                }
            }
        }
        println!("measured: {panels} queries of dashboards, each with a series");
    }

    /// Checks that the dashboard's variables offer the values used for its panels here.
    fn variables_have_values(&self, board: &Value) {
        for variable in board["templating"]["list"].as_array().unwrap() {
            let Some(query) = variable["query"]["query"].as_str() else { continue };
            let inner = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')'));
            let (metric, label) = inner.and_then(|inner| inner.split_once(", ")).unwrap();
            let path = format!("/api/v1/label/{label}/values?match[]={}", percent_encode(metric));
            let want = if variable["name"] == "node" { "front" } else { "orders" };
            let found = self.get(9090, &path);
            assert!(found.as_array().unwrap().contains(&want.into()), "{query}: {found}");
        }
    }

    /// Returns the alerts that are firing.
    fn firing(&self) -> BTreeSet<String> {
        let all = self.run_query("ALERTS{alertstate=\"firing\"}");
        all.iter().map(|one| one["metric"]["alertname"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until all of `alerts` fire as a result of the fault `what`.
    fn wait_for_alerts(&self, what: &str, alerts: &[&str]) {
        let (began, mut took) = (Instant::now(), BTreeMap::new());
        let patience = if uses_real_alert_delays() { 10 * SOON } else { SOON };
        let fired = within(patience, || {
            let firing = self.firing();
            for alert in alerts.iter().filter(|alert| firing.contains(**alert)) {
                took.entry(*alert).or_insert_with(|| began.elapsed());
            }
            alerts.iter().all(|alert| firing.contains(*alert)).then_some(())
        });
        if fired.is_none() {
            panic!(
                "{what}: {alerts:?}, but {:?} of {:?}",
                self.run_query("ALERTS"),
                self.run_query("up")
            );
        }
        println!("measured: {what}: {took:?}");
        for (alert, took) in took.into_iter().filter(|_| uses_real_alert_delays()) {
            let stated = alert_delay(alert);
            // Scrapes and evaluations run every second here, and a hung agent times out after ten.
            let most = stated + Duration::from_secs(30);
            assert!(took < most, "{alert} took {took:?}, but its rule specifies {stated:?}");
        }
    }

    /// Restarts all servers so that they issue certificates with the lifetime `life`.
    fn set_leaf_ttl(&mut self, life: Duration) {
        for name in SERVERS {
            let config = self.mesh.server(name).config();
            let mut config = fs::OpenOptions::new().append(true).open(config).unwrap();
            writeln!(config, "\nleaf_ttl = \"{}s\"", life.as_secs()).unwrap();
            self.mesh.server_mut(name).kill();
            self.mesh.start_server(name);
        }
    }

    fn check_alerts(&mut self) {
        eventually("no alert while nothing is wrong", SOON, || {
            self.firing().is_empty().then_some(())
        });
        self.orders = None;
        let down = ["MeshInstanceCritical", "MeshServiceDown", "MeshErrorBudgetBurnsFast"];
        self.wait_for_alerts("an instance was killed", &down);
        failure_panels::check_failure_panels(self);
        let back = self.mesh.agent("back").process.as_ref().unwrap();
        back.signal(Signal::STOP);
        self.wait_for_alerts("an agent hangs", &["MeshAgentDown"]);
        back.signal(Signal::CONT);
        // The last quarter of the lifetime must exceed the alert's `for` duration, because the
        // agent cannot be scraped once its certificate has expired.
        let life = Duration::from_secs(if uses_real_alert_delays() { 22 * 60 } else { 30 });
        self.set_leaf_ttl(life);
        self.mesh.add_agent("late", "late", "[instance.late]\nservice = \"late\"\nport = 8080\n");
        self.mesh.net.part(&["late"], &SERVERS);
        self.wait_for_alerts("an agent is cut off", &["MeshAgentStale"]);
        eventually("its certificate renewal is overdue", life + SOON, || {
            let late = "0 < mesh_agent_certificate_late_timestamp_seconds{node=\"late\"} < time()";
            self.run_query(late).pop()
        });
        // Wait for both, because other agents may have been stale at first while the servers
        // restarted.
        let late = ["MeshAgentCertificateEnds", "MeshAgentStale"];
        self.wait_for_alerts("it cannot renew its certificate", &late);
        self.mesh.net.heal();
        // Server certificates last a day regardless of `leaf_ttl`, so raise the alert's threshold.
        let text = fs::read_to_string(&self.rules).unwrap();
        fs::write(&self.rules, text.replace("6 * 3600", "48 * 3600")).unwrap();
        self.prometheus.signal(Signal::HUP);
        self.wait_for_alerts("servers' certificates expire soon", &["MeshServerCertificateEnds"]);
        self.load.take().map(Load::stop);
        for name in ["ctl-2", "ctl-3"] {
            self.mesh.server_mut(name).kill();
        }
        self.wait_for_alerts(
            "two of three servers were killed",
            &["MeshNoQuorum", "MeshServerDown"],
        );
    }
}

/// Exports the certificate for Prometheus, as its systemd timer would.
fn export_certificate(mesh: &Mesh, dir: &Path) {
    eventually("the agent has the certificate of prometheus", SOON, || {
        let ran = mesh
            .agent("front")
            .local_cli(None, &["agent", "certificate", "prometheus", "--out", path(dir)]);
        (ran.code == Some(0)).then_some(())
    });
}

/// The settings in docs/how-to/prometheus.md, for this mesh, and faster.
fn settings(mesh: &Mesh, dir: &Path) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to/prometheus.md");
    let page = fs::read_to_string(page).unwrap();
    let lines = page.lines().skip_while(|line| line.trim() != "global:");
    let lines = lines.take_while(|line| *line != "```");
    let text = lines.fold(String::new(), |text, line| text + line + "\n");
    let changed = [
        ("/var/lib/mesh-certificates/prometheus", path(dir)),
        ("/etc/prometheus", path(dir)),
        ("ctl-1:7300", &mesh.server("ctl-1").api()),
        ("15s", "1s"),
    ];
    changed.iter().fold(text, |text, (from, to)| {
        assert!(text.contains(from), "the Prometheus guide has no {from} in:\n{text}");
        text.replace(from, to)
    })
}

/// Returns the `for` duration of the rule `alert`.
fn alert_delay(alert: &str) -> Duration {
    let text = read_packaged_file("rules.yml");
    let rule = text.split(&format!("- alert: {alert}\n")).nth(1).unwrap();
    let wait = rule.lines().find_map(|line| line.trim().strip_prefix("for: ")).unwrap();
    mesh_net::settings::duration(wait, Duration::ZERO..=Duration::MAX).unwrap()
}

/// Returns whether alerts should use their shipped `for` durations.
fn uses_real_alert_delays() -> bool {
    std::env::var("MESH_TESTS_ALERTS").is_ok_and(|how| how == "full")
}

fn prometheus(host: &Host, dir: &Path, port: u16, feature: &str) -> Process {
    let mut command = host.command("prometheus");
    command.arg(format!("--config.file={}", path(&dir.join("prometheus.yml"))));
    command.arg(format!("--storage.tsdb.path={}", path(&dir.join(feature))));
    command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
    command.arg(format!("--enable-feature={feature}"));
    let process = Process::start(command, &dir.join(format!("{feature}.log")));
    eventually("prometheus is ready", SOON, || {
        let answer = host.run(|| http::get(local(port), "localhost", "/-/ready"));
        answer.is_ok_and(|answer| answer.status == 200).then_some(())
    });
    process
}

/// Reads a file from packaging/prometheus.
fn read_packaged_file(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/prometheus");
    fs::read_to_string(folder.join(name)).unwrap()
}

/// Returns the rules with every `for` duration set to one second.
fn with_short_delays(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.trim_start().strip_prefix("for: ") {
        Some(_) => "        for: 1s",
        None => line,
    });
    lines.fold(String::new(), |text, line| text + line + "\n")
}

fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut text, byte| {
        if byte.is_ascii_alphanumeric() {
            text.push(char::from(byte));
        } else {
            let _infallible = write!(text, "%{byte:02X}");
        }
        text
    })
}
