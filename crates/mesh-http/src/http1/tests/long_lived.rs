//! Tests of long-running exchanges: client disconnects, bodies read by another task, and closing
//! without data loss.

use tokio::net::{TcpListener, TcpStream};

use super::*;

const SHORT: Duration = Duration::from_millis(20);

async fn within<T>(what: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(5), what).await.expect("in time")
}

#[tokio::test]
async fn disconnect_is_detected_when_another_task_reads_body() {
    let mut client = Client::new();
    client.send("POST /elsewhere HTTP/1.1\r\nContent-Length: 2\r\n\r\nh").await;
    tokio::time::sleep(SHORT).await;
    client.send("i").await;
    tokio::time::sleep(SHORT).await;
    drop(client.io);
    assert_eq!(within(client.server).await.unwrap(), Served::Gone);
    // The same applies to a disconnect in the middle of the body.
    let mut client = Client::new();
    client.send("POST /elsewhere HTTP/1.1\r\nContent-Length: 2\r\n\r\nh").await;
    tokio::time::sleep(SHORT).await;
    drop(client.io);
    assert_eq!(within(client.server).await.unwrap(), Served::Gone);
}

#[tokio::test]
async fn disconnect_during_stalled_response_is_detected() {
    let mut client = Client::new();
    client.send("GET /silent HTTP/1.1\r\n\r\n").await;
    assert!(client.until("\r\n\r\n").await.starts_with("HTTP/1.1 200 "));
    drop(client.io);
    assert_eq!(within(client.server).await.unwrap(), Served::Gone);
}

#[tokio::test]
async fn body_reader_task_does_not_keep_connection_open() {
    let mut client = Client::new();
    client.send("POST /elsewhere HTTP/1.1\r\nContent-Length: 2\r\n\r\nh").await;
    tokio::time::sleep(SHORT).await;
    // This is what happens when a connection is closed because it is no longer authorized.
    client.server.abort();
    assert_eq!(within(client.io.read(&mut [0; 8])).await.unwrap(), 0);
}

#[tokio::test]
async fn continue_survives_partial_writes() {
    let (mut io, server) = duplex(10);
    let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
    let server = serving(server, &app, Duration::from_secs(5), &closing);
    let head = b"POST /a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    within(io.write_all(head)).await.unwrap();
    tokio::time::sleep(SHORT).await;
    let mut seen = [0; 25];
    within(io.read_exact(&mut seen)).await.unwrap();
    assert_eq!(&seen, b"HTTP/1.1 100 Continue\r\n\r\n");
    within(io.write_all(b"hi")).await.unwrap();
    let mut first = [0; 12];
    within(io.read_exact(&mut first)).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
    drop(io);
    within(server).await.unwrap();
}

#[tokio::test]
async fn close_with_unread_input_does_not_lose_response() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (says, drains) in [("Connection: close\r\n", false), ("", true)] {
        let mut io = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
        if drains {
            // Cancel after the head has started, or the connection would count as idle.
            let closing = closing.clone();
            tokio::spawn(async move {
                tokio::time::sleep(SHORT).await;
                closing.cancel();
            });
        }
        io.write_all(b"GET /big HTT").await.unwrap();
        let server = serving(server, &app, Duration::from_secs(5), &closing);
        tokio::time::sleep(SHORT * 3).await;
        // Send more than the server buffers during a response, so that some stays in the kernel.
        let sent = format!("P/1.1\r\n{says}\r\n{}", "x".repeat(60_000));
        io.write_all(sent.as_bytes()).await.unwrap();
        tokio::time::sleep(SHORT * 5).await;
        let mut seen = Vec::new();
        within(io.read_to_end(&mut seen)).await.expect("no reset");
        assert!(seen.ends_with(&[b'x'; 200_000]), "{} bytes, drains: {drains}", seen.len());
        drop(io);
        assert_eq!(within(server).await.unwrap(), Served::Done);
    }
}

#[tokio::test]
async fn empty_line_after_body_does_not_start_request() {
    let mut client = Client::with(Duration::from_millis(200));
    client.send("POST /a HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi\r\n").await;
    client.until("POST /a hi").await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    client.send("GET /b HTTP/1.1\r\nConnection: close\r\n\r\n").await;
    let (answer, served) = client.rest().await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("GET /b "), "{answer}");
    assert_eq!(served, Served::Done);
}
