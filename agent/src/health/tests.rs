#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]
use std::time::Duration;

use mesh_core::catalog::Health;
use mesh_core::hostfile;
use mesh_core::time::UnixMillis;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::checker::age;
use super::schedule::ProbeOutcome;
use super::*;
use crate::registry::DeclaredInstance;
use crate::registry::check_names::with_names;

fn host(text: &str) -> Arc<HostState> {
    let files = hostfile::parse("web.toml", text).unwrap();
    let declared = files.into_iter().map(|file| {
        let source = "web.toml".into();
        (
            file.id.clone(),
            Arc::new(DeclaredInstance {
                file,
                source,
                exec: Exec::Refused,
                out: Default::default(),
            }),
        )
    });
    Arc::new(HostState { instances: declared.collect(), problems: vec![] })
}

fn id(text: &str) -> InstanceId {
    text.parse().unwrap()
}

async fn until(report: &mut watch::Receiver<Arc<Report>>, instance: &str, want: Option<Health>) {
    let found = |report: &Arc<Report>| report.get(&id(instance)).map(|c| c.health) == want;
    let waited = timeout(Duration::from_secs(10), report.wait_for(found)).await;
    assert!(waited.is_ok(), "{instance} did not become {want:?}");
}

#[test]
fn check_names_are_unique_and_short() {
    let long = format!("/{}", "x".repeat(900));
    let text = format!(
        "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{{ tcp = true }}, {{ tcp = true }}, \
         {{ http = \"/h\" }}, {{ http = \"{long}\" }}]"
    );
    let host = host(&text);
    let names: Vec<_> = with_names(&host.instances[&id("a")].file.checks)
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(names[..3], ["tcp", "tcp#2", "http:/h"]);
    assert_eq!(names[3].len(), 60);
}

#[tokio::test]
async fn pool_key_in_meta_does_not_pass_a_check() {
    let dir = tempfile::tempdir().unwrap();
    let instance = |name: &str| {
        format!(
            "[instance.{name}]\nservice = 'a'\nport = 8080\nmeta.mesh-pool = 'blue'\n\
             check = [{{ ttl = '1h' }}]\n"
        )
    };
    // The second one even has the name that a slot would have.
    for name in ["a", "blue-8080"] {
        let (_hosts, host) = watch::channel(host(&instance(name)));
        assert_eq!(host.borrow().instances[&id(name)].file.is_slot(), name != "a");
        let (report, shutdown) = (watch::Sender::new(Arc::default()), CancellationToken::new());
        let (mut seen, (_words, words)) = (report.subscribe(), mpsc::channel(1));
        let sources = Sources { host, words: Arc::new(words.into()), cgroups: None };
        let task =
            tokio::spawn(run(sources, report, HealthStore::new(dir.path()), shutdown.clone()));
        until(&mut seen, name, Some(Health::Critical)).await;
        shutdown.cancel();
        task.await.unwrap();
    }
}

#[tokio::test]
async fn health_follows_checks_and_host_files() {
    let dir = tempfile::tempdir().unwrap();
    let up = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = up.local_addr().unwrap().port();
    let check = "check = [{ tcp = true, interval = \"100ms\", rise = 1, fall = 1 }]";
    let text = format!(
        "[instance.a]\nservice = \"a\"\nport = {port}\n{check}\n[instance.b]\nservice = \"b\"\nport = 1\n"
    );
    let (hosts, host_rx) = watch::channel(host(&text));
    let report = watch::Sender::new(Arc::default());
    let mut seen = report.subscribe();
    let shutdown = CancellationToken::new();
    let store = HealthStore::new(dir.path());
    let (_words, words) = mpsc::channel(1);
    let words = Arc::new(tokio::sync::Mutex::new(words));
    let sources = Sources { host: host_rx, words, cgroups: None };
    let task = tokio::spawn(run(sources, report.clone(), store, shutdown.clone()));

    until(&mut seen, "b", Some(Health::Passing)).await;
    until(&mut seen, "a", Some(Health::Passing)).await;
    drop(up);
    until(&mut seen, "a", Some(Health::Critical)).await;
    hosts.send(host("[instance.b]\nservice = \"b\"\nport = 1\n")).unwrap();
    until(&mut seen, "a", None).await;
    hosts.send(host(&text)).unwrap();
    until(&mut seen, "a", Some(Health::Critical)).await;

    shutdown.cancel();
    timeout(Duration::from_secs(5), task).await.unwrap().unwrap();
    let kept = HealthStore::new(dir.path()).load();
    assert!(kept.contains_key(&id("a")) && kept.contains_key(&id("b")));
}

