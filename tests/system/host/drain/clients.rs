//! Clients that run until they are stopped or disconnected, and record when each exchange began and
//! how it ended.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::backends::local;

use super::app::{BODY, KEY};

/// One request and its response.
#[derive(Clone, Debug)]
pub(crate) struct Exchange {
    pub(crate) began: Instant,
    /// The reason why it failed, if it did.
    pub(crate) failed: Option<String>,
}

/// One client's observations.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientLog {
    pub(crate) exchanges: Vec<Exchange>,
    /// When the close was announced with `Connection: close` or GOAWAY.
    pub(crate) told: Option<Instant>,
    /// When the client found the connection closed.
    pub(crate) ended: Option<Instant>,
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&local(port), Duration::from_secs(5))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends sequential requests on one HTTP/1.1 connection until `stop` or until it closes.
pub(crate) fn http1(port: u16, stop: &AtomicBool) -> ClientLog {
    let (mut seen, mut stream) = (ClientLog::default(), connect(port).unwrap());
    while !stop.load(Ordering::Relaxed) && seen.told.is_none() && seen.ended.is_none() {
        let began = Instant::now();
        let failed = match get(&mut stream) {
            Ok(head) => {
                if head.to_lowercase().contains("\r\nconnection: close") {
                    seen.told = Some(Instant::now());
                }
                (!head.starts_with("HTTP/1.1 200 ")).then_some(head)
            }
            Err(error) => {
                seen.ended = Some(Instant::now());
                Some(error.to_string())
            }
        };
        seen.exchanges.push(Exchange { began, failed });
    }
    if seen.told.is_some() {
        // The connection must be closed as announced.
        let closed = stream.read(&mut [0; 16]);
        assert!(matches!(closed, Ok(0)), "after Connection: close came {closed:?}");
        seen.ended = Some(Instant::now());
    }
    seen
}

fn get(stream: &mut TcpStream) -> io::Result<String> {
    stream.write_all(b"GET /slow HTTP/1.1\r\nhost: orders\r\n\r\n")?;
    let (head, mut body) = read_response_head(stream)?;
    let length = head.to_lowercase();
    let length = length.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length: usize = length.and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut space = [0; 1024];
    while body.len() < length {
        match stream.read(&mut space)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => body.extend_from_slice(&space[..len]),
        }
    }
    let good = body == BODY.as_bytes() || !head.starts_with("HTTP/1.1 200 ");
    if good { Ok(head) } else { Err(io::Error::other("another body")) }
}

/// Reads the response headers. Also returns any body bytes read with them.
fn read_response_head(stream: &mut TcpStream) -> io::Result<(String, Vec<u8>)> {
    let (mut seen, mut space) = (Vec::new(), [0; 1024]);
    loop {
        if let Some(end) = seen.windows(4).position(|four| four == b"\r\n\r\n") {
            let rest = seen.split_off(end + 4);
            return Ok((String::from_utf8_lossy(&seen).into_owned(), rest));
        }
        match stream.read(&mut space)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => seen.extend_from_slice(&space[..len]),
        }
    }
}

/// Sends overlapping requests on one HTTP/2 connection until `stop`, GOAWAY or until it closes.
pub(crate) fn http2(port: u16, stop: &AtomicBool) -> ClientLog {
    let mut stream = connect(port).unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    let mut client =
        Http2 { stream, seen: ClientLog::default(), open: Vec::new(), bytes: Vec::new() };
    let mut next = Instant::now();
    let mut number = 1;
    loop {
        let opens = !stop.load(Ordering::Relaxed) && client.seen.told.is_none();
        if !opens && client.open.iter().all(|one| one.done) {
            break;
        }
        if opens && Instant::now() >= next {
            client.send_request(number);
            number += 2;
            next += Duration::from_millis(50);
        }
        if let Err(error) = client.read_frames() {
            client.seen.ended = Some(Instant::now());
            client.open.iter_mut().filter(|one| !one.done).for_each(|one| {
                one.failed = Some(error.to_string());
            });
            break;
        }
    }
    let Http2 { mut seen, open, .. } = client;
    let ended = |one: Stream| Exchange { began: one.began, failed: one.failed };
    seen.exchanges = open.into_iter().map(ended).collect();
    seen
}

struct Stream {
    number: u32,
    began: Instant,
    body: Vec<u8>,
    done: bool,
    failed: Option<String>,
}

/// A minimal HTTP/2 client (RFC 9113).
struct Http2 {
    stream: TcpStream,
    seen: ClientLog,
    open: Vec<Stream>,
    bytes: Vec<u8>,
}

