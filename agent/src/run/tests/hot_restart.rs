//! Hot restart, where one agent process takes over from another. In these tests, both are tasks.

use std::os::fd::OwnedFd;
use std::sync::Mutex;

use mesh_net::listeners::Listeners;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::hot_restart::{Handover, Predecessor};

type AgentTask = tokio::task::JoinHandle<Result<(), RunError>>;

/// The successor processes that a test has started.
#[derive(Clone, Default)]
struct Successors {
    ended: Arc<Mutex<Vec<AgentTask>>>,
    shutdown: CancellationToken,
}

fn deps(handover: Handover, predecessor: Option<Predecessor>, stop: &CancellationToken) -> Deps {
    let (clock, registry) = (Arc::new(mesh_net::clock::now), Registry::default());
    Deps { clock, registry, shutdown: stop.clone(), handover, predecessor }
}

/// Starts an agent whose successors use the config `next`.
fn replaceable(config: Config, next: Config) -> (Agent, Successors) {
    let successors = Successors::default();
    let listeners = Listeners::of_successor();
    listeners.lead();
    let known = successors.clone();
    let launch = move |wire: OwnedFd| {
        let handover = Handover { listeners: Listeners::of_successor(), ..Handover::default() };
        let deps = deps(handover, Some(Predecessor::new(wire)), &known.shutdown);
        known.ended.lock().unwrap().push(tokio::spawn(run(next.clone(), deps)));
        let launched: futures_util::future::BoxFuture<'static, std::io::Result<()>> =
            Box::pin(async { Ok(()) });
        launched
    };
    let handover = Handover { listeners, launch: Some(Arc::new(launch)), asked: Arc::default() };
    let shutdown = CancellationToken::new();
    let socket = config.socket.clone().unwrap();
    let task = tokio::spawn(run(config, deps(handover, None, &shutdown)));
    (Agent { socket, shutdown, task }, successors)
}

async fn reload(agent: &Agent) {
    let mut stream = tokio::net::UnixStream::connect(&agent.socket).await.unwrap();
    stream.write_all(b"{\"op\":\"reload\"}\n").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut line = String::new();
    stream.read_to_string(&mut line).await.unwrap();
    assert!(line.contains("\"ok\":true"), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successor_continues_where_the_first_process_stops() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let config = host.config(&server.address.to_string());
    let (agent, successors) = replaceable(config.clone(), config);
    let web = server.ca.service_id("web").to_string();
    let before = agent.until("certificate", |status| status.leaves.contains_key(&web)).await;

    reload(&agent).await;
    let now = agent.until("process", |status| status.generation > before.generation).await;
    assert_eq!((now.revision, &now.leaves), (before.revision, &before.leaves));
    timeout(Duration::from_secs(5), agent.task).await.unwrap().unwrap().unwrap();
    assert!(!seen(&server).left, "callers need not go elsewhere");
    host.declare("mail-1", "mail");
    until(&server, "registration", |seen| seen.registered.contains_key("mail-1")).await;

    successors.shutdown.cancel();
    let next = successors.ended.lock().unwrap().pop().unwrap();
    timeout(Duration::from_secs(10), next).await.unwrap().unwrap().unwrap();
    assert!(seen(&server).left);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_takeover_leaves_first_process_serving() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let config = host.config(&server.address.to_string());
    let mut elsewhere = config.clone();
    elsewhere.data_dir = host.path("other");
    let mut renamed = config.clone();
    renamed.node = "web-8".parse().unwrap();
    // The first case fails before the data directory is handed over, and the second afterwards.
    for (next, reason) in [(elsewhere, "does not use the data directory"), (renamed, "node web-7")]
    {
        let (agent, successors) = replaceable(config.clone(), next);
        let serves = |status: &Status| status.server.is_some() && status.ready().is_ok();
        let before = agent.until("live stream", serves).await;
        reload(&agent).await;
        let status = agent.until("error", |status| status.reload_error.is_some()).await;
        assert_eq!(status.generation, before.generation);
        assert!(status.reload_error.as_ref().unwrap().contains(reason), "{status:?}");
        let next = successors.ended.lock().unwrap().pop().unwrap();
        assert!(timeout(Duration::from_secs(5), next).await.unwrap().unwrap().is_err());

        host.declare("mail-1", "mail");
        until(&server, "registration", |seen| seen.registered.contains_key("mail-1")).await;
        fs::remove_file(host.path("services.d/mail-1.toml")).unwrap();
        until(&server, "removal", |seen| !seen.registered.contains_key("mail-1")).await;
        agent.stop().await;
    }
}

/// On a slow disk, the task that reads the host files is aborted so that the new process can write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_files_are_still_read_after_failed_handover_on_slow_disk() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let config = host.config(&server.address.to_string());
    let mut renamed = config.clone();
    renamed.node = "web-8".parse().unwrap();
    let (agent, _successors) = replaceable(config, renamed);
    agent.until("live stream", |status| status.server.is_some() && status.ready().is_ok()).await;
    // Opening a FIFO blocks until there is a writer.
    let slow = host.path("services.d/slow.toml");
    mknodat(CWD, &slow, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
    sleep(Duration::from_millis(500)).await;
    reload(&agent).await;
    agent.until("error", |status| status.reload_error.is_some()).await;
    let writer = fs::OpenOptions::new().read(true).write(true).open(&slow).unwrap();
    fs::remove_file(&slow).unwrap();
    drop(writer);

    host.declare("mail-1", "mail");
    until(&server, "registration", |seen| seen.registered.contains_key("mail-1")).await;
    agent.stop().await;
}

#[tokio::test]
async fn reload_without_systemd_is_rejected() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    let agent = host.boot(&server.address.to_string());
    agent.until("live stream", |status| status.server.is_some()).await;
    let mut stream = tokio::net::UnixStream::connect(&agent.socket).await.unwrap();
    stream.write_all(b"{\"op\":\"reload\"}\n").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut line = String::new();
    stream.read_to_string(&mut line).await.unwrap();
    assert!(line.contains("restart the agent"), "{line}");
    agent.stop().await;
}