#[tokio::test]
async fn changing_only_the_port_of_a_check_restarts_it() {
    let dir = tempfile::tempdir().unwrap();
    let up = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let text = |port: u16| {
        format!(
            "[instance.a]\nservice = \"a\"\nport = 1\n\
             check = [{{ tcp = true, port = {port}, interval = \"100ms\", fall = 1 }}]\n"
        )
    };
    let probing = |port: u16| Arc::new(crate::registry::tests::host(&text(port)));
    let (hosts, host) = watch::channel(probing(up.local_addr().unwrap().port()));
    let (report, mut seen) = watch::channel(Arc::default());
    let (_updates, updates) = mpsc::channel(1);
    let updates = Arc::new(tokio::sync::Mutex::new(updates));
    let (store, shutdown) = (HealthStore::new(dir.path()), CancellationToken::new());
    let check_updates = Arc::new(mpsc::channel(1).1.into());
    let inputs = CheckerInputs { host, updates, check_updates, cgroup_root: None };
    let task = tokio::spawn(run_checks(inputs, report, store, shutdown.clone()));

    until(&mut seen, "a", Some(Health::Passing)).await;
    hosts.send(probing(1)).unwrap();
    until(&mut seen, "a", Some(Health::Critical)).await;
    shutdown.cancel();
    timeout(Duration::from_secs(5), task).await.unwrap().unwrap();
}

#[test]
fn initial_health_is_restored_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    let store = HealthStore::new(dir.path());
    let status = CheckStatus { passing: true, output: "up".to_owned() };
    let checks = BTreeMap::from([("tcp".to_owned(), status)]);
    let change = HealthChange { health: Health::Passing, checks };
    store.save(&Report::from([(id("a"), change.clone())]));
    let check = "check = [{ tcp = true }]";
    let host = host(&format!(
        "[instance.a]\nservice = \"a\"\nport = 1\n{check}\n\
         [instance.b]\nservice = \"b\"\nport = 2\n{check}\n\
         [instance.c]\nservice = \"c\"\nport = 3\n"
    ));
    let report = initial(&host, &store);
    assert_eq!(report[&id("a")], change);
    assert_eq!(report[&id("b")].health, Health::Critical, "never probed");
    assert_eq!(report[&id("c")].health, Health::Passing, "no checks");
}

#[tokio::test]
async fn restored_results_last_until_first_probe() {
    let (results, _outcomes) = mpsc::channel(1);
    let status = CheckStatus { passing: true, output: "up".to_owned() };
    let restored = BTreeMap::from([(id("a"), BTreeMap::from([("tcp".to_owned(), status)]))]);
    let mut checker = Checker::new(restored, results, None);
    let text = "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{ tcp = true }]\n";
    checker.reconcile(&model(&host(text)));
    let health = |checker: &Checker| checker.report(&checker.instances[&id("a")]).health;
    assert_eq!(health(&checker), Health::Passing);
    let run = checker.instances[&id("a")].checks[0].run;
    let tried = ProbeResult { good: false, output: "down".to_owned() };
    checker.record_outcome(ProbeOutcome {
        instance: id("a"),
        run: run + 1,
        result: tried.clone(),
        unit_started: false,
    });
    assert_eq!(health(&checker), Health::Passing, "an outcome of another run is ignored");
    checker.record_outcome(ProbeOutcome {
        instance: id("a"),
        run,
        result: tried,
        unit_started: false,
    });
    assert_eq!(health(&checker), Health::Critical);
}

