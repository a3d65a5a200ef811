//! Test processes, which log to a file and are killed by pid.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// A running process with its output in a file; killed when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

/// Returns the path of a mesh binary, in the directory `MESH_TESTS_BIN` or else Cargo's target
/// directory.
///
/// # Panics
/// If it does not exist (run `cargo build --workspace` first).
pub fn binary(name: &str) -> PathBuf {
    let given = std::env::var_os("MESH_TESTS_BIN").map(PathBuf::from);
    let folder = given.unwrap_or_else(|| {
        let own = std::env::current_exe().expect("the test's own path");
        let folder = own.parent().expect("target/PROFILE");
        // Test binaries are in its subdirectory `build/PACKAGE/HASH/out`.
        let profile = folder.ends_with("out").then(|| folder.ancestors().nth(4)).flatten();
        profile.unwrap_or(folder).to_owned()
    });
    let path = folder.join(name);
    assert!(path.is_file(), "{} is missing: run `cargo build --workspace` first", path.display());
    path
}

/// Copies a program so that it can be run at once. If this process wrote it, a child that another
/// test has just forked could still hold it open, and running it would fail with `ETXTBSY`.
///
/// # Panics
/// If it cannot be copied.
pub fn copy_program(from: &Path, to: &Path) {
    let copied = Command::new("install").arg("-m755").args([from, to]).status();
    assert!(copied.is_ok_and(|status| status.success()), "cannot copy {}", from.display());
}

impl Process {
    /// Starts `command` with stdout and stderr appended to `log`.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let file = File::options().create(true).append(true).open(log).expect("log file");
        let copy = file.try_clone().expect("log file");
        command.stdin(Stdio::null()).stdout(file).stderr(copy);
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { child, log: log.to_owned() }
    }

    /// Returns the pid. `nsenter` execs the program, so this is the program's own pid.
    pub fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a pid")
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid()) {
            // Ignore the error if the process has already exited.
            let _gone = kill_process(pid, signal);
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        let _status = self.child.wait();
    }

    /// Sends SIGTERM and waits. Returns the exit code, or `None` if a signal killed the process.
    ///
    /// # Panics
    /// If it does not exit within `within`.
    pub fn stop(&mut self, within: Duration) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait(within)
    }

    /// Waits for the process to exit. Returns the exit code, or `None` if a signal killed it.
    ///
    /// # Panics
    /// If it does not exit within `within`.
    pub fn wait(&mut self, within: Duration) -> Option<i32> {
        let deadline = Instant::now() + within;
        loop {
            if let Some(status) = self.child.try_wait().expect("wait") {
                return status.code();
            }
            assert!(
                Instant::now() < deadline,
                "did not exit within {within:?}:\n{}",
                self.output()
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns whether the process is still running.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns its combined stdout and stderr so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The result of a finished command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    /// The exit code, or `None` if a signal killed it.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded, and returns `self`.
    ///
    /// # Panics
    /// If it failed.
    #[track_caller]
    pub fn good(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    /// Asserts that the command exited with `code` and printed `text` on standard error, and
    /// returns `self`.
    ///
    /// # Panics
    /// If it did not.
    #[track_caller]
    pub fn bad(self, code: i32, text: &str) -> Self {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(self.stderr.contains(text), "{text:?} is not in {self:?}");
        self
    }
}

/// Runs `command` with the timeout `within`, capturing stdout and stderr separately.
///
/// # Panics
/// If it cannot be started or times out.
pub fn output(mut command: Command, within: Duration) -> CommandOutput {
    let (out, err) = (temporary(), temporary());
    command.stdin(Stdio::null());
    command.stdout(out.reopen().expect("file")).stderr(err.reopen().expect("file"));
    let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut process = Process { child, log: err.path().to_owned() };
    let code = process.wait(within);
    let stdout = fs::read_to_string(out.path()).unwrap_or_default();
    CommandOutput { code, stdout, stderr: process.output() }
}

fn temporary() -> tempfile::NamedTempFile {
    tempfile::NamedTempFile::new().expect("temporary file")
}

/// Runs `command` with the timeout `within`. Returns the exit code and the combined output.
///
/// # Panics
/// If it cannot be started or times out.
pub fn run(mut command: Command, within: Duration) -> (Option<i32>, String) {
    let out = temporary();
    let file = out.reopen().expect("file");
    command.stdin(Stdio::null()).stdout(file.try_clone().expect("file")).stderr(file);
    let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut process = Process { child, log: out.path().to_owned() };
    let code = process.wait(within);
    (code, process.output())
}
