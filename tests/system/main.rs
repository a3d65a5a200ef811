//! System tests with real processes, real sockets and third-party backends.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod cli;
mod cluster;
mod host;
mod security;
mod telemetry;
mod traffic;
mod world;

use std::sync::{Condvar, Mutex, PoisonError};

/// How many tests may run at once. They mostly wait, so three fit on two cores.
const PLACES: usize = 3;
static FREE: Mutex<usize> = Mutex::new(PLACES);
static FREED: Condvar = Condvar::new();

/// The slots held by a test, released on drop.
#[must_use]
struct Turn(usize);

/// Acquires one slot, for a test that starts processes.
fn turn() -> Turn {
    take(1)
}

/// Acquires all slots, for a test that measures timing or loads the machine.
fn alone() -> Turn {
    take(PLACES)
}

fn take(places: usize) -> Turn {
    let free = FREE.lock().unwrap_or_else(PoisonError::into_inner);
    let free = FREED.wait_while(free, |free| *free < places);
    *free.unwrap_or_else(PoisonError::into_inner) -= places;
    Turn(places)
}

impl Drop for Turn {
    fn drop(&mut self) {
        *FREE.lock().unwrap_or_else(PoisonError::into_inner) += self.0;
        FREED.notify_all();
    }
}