fn model(state: &HostState) -> Host {
    state.clone().into()
}

/// A running health checker and its channels.
struct RunningChecker {
    hosts: watch::Sender<Arc<HostState>>,
    words: mpsc::Sender<HealthUpdate>,
    seen: watch::Receiver<Arc<Report>>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    dir: tempfile::TempDir,
}

impl RunningChecker {
    fn start(text: &str, cgroups: Option<PathBuf>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (hosts, host) = watch::channel(host(text));
        let (words, told) = mpsc::channel(1);
        let told = Arc::new(tokio::sync::Mutex::new(told));
        let report = watch::Sender::new(Arc::default());
        let (seen, shutdown) = (report.subscribe(), CancellationToken::new());
        let sources = Sources { host, words: told, cgroups };
        let store = HealthStore::new(dir.path());
        let task = tokio::spawn(run(sources, report, store, shutdown.clone()));
        Self { hosts, words, seen, shutdown, task, dir }
    }

    async fn send_update(&self, instance: &str, good: bool, output: &str) -> Result<(), String> {
        let (reply, answer) = oneshot::channel();
        let tried = ProbeResult { good, output: output.to_owned() };
        self.words
            .send(HealthUpdate { instances: vec![id(instance)], tried, reply })
            .await
            .unwrap();
        answer.await.unwrap()
    }

    async fn stop(self) {
        self.shutdown.cancel();
        timeout(Duration::from_secs(5), self.task).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn ttl_update_expires() {
    let text = "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{ ttl = \"3s\" }]\n\
                [instance.b]\nservice = \"b\"\nport = 2\n";
    let mut checked = RunningChecker::start(text, None);
    until(&mut checked.seen, "a", Some(Health::Critical)).await;
    checked.send_update("a", true, "fine").await.unwrap();
    until(&mut checked.seen, "a", Some(Health::Passing)).await;
    checked.send_update("a", true, "slow").await.unwrap();
    let newest = |report: &Arc<Report>| report[&id("a")].checks["ttl"].output == "slow";
    timeout(Duration::from_secs(5), checked.seen.wait_for(newest)).await.unwrap().unwrap();
    until(&mut checked.seen, "a", Some(Health::Critical)).await;
    let said = checked.seen.borrow()[&id("a")].checks["ttl"].output.clone();
    assert_eq!(said, "TTL expired: no update for 3s");
    let wrong = checked.send_update("b", true, "").await.unwrap_err();
    assert!(wrong.contains("[[instance.b.check]] with ttl = "), "{wrong}");
    checked.stop().await;
}

#[test]
fn ttl_age_tolerates_small_clock_steps() {
    let now = UnixMillis(1_000_000);
    let cases = [
        ("just now", 1_000_000, Duration::ZERO),
        ("a while ago", 990_000, Duration::from_secs(10)),
        ("the clock was set back", 1_060_000, Duration::ZERO),
        ("by too much", 1_060_001, Duration::MAX),
    ];
    for (name, said, want) in cases {
        assert_eq!(age(UnixMillis(said), now), want, "{name}");
    }
}

#[tokio::test]
async fn restart_or_edit_does_not_extend_ttl() {
    let text = |port| {
        format!("[instance.a]\nservice = \"a\"\nport = {port}\ncheck = [{{ ttl = \"1h\" }}]\n")
    };
    let status = CheckStatus { passing: true, output: "fine".to_owned() };
    let restored = BTreeMap::from([(id("a"), BTreeMap::from([("ttl".to_owned(), status)]))]);
    let hour_ago = UnixMillis(mesh_net::clock::now().0 - 3_600_000);
    let (results, mut outcomes) = mpsc::channel(8);
    let mut checker = Checker::new(restored, results, None);
    checker.restored_ttl_times =
        BTreeMap::from([(id("a"), BTreeMap::from([("ttl".to_owned(), hour_ago)]))]);
    checker.reconcile(&model(&host(&text(1))));
    for port in [2, 3] {
        let outcome = timeout(Duration::from_secs(10), outcomes.recv()).await.unwrap().unwrap();
        assert_eq!(outcome.result.output, "TTL expired: no update for 3600s");
        checker.reconcile(&model(&host(&text(port))));
    }
}

#[tokio::test]
async fn repeated_ttl_update_writes_only_the_times_file() {
    let text = "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{ ttl = \"1h\" }]\n";
    let checked = RunningChecker::start(text, None);
    let store = HealthStore::new(checked.dir.path());
    let outcomes = checked.dir.path().join("health");
    let mut before = TtlUpdateTimes::new();
    for is_again in [false, true] {
        checked.send_update("a", true, "fine").await.unwrap();
        let kept = async {
            while store.load_ttl_times() == before {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(10), kept).await.unwrap();
        before = store.load_ttl_times();
        assert_eq!(outcomes.exists(), !is_again, "again: {is_again}");
        if !is_again {
            std::fs::remove_file(&outcomes).unwrap();
        }
    }
    checked.stop().await;
}

/// All disk writes wait for the single blocking thread.
#[test]
fn stalled_disk_does_not_delay_health() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let text = "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{ ttl = \"1h\" }]\n";
        let mut checked = RunningChecker::start(text, None);
        until(&mut checked.seen, "a", Some(Health::Critical)).await;
        let (stalls, stalled) = std::sync::mpsc::channel::<()>();
        let disk = tokio::task::spawn_blocking(move || stalled.recv().is_err());
        checked.send_update("a", true, "fine").await.unwrap();
        until(&mut checked.seen, "a", Some(Health::Passing)).await;
        tokio::time::sleep(SAVE_EVERY + Duration::from_millis(200)).await;
        let heard = timeout(Duration::from_secs(5), checked.send_update("a", false, "down")).await;
        heard.unwrap().unwrap();
        until(&mut checked.seen, "a", Some(Health::Critical)).await;
        drop(stalls);
        assert!(disk.await.unwrap());
        let store = HealthStore::new(checked.dir.path());
        checked.shutdown.cancel();
        timeout(Duration::from_secs(5), checked.task).await.unwrap().unwrap();
        assert_eq!(store.load()[&id("a")]["ttl"].output, "down", "the last update is saved");
    });
}

