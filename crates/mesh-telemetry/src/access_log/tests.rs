#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use prometheus_client::registry::Registry;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio_util::sync::CancellationToken;

use super::testing::sample_record;
use super::*;

fn sink(name: &str, to: SinkTarget) -> SinkConfig {
    SinkConfig { name: name.to_owned(), to, when: None, format: None, rate: None }
}

/// An access log whose writer tasks run until it is stopped.
struct RunningLog {
    log: Arc<AccessLog>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl RunningLog {
    fn start(sinks: &[SinkConfig]) -> Self {
        let metrics = AccessMetrics::register(&mut Registry::default());
        let (log, writers) = AccessLog::open(sinks, &"web-7".parse().unwrap(), &metrics);
        let stop = CancellationToken::new();
        let task = tokio::task::spawn(run(writers, stop.clone()));
        Self { log, stop, task }
    }

    fn counts(&self, sink: usize) -> &SinkCounters {
        &self.log.sinks[sink].counters
    }

    async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn lines(path: &Path) -> Vec<serde_json::Value> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_or_slow_sink_does_not_block() {
    let home = tempfile::tempdir().unwrap();
    let (good, pipe, socket) =
        (home.path().join("good"), home.path().join("pipe"), home.path().join("socket"));
    mknodat(CWD, &pipe, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
    // Opened read-write, this acts as a reader that never reads.
    let reader = fs::OpenOptions::new().read(true).write(true).open(&pipe).unwrap();
    let _unread = UnixDatagram::bind(&socket).unwrap();
    // The kernel accepts the connection, but nothing reads from it.
    let stalled = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let log = RunningLog::start(&[
        sink("good", SinkTarget::File(good.clone())),
        sink("full-pipe", SinkTarget::File(pipe)),
        sink("unread", SinkTarget::Local(socket)),
        sink("stalled", SinkTarget::Tcp(stalled.local_addr().unwrap().to_string())),
        sink("full-disk", SinkTarget::File("/dev/full".into())),
        sink("no-folder", SinkTarget::File(home.path().join("none/file"))),
    ]);
    let path = format!("/{}", "x".repeat(900));
    let (mut longest, mut calls) = (Duration::ZERO, 0);
    for round in 1..=50 {
        for _ in 0..400 {
            let began = Instant::now();
            log.log.record(&sample_record(&path));
            longest = longest.max(began.elapsed());
            calls += 1;
        }
        until("the healthy sink keeps up", || log.counts(0).written.get() == 400 * round).await;
    }
    println!("measured: {calls} requests, the slowest enqueued its line in {longest:?}");
    assert!(longest < Duration::from_secs(4), "{longest:?}");
    assert_eq!((lines(&good).len() as u64, log.counts(0).dropped()), (calls, 0));
    for dead in 1..6 {
        let counts = log.counts(dead);
        let sum = counts.written.get() + counts.queue_full.get();
        assert!(counts.queue_full.get() > 0 && sum < calls, "{dead}: {counts:?}");
    }
    // Once the pipe is read, the remaining lines arrive intact.
    let before = log.counts(1).written.get();
    let read = std::thread::spawn(move || {
        let lines = BufReader::new(reader).lines().take(2_000);
        lines
            .filter(|line| {
                serde_json::from_str::<serde_json::Value>(line.as_ref().unwrap()).is_ok()
            })
            .count()
    });
    until("the pipe accepts lines again", || log.counts(1).written.get() > before + 1_000).await;
    assert_eq!(read.join().unwrap(), 2_000);
    let began = Instant::now();
    log.end().await;
    assert!(began.elapsed() < Duration::from_secs(5), "shutdown must not wait for stalled sinks");
}

#[tokio::test]
async fn rotated_file_is_reopened() {
    let home = tempfile::tempdir().unwrap();
    let (path, moved) = (home.path().join("access.log"), home.path().join("access.log.1"));
    let log = RunningLog::start(&[sink("file", SinkTarget::File(path.clone()))]);
    log.log.record(&sample_record("/one"));
    until("the line is written", || lines(&path).len() == 1).await;
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    fs::rename(&path, &moved).unwrap();
    log.log.record(&sample_record("/two"));
    until("a new file is created", || lines(&path).len() == 1).await;
    // This is what logrotate's `copytruncate` does.
    fs::File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
    log.log.record(&sample_record("/three"));
    log.end().await;
    assert_eq!(
        (&lines(&moved)[0]["path"], &lines(&path)[0]["path"]),
        (&"/one".into(), &"/three".into())
    );
}

#[tokio::test]
async fn queued_lines_are_flushed_on_shutdown() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("access.log");
    let log = RunningLog::start(&[sink("file", SinkTarget::File(path.clone()))]);
    for _ in 0..1_000 {
        log.log.record(&sample_record("/"));
    }
    log.end().await;
    assert_eq!(lines(&path).len(), 1_000);
}

#[tokio::test]
async fn each_sink_has_its_own_filter_and_rate() {
    let home = tempfile::tempdir().unwrap();
    let at = |name: &str| home.path().join(name);
    let slow = SinkConfig {
        when: Some("took > 1ms and path = \"/slow*\"".parse().unwrap()),
        ..sink("slow", SinkTarget::File(at("slow")))
    };
    let few = SinkConfig { rate: Some(10), ..sink("few", SinkTarget::File(at("few"))) };
    let log = RunningLog::start(&[slow, few]);
    for _ in 0..50 {
        log.log.record(&sample_record("/slow/1"));
        log.log.record(&sample_record("/other"));
    }
    until("both are written", || lines(&at("slow")).len() == 50).await;
    let counts = log.counts(1).clone();
    // The loop may cross a second boundary.
    assert!((80..=90).contains(&counts.over_rate.get()), "{counts:?}");
    log.end().await;
    assert_eq!(lines(&at("few")).len() as u64, 100 - counts.over_rate.get());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn syslog_works_over_unix_udp_and_tcp() {
    let home = tempfile::tempdir().unwrap();
    let local = UnixDatagram::bind(home.path().join("log")).unwrap();
    let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for timeout in [local.set_read_timeout(Some(WAIT)), udp.set_read_timeout(Some(WAIT))] {
        timeout.unwrap();
    }
    let log = RunningLog::start(&[
        sink("local", SinkTarget::Local(home.path().join("log"))),
        sink("udp", SinkTarget::Udp(udp.local_addr().unwrap().to_string())),
        sink("tcp", SinkTarget::Tcp(tcp.local_addr().unwrap().to_string())),
    ]);
    log.log.record(&sample_record("/a"));
    let (mut buffer, process) = ([0; 2048], std::process::id());
    let mut messages = Vec::new();
    let len = local.recv(&mut buffer).unwrap();
    let message = str::from_utf8(&buffer[..len]).unwrap();
    let body = message.strip_prefix(&format!("<30>mesh-access[{process}]: "));
    assert!(body.is_some_and(|body| body.starts_with("{\"time\":")), "{message}");
    let len = udp.recv(&mut buffer).unwrap();
    messages.push(String::from_utf8_lossy(&buffer[..len]).into_owned());
    let (mut stream, _) = tcp.accept().unwrap();
    log.end().await;
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (len, message) = text.split_once(' ').unwrap();
    assert_eq!(len.parse(), Ok(message.len()));
    messages.push(message.to_owned());
    for message in messages {
        let (head, body) = message.split_once(" call - ").unwrap();
        let rest = head.strip_prefix("<30>1 ").unwrap();
        assert!(rest.ends_with(&format!("Z web-7 mesh-access {process}")), "{message}");
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(body["path"], "/a");
    }
}

#[tokio::test]
async fn records_rejected_by_collector_count_as_refused() {
    use opentelemetry_proto::tonic::collector::logs::v1 as logs;
    use prost::Message as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let collector = mesh_net::otlp::Collector {
        url,
        headers: None,
        ca_bundle: "/nowhere".into(),
        timeout: WAIT,
    };
    let log = RunningLog::start(&[sink("otlp", SinkTarget::Otlp(collector))]);
    (0..3).for_each(|_| log.log.record(&sample_record("/a")));
    let (mut stream, _) = listener.accept().await.unwrap();
    assert!(stream.read(&mut [0; 8192]).await.unwrap() > 0);
    let partial =
        logs::ExportLogsPartialSuccess { rejected_log_records: 2, error_message: "too old".into() };
    let body = logs::ExportLogsServiceResponse { partial_success: Some(partial) }.encode_to_vec();
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
    until("the batch is counted", || log.counts(0).written.get() > 0).await;
    assert_eq!((log.counts(0).written.get(), log.counts(0).refused.get()), (1, 2));
    log.end().await;
}

const WAIT: Duration = Duration::from_secs(10);
