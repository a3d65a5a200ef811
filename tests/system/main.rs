//! System tests with real processes, real sockets and third-party backends.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod cli;
mod cluster;
mod host;
mod security;
mod telemetry;
mod traffic;
mod world;

use std::sync::{Condvar, Mutex};

use mesh_sys::sync::Unpoisoned;

/// How many tests may run at once. They mostly wait, so three fit on two cores.
const TEST_SLOTS: usize = 3;
static FREE: Mutex<usize> = Mutex::new(TEST_SLOTS);
static FREED: Condvar = Condvar::new();

/// The slots held by a test, released on drop.
#[must_use]
struct SlotGuard(usize);

/// Acquires one slot, for a test that starts processes.
fn acquire_slot() -> SlotGuard {
    acquire_slots(1)
}

/// Acquires all slots, for a test that measures timing or loads the machine.
fn acquire_all_slots() -> SlotGuard {
    assert!(
        std::env::var_os("MESH_TESTS_SHARED").is_none(),
        "other stages run beside this test; add it to exclusive_system_tests in tests/run"
    );
    acquire_slots(TEST_SLOTS)
}

fn acquire_slots(places: usize) -> SlotGuard {
    let free = FREE.lock().unpoisoned();
    let free = FREED.wait_while(free, |free| *free < places);
    *free.unpoisoned() -= places;
    SlotGuard(places)
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        *FREE.lock().unpoisoned() += self.0;
        FREED.notify_all();
    }
}