#[tokio::test]
async fn stopped_unit_fails_within_a_second() {
    let root = tempfile::tempdir().unwrap();
    let cgroup = root.path().join("system.slice/web.service");
    std::fs::create_dir_all(&cgroup).unwrap();
    let populated = |yes: u8| {
        std::fs::write(cgroup.join("cgroup.events"), format!("populated {yes}\nfrozen 0\n"))
            .unwrap();
    };
    populated(1);
    let text = "[instance.a]\nservice = \"a\"\nport = 1\nunit = \"web.service\"\n\
                check = [{ unit = true }]\n\
                [instance.b]\nservice = \"b\"\nport = 2\ncheck = [{ alias = \"a\" }]\n\
                [instance.c]\nservice = \"c\"\nport = 3\ncheck = [{ alias = \"b\" }]\n\
                [instance.d]\nservice = \"d\"\nport = 4\ncheck = [{ alias = \"gone\" }]\n";
    let mut checked = RunningChecker::start(text, Some(root.path().to_owned()));
    until(&mut checked.seen, "a", Some(Health::Passing)).await;
    until(&mut checked.seen, "b", Some(Health::Passing)).await;
    populated(0);
    let began = std::time::Instant::now();
    until(&mut checked.seen, "a", Some(Health::Critical)).await;
    until(&mut checked.seen, "b", Some(Health::Critical)).await;
    println!("a stopped unit was seen after {:?}", began.elapsed());
    // A check at the default interval would need at least 10 s to fail.
    assert!(began.elapsed() < Duration::from_secs(8));
    let output = |instance: &str, check: &str| {
        checked.seen.borrow()[&id(instance)].checks[check].output.clone()
    };
    assert_eq!(output("b", "alias:a"), "a fails: web.service is not running");
    assert!(output("c", "alias:b").contains("is an alias itself"));
    assert_eq!(output("d", "alias:gone"), "gone is not an instance on this host");
    checked.stop().await;
}

