//! The system test harness: hosts in network namespaces, real processes and simple clients.
//!
//! Tests do not rely on fixed sleeps; `eventually` polls until a deadline. Every process is killed
//! by its pid when its handle is dropped.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

pub mod backends;
pub mod clock;
pub mod cluster;
pub mod collector;
pub mod cpu_limit;
pub mod faulty_apps;
pub mod files;
pub mod http;
pub mod load;
#[path = "../long/lib.rs"]
pub mod long;
pub mod net;
pub mod notify;
pub mod operator;
pub mod process;
pub mod python;
pub mod registers;
pub mod systemd_unit;
pub mod tls;
pub mod tmpfs;
pub mod wal;

use std::time::{Duration, Instant};

/// Polls `look` until it returns a value.
///
/// # Panics
/// Panics with `what` if the deadline passes.
#[track_caller]
pub fn eventually<T>(what: &str, limit: Duration, look: impl FnMut() -> Option<T>) -> T {
    within(limit, look).unwrap_or_else(|| panic!("not within {limit:?}: {what}"))
}

/// Polls `look` until it returns a value. Returns `None` at the deadline.
pub fn within<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// An external requirement of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Root, for network namespaces.
    Root,
    /// A program on the path.
    Program(&'static str),
}

/// Returns whether all requirements are met. If not, prints why the test is skipped.
///
/// # Panics
/// If a requirement is missing and `MESH_TESTS_REQUIRE=all` forbids skipping.
pub fn has(needs: &[Needs]) -> bool {
    let missing: Vec<String> = needs
        .iter()
        .filter_map(|need| match need {
            Needs::Root if rustix::process::geteuid().is_root() => None,
            Needs::Root => Some("root (network namespaces)".to_owned()),
            Needs::Program(name) => (!on_path(name)).then(|| (*name).to_owned()),
        })
        .collect();
    if missing.is_empty() {
        return true;
    }
    let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|value| value == "all");
    assert!(!required, "missing: {}", missing.join(", "));
    println!("skipped: needs {}", missing.join(", "));
    false
}

fn on_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders: Vec<_> = std::env::split_paths(&path).collect();
    folders.extend(["/usr/sbin".into(), "/sbin".into()]);
    folders.iter().any(|folder| folder.join(name).is_file())
}
