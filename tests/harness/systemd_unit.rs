//! Simulates a systemd service: the main process may change, sockets are kept in a file descriptor
//! store, and the service is restarted when it exits.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use mesh_sys::fd_pass::recv_fds;
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};

use crate::eventually;
use crate::process::Process;

/// `RestartSec` of the agent's unit.
const RESTART: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the allocator's environment variables from the server's unit file.
pub(crate) fn allocator() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../../systemd/meshd.service").lines();
    let set = lines.filter_map(|line| line.strip_prefix("Environment=")?.split_once('='));
    set.filter(|(name, _)| name.starts_with("MIMALLOC_"))
}

/// A running service; all of its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Unit {
    command: Vec<String>,
    dir: PathBuf,
    /// The processes started by the harness. They start any others.
    started: Vec<Process>,
    told: Arc<Mutex<NotifyState>>,
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<()>>,
}

/// The state received through sd_notify.
#[derive(Debug, Default)]
struct NotifyState {
    /// The service's pids, with the main one last.
    pids: Vec<u32>,
    lines: Vec<String>,
    /// The file descriptor store, by name.
    sockets: BTreeMap<String, OwnedFd>,
}

impl Unit {
    /// Starts `command`, with its files in `dir`, and waits until it is ready.
    ///
    /// # Panics
    /// If it is not ready within 30 s.
    pub fn start(dir: &Path, command: &Command) -> Self {
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let command = words.map(|word| word.to_str().expect("UTF-8").to_owned()).collect();
        let path = dir.join("unit");
        let socket = UnixDatagram::bind(&path).expect("notify socket");
        socket.set_read_timeout(Some(POLL_INTERVAL)).expect("notify socket");
        let (told, stop) = (Arc::new(Mutex::default()), Arc::new(AtomicBool::new(false)));
        let reader = {
            let (told, stop) = (Arc::clone(&told), Arc::clone(&stop));
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    receive_notification(&socket, &told);
                }
            })
        };
        let (dir, started, reader) = (dir.to_owned(), Vec::new(), Some(reader));
        let mut unit = Self { command, dir, started, told, stop, reader };
        unit.spawn();
        unit
    }

    /// Starts a process, passes it the stored sockets through `LISTEN_FDS`, and waits until it is
    /// ready.
    fn spawn(&mut self) {
        let before = self.count("READY=1");
        // bash moves the descriptors to the expected numbers and then execs the program, which
        // keeps the pid.
        let mut script = String::new();
        let passed: Vec<OwnedFd> = {
            let told = self.told.lock().expect("told");
            let copy = |socket| fcntl_dupfd_cloexec(socket, 200).expect("descriptor");
            told.sockets.values().map(copy).collect()
        };
        for (from, to) in passed.iter().zip(3..) {
            fcntl_setfd(from, FdFlags::empty()).expect("descriptor");
            let from = from.as_raw_fd();
            script.push_str(&format!("exec {to}<&{from} {from}<&-; "));
        }
        script.push_str("export LISTEN_PID=$$; exec \"$@\"");
        let mut command = Command::new("bash");
        command.args(["-c", &script, "unit"]).args(&self.command);
        command.env("NOTIFY_SOCKET", self.dir.join("unit"));
        command.env("LISTEN_FDS", passed.len().to_string());
        let process = Process::start(command, &self.dir.join("log"));
        drop(passed);
        self.told.lock().expect("told").pids.push(process.pid().unsigned_abs());
        self.started.push(process);
        eventually("the unit is ready", Duration::from_secs(30), || {
            assert!(self.is_alive(self.main()), "the process exited:\n{}", self.output());
            (self.count("READY=1") > before).then_some(())
        });
    }

    /// Returns the pid of the main process.
    ///
    /// # Panics
    /// If the reader thread panicked.
    pub fn main(&self) -> u32 {
        *self.told.lock().expect("told").pids.last().expect("a process")
    }

    /// Returns the number of running processes.
    ///
    /// # Panics
    /// If the reader thread panicked.
    pub fn processes(&self) -> usize {
        let pids = self.told.lock().expect("told").pids.clone();
        pids.iter().filter(|pid| self.is_alive(**pid)).count()
    }

    /// Returns the names in the file descriptor store.
    ///
    /// # Panics
    /// If the reader thread panicked.
    pub fn kept(&self) -> Vec<String> {
        self.told.lock().expect("told").sockets.keys().cloned().collect()
    }

    /// Returns the output of the service's processes.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Simulates `systemctl restart`.
    ///
    /// # Panics
    /// If the processes do not exit within 30 s, or the new one does not become ready.
    pub fn restart(&mut self) {
        self.signal_all(Signal::TERM);
        eventually("the unit stops", Duration::from_secs(30), || {
            (self.processes() == 0).then_some(())
        });
        self.spawn();
    }

    /// Kills the main process, and then stops the others and restarts the service as systemd would.
    ///
    /// # Panics
    /// If the new process does not become ready.
    pub fn kill(&mut self) {
        signal(self.main(), Signal::KILL);
        self.signal_all(Signal::TERM);
        eventually("the unit stops", Duration::from_secs(30), || {
            (self.processes() == 0).then_some(())
        });
        sleep(RESTART);
        self.spawn();
    }

    fn signal_all(&self, what: Signal) {
        let pids = self.told.lock().expect("told").pids.clone();
        pids.into_iter().filter(|pid| self.is_alive(*pid)).for_each(|pid| signal(pid, what));
    }

    fn count(&self, line: &str) -> usize {
        self.told.lock().expect("told").lines.iter().filter(|said| *said == line).count()
    }

    fn is_alive(&self, pid: u32) -> bool {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The state follows the name. An exited process may remain as a zombie.
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        state.is_some_and(|state| !matches!(state, 'Z' | 'X'))
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.signal_all(Signal::KILL);
        self.stop.store(true, Ordering::Relaxed);
        if let Some(reader) = self.reader.take() {
            // A panic in the reader has already been printed.
            let _ended = reader.join();
        }
    }
}

fn signal(pid: u32, what: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    // Ignore the error if the process has already exited.
    let _gone = pid.map(|pid| kill_process(pid, what));
}

fn receive_notification(socket: &UnixDatagram, told: &Mutex<NotifyState>) {
    let mut buffer = [0; 4096];
    let Ok(heard) = recv_fds(socket, &mut buffer) else { return };
    let text = String::from_utf8_lossy(&buffer[..heard.len]);
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    let mut told = told.lock().expect("told");
    let name = value("FDNAME=").unwrap_or("stored").to_owned();
    if value("FDSTOREREMOVE=1").is_some() {
        told.sockets.remove(&name);
    } else if let Some(socket) = heard.fds.into_iter().next() {
        told.sockets.insert(name, socket);
    }
    if let Some(pid) = value("MAINPID=").and_then(|pid| pid.parse().ok()) {
        told.pids.push(pid);
    }
    told.lines.extend(text.lines().map(str::to_owned));
}
