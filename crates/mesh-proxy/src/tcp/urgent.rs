//! Keeps urgent data (RFC 6093) from stalling a relay.
//!
//! A read stops at the urgent mark, and Tokio takes a short read for an empty socket. A second read
//! after each one would cost a system call, so the kernel is instead asked once the relay is quiet.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use mesh_sys::tcp_info::report_unread;
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

const CHECK_AFTER: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct UrgentWatch {
    /// The bytes that had been relayed at the last check.
    checked: u64,
    timer: Option<Pin<Box<Sleep>>>,
}

impl UrgentWatch {
    /// Call it whenever the relay's one task is about to wait, with the bytes `relayed` so far.
    pub(super) fn poll(
        &mut self, cx: &mut Context<'_>, relayed: u64, sockets: [Option<&TcpStream>; 2],
    ) {
        if relayed == self.checked || self.timer.as_ref().is_some_and(|timer| !timer.is_elapsed()) {
            return;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(CHECK_AFTER)));
        // Without its share of the task's budget, the timer would not be registered.
        if Pin::new(&mut tokio::task::unconstrained(timer)).poll(cx).is_ready() {
            sockets.into_iter().flatten().for_each(report_unread);
            *self = Self { checked: relayed, timer: None };
        }
    }
}