impl Http2 {
    fn send_request(&mut self, number: u32) {
        let mut block = Vec::new();
        let fields =
            [(":method", "GET"), (":scheme", "http"), (":path", "/slow"), (":authority", "orders")];
        for (name, value) in fields {
            // A literal header field without indexing (RFC 7541 §6.2.2).
            block.push(0);
            for text in [name, value] {
                block.push(u8::try_from(text.len()).unwrap());
                block.extend_from_slice(text.as_bytes());
            }
        }
        let began = Instant::now();
        // A closed connection is detected on the next read.
        let _sent = self.frame(1, 0x5, number, &block);
        self.open.push(Stream { number, began, body: Vec::new(), done: false, failed: None });
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, content: &[u8]) -> io::Result<()> {
        let len = u32::try_from(content.len()).unwrap().to_be_bytes();
        let stream = stream.to_be_bytes();
        self.stream.write_all(&[&len[1..], &[kind, flags], &stream, content].concat())
    }

    /// Reads with a short timeout and handles any complete frames.
    fn read_frames(&mut self) -> io::Result<()> {
        let mut space = [0; 4096];
        match self.stream.read(&mut space) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => self.bytes.extend_from_slice(&space[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
        while let Some(head) = self.bytes.first_chunk::<9>().copied() {
            let [a, b, c, kind, flags, stream @ ..] = head;
            let len = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
            if self.bytes.len() < 9 + len {
                break;
            }
            let content: Vec<u8> = self.bytes.drain(..9 + len).skip(9).collect();
            self.handle_frame(kind, flags, u32::from_be_bytes(stream), &content)?;
        }
        Ok(())
    }

    fn handle_frame(&mut self, kind: u8, flags: u8, number: u32, content: &[u8]) -> io::Result<()> {
        match kind {
            4 if flags & 1 == 0 => return self.frame(4, 1, 0, &[]),
            6 if flags & 1 == 0 => return self.frame(6, 1, 0, content),
            7 => {
                self.seen.told.get_or_insert_with(Instant::now);
                let last = u32::from_be_bytes(content[..4].try_into().unwrap());
                // RFC 9113 §6.8: later streams were not processed and are safe to retry elsewhere.
                self.open.retain(|one| one.number <= last);
                return Ok(());
            }
            _ => {}
        }
        let Some(one) = self.open.iter_mut().find(|one| one.number == number) else {
            return Ok(());
        };
        match kind {
            0 => one.body.extend_from_slice(content),
            3 => one.failed = Some(format!("reset: {content:?}")),
            _ => {}
        }
        if kind == 3 || (matches!(kind, 0 | 1) && flags & 1 == 1) {
            one.done = true;
            if one.failed.is_none() && one.body != BODY.as_bytes() {
                one.failed = Some(String::from_utf8_lossy(&one.body).into_owned());
            }
        }
        Ok(())
    }
}

/// Echoes a message over a WebSocket ten times per second until `stop` or until it closes.
pub(crate) fn websocket(port: u16, stop: &AtomicBool) -> ClientLog {
    let mut stream = connect(port).unwrap();
    let asked = format!(
        "GET /ws HTTP/1.1\r\nhost: orders\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: {KEY}\r\n\r\n"
    );
    stream.write_all(asked.as_bytes()).unwrap();
    let (head, rest) = read_response_head(&mut stream).unwrap();
    assert!(head.starts_with("HTTP/1.1 101 ") && rest.is_empty(), "{head}");
    run_echo_loop(stream, stop, b"\x81\x84\0\0\0\0word", b"\x81\x04word")
}

/// Like `websocket`, but over plain TCP.
pub(crate) fn tcp(port: u16, stop: &AtomicBool) -> ClientLog {
    run_echo_loop(connect(port).unwrap(), stop, b"word", b"word")
}

fn run_echo_loop(mut stream: TcpStream, stop: &AtomicBool, say: &[u8], hear: &[u8]) -> ClientLog {
    let mut seen = ClientLog::default();
    while !stop.load(Ordering::Relaxed) {
        let (began, mut heard) = (Instant::now(), vec![0; hear.len()]);
        let there = stream.write_all(say).and_then(|()| stream.read_exact(&mut heard));
        let failed = there.err().map(|reason| reason.to_string());
        let failed = failed.or_else(|| (heard != hear).then(|| format!("received {heard:?}")));
        if failed.is_some() {
            seen.ended = Some(Instant::now());
        }
        seen.exchanges.push(Exchange { began, failed });
        if seen.ended.is_some() {
            break;
        }
        sleep(Duration::from_millis(100));
    }
    seen
}
