//! A config stream that stops carrying data without being closed.

use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;

/// Relays connections to `to`. When signalled, the open connections stay open but carry nothing,
/// while later ones work.
async fn relay(to: SocketAddr, tasks: &mut JoinSet<()>) -> (SocketAddr, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stall = watch::Sender::new(());
    let stalled = stall.clone();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            let mut stalled = stalled.subscribe();
            connections.spawn(async move {
                let mut far = TcpStream::connect(to).await.unwrap();
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
                    _ = stalled.changed() => {}
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (address, stall)
}

/// Linkerd (edge-23.10.3): a discovery stream stalled, and its last update was used forever.
#[tokio::test]
async fn linkerd_edge_23_10_3_stalled_stream_is_replaced() {
    let server = Server::start(ca()).await;
    let mut tasks = JoinSet::new();
    let (address, stall) = relay(server.address, &mut tasks).await;
    seen(&server).advertised = Some(address.to_string());
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let agent = host.boot(&address.to_string());
    until(&server, "acknowledgement", |seen| seen.acked == Some(REVISION)).await;
    let before = seen(&server).hellos.len();
    stall.send_replace(());
    until(&server, "another stream", |seen| seen.hellos.len() > before).await;
    assert_eq!(seen(&server).hellos[before].1, REVISION, "it resumes from what it holds");
    agent.until("live stream", |status| status.stale_since.is_none()).await;
    agent.stop().await;
}
