//! Test applications with scripted behavior.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// How the application handles a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum AppBehavior {
    /// Respond with this status.
    Answer(u16),
    /// Respond with this status and a `Retry-After` of one minute.
    Wait(u16),
    /// Respond with this status and a `Retry-After` of one second.
    Soon(u16),
    /// Close the connection.
    Close,
    /// Never respond.
    Hang,
    /// Send the headers and half of the body, then stall.
    Stall,
    /// Send the headers and half of the body, then close the connection.
    Cut,
    /// Send one body byte every few milliseconds, forever.
    Drip,
}

/// A test application that runs until dropped.
pub(super) struct App {
    pub(super) address: SocketAddr,
    counts: Arc<Counts>,
    _serving: JoinSet<()>,
}

#[derive(Default)]
struct Counts {
    requests: AtomicUsize,
    cancelled: AtomicUsize,
    /// The length of each request's body.
    bodies: Mutex<Vec<usize>>,
}

impl App {
    /// Starts an application. `does` chooses the behavior for each request by its zero-based
    /// number.
    pub(super) async fn new(does: impl Fn(usize) -> AppBehavior + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (counts, does) = (Arc::new(Counts::default()), Arc::new(does));
        let mut serving = JoinSet::new();
        let counting = Arc::clone(&counts);
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (counts, does) = (Arc::clone(&counting), Arc::clone(&does));
                connections.spawn(async move { serve(stream, &counts, &*does).await });
            }
        });
        Self { address, counts, _serving: serving }
    }

    /// Returns the number of complete requests received.
    pub(super) fn requests(&self) -> usize {
        self.counts.requests.load(Ordering::SeqCst)
    }

    /// Returns how many of the unanswered requests the caller cancelled.
    pub(super) fn cancelled(&self) -> usize {
        self.counts.cancelled.load(Ordering::SeqCst)
    }

    /// Returns the body length of each request.
    pub(super) fn bodies(&self) -> Vec<usize> {
        self.counts.bodies.lock().unwrap().clone()
    }
}

async fn serve(
    mut stream: TcpStream, counts: &Counts, does: &(dyn Fn(usize) -> AppBehavior + Sync),
) {
    while let Some(len) = read_request(&mut stream).await {
        counts.bodies.lock().unwrap().push(len);
        let number = counts.requests.fetch_add(1, Ordering::SeqCst);
        let does = does(number);
        let (status, more) = match does {
            AppBehavior::Answer(status) => (status, "content-length: 0\r\n\r\n"),
            AppBehavior::Wait(status) => (status, "retry-after: 60\r\ncontent-length: 0\r\n\r\n"),
            AppBehavior::Soon(status) => (status, "retry-after: 1\r\ncontent-length: 0\r\n\r\n"),
            AppBehavior::Close => return,
            AppBehavior::Stall | AppBehavior::Cut => (200, "content-length: 8\r\n\r\nhalf"),
            AppBehavior::Drip => (200, "content-length: 1000000\r\n\r\n"),
            AppBehavior::Hang => {
                let mut rest = [0; 64];
                while let Ok(1..) = stream.read(&mut rest).await {}
                counts.cancelled.fetch_add(1, Ordering::SeqCst);
                return;
            }
        };
        let answer = format!("HTTP/1.1 {status} X\r\n{more}");
        if stream.write_all(answer.as_bytes()).await.is_err() {
            return;
        }
        while let AppBehavior::Drip = does {
            tokio::time::sleep(Duration::from_millis(20)).await;
            if stream.write_all(b"x").await.is_err() {
                return;
            }
        }
        if let AppBehavior::Cut = does {
            // An immediate close would overtake the headers, and the caller would see no response
            // at all.
            return tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Reads one request and returns the length of its body.
async fn read_request(stream: &mut TcpStream) -> Option<usize> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).unwrap();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length = length.map_or(0, |text| text.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;
    Some(length)
}
