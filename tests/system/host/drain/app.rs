//! Backends for the drain tests: slow HTTP/1.1, and WebSocket and TCP echo.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use mesh_tests::backends::local;
use mesh_tests::net::Host;

/// How long the application takes to respond.
pub(crate) const RESPONSE_DELAY: Duration = Duration::from_millis(300);
/// The response body.
pub(crate) const BODY: &str = "slow and whole";
/// The sample key from RFC 6455 §1.3. `ACCEPT` is the matching response.
pub(crate) const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// An application on one port. It stops accepting connections when dropped.
pub(crate) struct App {
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicUsize>,
    accepting: Option<JoinHandle<()>>,
}

impl App {
    /// Starts the HTTP application on `port` of `host`.
    pub(crate) fn http(host: &Host, port: u16) -> Self {
        Self::start(host, port, serve_http)
    }

    /// Starts the TCP echo application on `port` of `host`.
    pub(crate) fn echo(host: &Host, port: u16) -> Self {
        Self::start(host, port, echo)
    }

    /// The number of connections that it has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    fn start(host: &Host, port: u16, serve: fn(TcpStream) -> io::Result<()>) -> Self {
        let listener = host.run(|| TcpListener::bind(local(port))).unwrap();
        listener.set_nonblocking(true).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let accepted = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&accepted);
        let accepting = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((stream, _)) => {
                        count.fetch_add(1, Ordering::Relaxed);
                        stream.set_nonblocking(false).unwrap();
                        // The thread exits when its connection closes.
                        std::thread::spawn(move || drop(serve(stream)));
                    }
                    Err(_) => sleep(Duration::from_millis(5)),
                }
            }
        });
        Self { stop, accepted, accepting: Some(accepting) }
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(accepting) = self.accepting.take() {
            drop(accepting.join());
        }
    }
}

fn serve_http(mut stream: TcpStream) -> io::Result<()> {
    let (mut seen, mut space) = (Vec::new(), [0; 4096]);
    loop {
        let Some(end) = seen.windows(4).position(|four| four == b"\r\n\r\n") else {
            match stream.read(&mut space)? {
                0 => return Ok(()),
                len => seen.extend_from_slice(&space[..len]),
            }
            continue;
        };
        let head = String::from_utf8_lossy(&seen[..end]).to_lowercase();
        seen.drain(..end + 4);
        if head.contains("upgrade: websocket") {
            let switch = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\n\
                          connection: upgrade\r\nsec-websocket-accept: ";
            stream.write_all(format!("{switch}{ACCEPT}\r\n\r\n").as_bytes())?;
            return echo_frames(stream);
        }
        sleep(RESPONSE_DELAY);
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", BODY.len());
        stream.write_all(format!("{head}{BODY}").as_bytes())?;
    }
}

/// Echoes short text frames that have a zero mask, without the mask (RFC 6455 §5.2).
fn echo_frames(mut stream: TcpStream) -> io::Result<()> {
    loop {
        let mut head = [0; 6];
        stream.read_exact(&mut head)?;
        let mut text = vec![0; usize::from(head[1] & 0x7f)];
        stream.read_exact(&mut text)?;
        stream.write_all(&[&[head[0], head[1] & 0x7f], &text[..]].concat())?;
    }
}

fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut space = [0; 1024];
    loop {
        match stream.read(&mut space)? {
            0 => return Ok(()),
            len => stream.write_all(&space[..len])?,
        }
    }
}
