//! Tests with healthy, slow, broken and hostile applications on real sockets.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

/// Starts an application that responds to every request with `answer`, or never responds if it is
/// empty.
async fn app(answer: &'static str, tasks: &mut JoinSet<()>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tasks.spawn(async move {
        let mut held = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if !answer.is_empty() {
                let _asked = stream.read(&mut [0; 4096]).await;
                let head = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";
                let _sent = stream.write_all(format!("{head}{answer}").as_bytes()).await;
                continue;
            }
            held.push(stream);
        }
    });
    port
}

fn host(ports: &[(&str, u16)]) -> Host {
    let instance = |(name, port): &(&str, u16)| {
        format!(
            "[instance.{name}-1]\nservice = '{name}'\nport = 1\nmetrics = {{ port = {port} }}\n"
        )
    };
    crate::registry::tests::host(&String::from_iter(ports.iter().map(instance)))
}

#[tokio::test]
async fn broken_application_does_not_affect_others() {
    let mut tasks = JoinSet::new();
    let ports = [
        ("good", app("# TYPE x counter\nx_total{node=\"mine\"} 7\n", &mut tasks).await),
        ("other", app("# TYPE x_total counter\nx_total 8\n", &mut tasks).await),
        ("slow", app("", &mut tasks).await),
        ("broken", app("<html>", &mut tasks).await),
        ("hostile", app("up{node=\"web-7\"} 0\nmesh_agent_connected 0\n", &mut tasks).await),
    ];
    let apps = AppMetrics::new("web-7".to_owned());
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Arc::clone(&apps)));
    let (host, stop) = (watch::Sender::new(Arc::new(host(&ports))), CancellationToken::new());
    tasks.spawn(run(Arc::clone(&apps), host.subscribe(), stop.clone()));
    let want = "# HELP mesh_app_up Whether the last scrape of an application's metrics succeeded\n# TYPE mesh_app_up gauge\nmesh_app_up{service=\"broken\",instance=\"broken-1\",node=\"web-7\"} 0\nmesh_app_up{service=\"good\",instance=\"good-1\",node=\"web-7\"} 1\nmesh_app_up{service=\"hostile\",instance=\"hostile-1\",node=\"web-7\"} 1\nmesh_app_up{service=\"other\",instance=\"other-1\",node=\"web-7\"} 1\n# HELP x Application metric\n# TYPE x counter\nx_total{service=\"good\",instance=\"good-1\",node=\"web-7\",exported_node=\"mine\"} 7\nx_total{service=\"other\",instance=\"other-1\",node=\"web-7\"} 8\n# EOF\n";
    let read = || {
        let mut body = mesh_net::metrics::encode(&registry, Format::OpenMetrics).unwrap().body;
        apps.append_to(&mut body, Format::OpenMetrics).unwrap();
        let lines = str::from_utf8(&body).unwrap().split_inclusive('\n');
        lines.filter(|line| !line.contains("process_")).collect::<String>()
    };
    let ends = Instant::now() + Duration::from_secs(8);
    // The slow application has not responded by then, and scrapes do not wait for it.
    while read() != want {
        assert!(Instant::now() < ends, "{}", read());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    host.send_replace(Arc::default());
    while read() != "# EOF\n" {
        assert!(Instant::now() < ends, "{}", read());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    stop.cancel();
    tasks.shutdown().await;
}
