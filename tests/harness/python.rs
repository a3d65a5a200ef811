//! Python environments with third-party clients and servers from PyPI.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::cluster::path;
use crate::process::run;

/// Returns a virtual environment with `library`, such as `grpcio==1.71.0`, cached under `root`. If
/// installation fails, prints why and returns `None`, or fails the test under
/// `MESH_TESTS_REQUIRE=all`.
///
/// Concurrent tests share the environment: one creates it while the others wait.
pub fn venv(root: &Path, library: &str) -> Option<PathBuf> {
    let venv = root.join(library);
    let turn = File::create(root.join(format!("{library}.lock"))).expect("a file to lock");
    turn.lock().expect("the lock of an environment");
    let whole = venv.join("whole");
    if whole.is_file() {
        return Some(venv);
    }
    let mut make = Command::new("python3");
    make.args(["-m", "venv", "--clear", path(&venv)]);
    let mut install = Command::new(venv.join("bin/pip"));
    // Use only binary wheels, because compiling would take too long.
    let options = ["install", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"];
    install.args(options).arg(library);
    for (command, seconds) in [(make, 60), (install, 120)] {
        let (code, said) = run(command, Duration::from_secs(seconds));
        if code != Some(0) {
            let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|v| v == "all");
            assert!(!required, "pip cannot install {library}: {said}");
            println!("skipped: pip cannot install {library}: {}", said.trim());
            return None;
        }
    }
    fs::write(whole, "").expect("the marker file of a complete environment");
    Some(venv)
}