/// A port check from before the unit stopped is stale, because the unit may start slowly.
#[tokio::test]
async fn restarted_unit_is_critical_until_its_port_responds() {
    let root = tempfile::tempdir().unwrap();
    let cgroup = root.path().join("system.slice/web.service");
    std::fs::create_dir_all(&cgroup).unwrap();
    let populated = |yes: u8| {
        std::fs::write(cgroup.join("cgroup.events"), format!("populated {yes}\nfrozen 0\n"))
            .unwrap();
    };
    populated(1);
    let up = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = up.local_addr().unwrap();
    let port = address.port();
    // The regular interval would probe the port much later.
    let text = format!(
        "[instance.a]\nservice = \"a\"\nport = {port}\nunit = \"web.service\"\n\
         check = [{{ unit = true }}, {{ tcp = true, interval = \"1h\" }}]\n"
    );
    let mut checked = RunningChecker::start(&text, Some(root.path().to_owned()));
    until(&mut checked.seen, "a", Some(Health::Passing)).await;
    drop(up);
    populated(0);
    until(&mut checked.seen, "a", Some(Health::Critical)).await;
    populated(1);
    let runs = |report: &Arc<Report>| report[&id("a")].checks["unit"].passing;
    timeout(Duration::from_secs(10), checked.seen.wait_for(runs)).await.unwrap().unwrap();
    for _ in 0..20 {
        let now = checked.seen.borrow()[&id("a")].clone();
        assert_eq!(now.health, Health::Critical, "nothing listens there: {now:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let _up = TcpListener::bind(address).await.unwrap();
    until(&mut checked.seen, "a", Some(Health::Passing)).await;
    checked.stop().await;
}

#[tokio::test]
async fn instance_in_maintenance_drains_while_checks_continue() {
    let text = "[instance.a]\nservice = \"a\"\nport = 1\n\
                [instance.b]\nservice = \"b\"\nport = 2\ncheck = [{ alias = \"a\" }]\n";
    let mut checked = RunningChecker::start(text, None);
    until(&mut checked.seen, "a", Some(Health::Passing)).await;
    let mut state = HostState::clone(&checked.hosts.borrow());
    let mut declared = DeclaredInstance::clone(&state.instances[&id("a")]);
    declared.out.maintenance = Some("a disk".to_owned());
    state.instances.insert(id("a"), Arc::new(declared));
    checked.hosts.send(Arc::new(state)).unwrap();
    until(&mut checked.seen, "a", Some(Health::Draining)).await;
    let said = checked.seen.borrow()[&id("a")].checks["maintenance"].clone();
    assert_eq!(said, CheckStatus { passing: false, output: "a disk".to_owned() });
    assert_eq!(
        checked.seen.borrow()[&id("b")].health,
        Health::Passing,
        "an alias ignores maintenance"
    );
    checked.stop().await;
}

#[tokio::test(start_paused = true)]
async fn undrained_instance_is_probed_first_if_its_unit_restarted() {
    let root = tempfile::tempdir().unwrap();
    let runs = |name: &str| {
        let cgroup = root.path().join(name);
        std::fs::create_dir_all(&cgroup).unwrap();
        std::fs::write(cgroup.join("cgroup.events"), "populated 1\nfrozen 0\n").unwrap();
        cgroup
    };
    let unit = root.path().join("system.slice/web.service");
    std::fs::create_dir(root.path().join("system.slice")).unwrap();
    std::fs::rename(runs("first"), &unit).unwrap();
    let text = "[instance.a]\nservice = \"a\"\nport = 1\nunit = \"web.service\"\n\
                check = [{ tcp = true }]\n";
    let drained = {
        let mut host = HostState::clone(&host(text));
        let one = Arc::make_mut(host.instances.get_mut(&id("a")).unwrap());
        one.out.drained = Some("its unit stops".to_owned());
        host
    };
    let status = CheckStatus { passing: true, output: "up".to_owned() };
    let restored = BTreeMap::from([(id("a"), BTreeMap::from([("tcp".to_owned(), status)]))]);
    let (results, mut outcomes) = mpsc::channel(8);
    let cgroups = Some(Arc::new(root.path().to_owned()));
    let mut checker = Checker::new(restored, results, cgroups);
    let health = |checker: &Checker| checker.report(&checker.instances[&id("a")]).health;
    checker.reconcile(&model(&host(text)));
    checker.reconcile(&model(&drained));
    checker.reconcile(&model(&host(text)));
    assert_eq!(health(&checker), Health::Passing, "the same invocation");

    checker.reconcile(&model(&drained));
    std::fs::rename(&unit, root.path().join("old")).unwrap();
    std::fs::rename(runs("second"), &unit).unwrap();
    checker.reconcile(&model(&host(text)));
    assert_eq!(health(&checker), Health::Critical, "the new invocation has not been probed yet");
    // The first result takes effect, and the restart is already known by then.
    let outcome = outcomes.recv().await.unwrap();
    let good = ProbeResult { good: true, output: "up".to_owned() };
    checker.record_outcome(ProbeOutcome { result: good, unit_started: true, ..outcome });
    assert_eq!(health(&checker), Health::Passing);
}

#[tokio::test]
async fn undrained_instance_without_unit_is_always_probed_first() {
    let text = "[instance.a]\nservice = \"a\"\nport = 1\ncheck = [{ tcp = true }]\n";
    let mut drained = HostState::clone(&host(text));
    let one = Arc::make_mut(drained.instances.get_mut(&id("a")).unwrap());
    one.out.drained = Some("a restart by hand".to_owned());
    let status = CheckStatus { passing: true, output: "up".to_owned() };
    let restored = BTreeMap::from([(id("a"), BTreeMap::from([("tcp".to_owned(), status)]))]);
    let (results, _outcomes) = mpsc::channel(8);
    let mut checker = Checker::new(restored, results, None);
    let health = |checker: &Checker| checker.report(&checker.instances[&id("a")]).health;
    checker.reconcile(&model(&drained));
    assert_eq!(health(&checker), Health::Draining);
    checker.reconcile(&model(&host(text)));
    assert_eq!(health(&checker), Health::Critical, "without a unit, a restart cannot be ruled out");
}

#[tokio::test]
async fn new_check_leaves_a_serving_instance_in_service_until_its_first_probe() {
    let instance = |port: u16, checks: &str| {
        let text = format!("[instance.a]\nservice = 'a'\nport = {port}\n{checks}\n");
        Host::from(HostState::clone(&host(&text)))
    };
    let (tcp, ttl) = ("check = [{ tcp = true }]", "check = [{ ttl = '1h' }]");
    for (before, after, want) in [
        (instance(1, ""), instance(1, tcp), Health::Passing),
        (instance(1, ""), instance(1, ttl), Health::Critical),
        (instance(1, ""), instance(2, tcp), Health::Critical),
        (instance(1, ttl), instance(1, tcp), Health::Critical),
    ] {
        let (results, mut outcomes) = mpsc::channel(1);
        let mut checker = Checker::new(BTreeMap::new(), results, None);
        let health = |checker: &Checker| checker.report(&checker.instances[&id("a")]).health;
        checker.reconcile(&before);
        checker.reconcile(&after);
        assert_eq!(health(&checker), want);
        if want == Health::Passing {
            checker.record_outcome(outcomes.recv().await.unwrap());
            assert_eq!(health(&checker), Health::Critical, "nothing listens on the port");
        }
    }
}
