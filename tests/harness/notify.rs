//! The systemd side of sd_notify, which receives a process's status messages.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::within;

/// Collects the sd_notify messages of one process.
#[derive(Debug)]
pub struct Notify {
    said: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<()>>,
}

impl Notify {
    /// Binds a socket in `dir` and sets it as the `NOTIFY_SOCKET` of `command`.
    ///
    /// # Panics
    /// If it cannot be bound.
    pub fn bind(dir: &Path, command: &mut Command) -> Self {
        let path = dir.join("notify");
        // Remove the socket of an earlier process.
        let _gone = std::fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path).expect("notify socket");
        socket.set_read_timeout(Some(POLL_INTERVAL)).expect("notify socket");
        command.env("NOTIFY_SOCKET", &path);
        let (said, stop) = (Arc::new(Mutex::default()), Arc::new(AtomicBool::new(false)));
        let reader = {
            let (said, stop) = (Arc::clone(&said), Arc::clone(&stop));
            // Read continuously, as systemd does. A separate test covers a full socket.
            std::thread::spawn(move || read(&socket, &said, &stop))
        };
        Self { said, stop, reader: Some(reader) }
    }

    /// Returns the lines received so far, in order.
    ///
    /// # Panics
    /// If the reader thread panicked.
    pub fn said(&self) -> Vec<String> {
        self.said.lock().expect("said").clone()
    }

    /// Returns whether the process sent `READY=1` and later `STOPPING=1`.
    pub fn ready_then_stopping(&self) -> bool {
        let look = || {
            let said = self.said();
            let at = |line: &str| said.iter().position(|one| one == line);
            at("READY=1").zip(at("STOPPING=1")).map(|(ready, stopping)| ready < stopping)
        };
        // The reader may not have received the last message of an exited process yet.
        within(Duration::from_secs(1), look) == Some(true)
    }
}

impl Drop for Notify {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(reader) = self.reader.take() {
            // A panic in the reader has already been printed.
            let _ended = reader.join();
        }
    }
}

fn read(socket: &UnixDatagram, said: &Mutex<Vec<String>>, stop: &AtomicBool) {
    let mut buffer = [0; 4096];
    while !stop.load(Ordering::Relaxed) {
        if let Ok(len) = socket.recv(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..len]);
            said.lock().expect("said").extend(text.lines().map(str::to_owned));
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
