//! Test applications that fail in ways that a real server cannot be configured to.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::backends::local;
use crate::net::Host;
use crate::within;

/// How the application handles each request.
#[derive(Clone, Copy, Debug)]
pub enum AppBehavior {
    /// Responds immediately with this status.
    Answer(u16),
    /// Never responds.
    Hang,
    /// Sends half of a response and then resets the connection.
    Cut,
    /// Responds after `takes`, handling `at_once` requests at a time. The rest wait, and are
    /// processed even if their client has disconnected.
    Work {
        /// The processing time of one request.
        takes: Duration,
        /// The number of requests processed concurrently.
        at_once: u32,
    },
}

/// A running application, stopped on drop.
#[derive(Debug)]
pub struct App {
    host: Host,
    port: u16,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stops: AtomicBool,
    asked: AtomicU64,
    busy: Mutex<u32>,
    freed: Condvar,
}

impl App {
    /// Starts an application with the given behavior on `port` of the loopback interface of `host`.
    ///
    /// # Panics
    /// If the port stays in use.
    pub fn start(host: &Host, port: u16, does: AppBehavior) -> Self {
        // A worker of a server that was just killed may hold the port briefly.
        let bind = || host.run(|| TcpListener::bind(local(port))).ok();
        let listener = within(Duration::from_secs(5), bind).expect("a free port");
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        let thread = std::thread::spawn(move || serve(&listener, &serving, does));
        Self { host: host.clone(), port, shared, thread: Some(thread) }
    }

    /// Returns the number of requests received.
    pub fn asked(&self) -> u64 {
        self.shared.asked.load(Ordering::Relaxed)
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
        // Wake the accept loop.
        let _woken = self.host.run(|| TcpStream::connect(local(self.port)));
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

/// Serves connections until told to stop, and waits for their threads.
fn serve(listener: &TcpListener, shared: &Shared, does: AppBehavior) {
    std::thread::scope(|scope| {
        let mut open = Vec::new();
        for stream in listener.incoming().flatten() {
            if shared.stops.load(Ordering::Relaxed) {
                break;
            }
            // Do not clone a socket that will be reset, because only closing its last descriptor
            // has an effect.
            if !matches!(does, AppBehavior::Cut) {
                open.extend(stream.try_clone());
            }
            scope.spawn(move || handle_connection(stream, shared, does));
        }
        for stream in open {
            // Most of them are already closed.
            let _closed = stream.shutdown(Shutdown::Both);
        }
    });
}

fn handle_connection(mut stream: TcpStream, shared: &Shared, does: AppBehavior) {
    let Ok(reading) = stream.try_clone() else { return };
    let mut reading = BufReader::new(reading);
    while read_request(&mut reading) {
        shared.asked.fetch_add(1, Ordering::Relaxed);
        let (status, body) = match does {
            AppBehavior::Answer(status) => (status, ""),
            AppBehavior::Hang => {
                let _left = reading.read(&mut [0; 64]);
                return;
            }
            AppBehavior::Cut => {
                let half = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf");
                // Let the data arrive before the reset, which would discard it.
                std::thread::sleep(Duration::from_millis(20));
                let linger = Some(Duration::ZERO);
                let _reset =
                    half.map(|()| rustix::net::sockopt::set_socket_linger(&stream, linger));
                return;
            }
            AppBehavior::Work { takes, at_once } => {
                shared.work(takes, at_once);
                (200, "done")
            }
        };
        let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n", body.len());
        if stream.write_all(format!("{head}{body}").as_bytes()).is_err() {
            return;
        }
    }
}

/// Reads the headers of a request without a body. Returns whether there was one.
fn read_request(reading: &mut impl BufRead) -> bool {
    let mut line = String::new();
    loop {
        line.clear();
        match reading.read_line(&mut line) {
            Ok(1..) if line == "\r\n" => return true,
            Ok(1..) => {}
            Ok(0) | Err(_) => return false,
        }
    }
}

impl Shared {
    fn work(&self, takes: Duration, at_once: u32) {
        let busy = self.busy.lock().expect("no panic");
        let mut busy = self.freed.wait_while(busy, |busy| *busy >= at_once).expect("no panic");
        *busy += 1;
        drop(busy);
        std::thread::sleep(takes);
        *self.busy.lock().expect("no panic") -= 1;
        self.freed.notify_one();
    }
}
