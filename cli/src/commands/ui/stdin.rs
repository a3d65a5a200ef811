//! Detects presses of Enter.

use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tokio::sync::mpsc;

/// How long to leave a terminal's input to the foreground job before checking again.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(250);

/// Returns a channel with one message per line of standard input, which closes at its end.
pub(super) fn watch_lines() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    // A read cannot be cancelled, so it runs on a thread that the process does not wait for.
    std::thread::spawn(move || {
        loop {
            let lines = match read_lines() {
                Ok(Some(lines)) => lines,
                Err(Errno::INTR | Errno::AGAIN) => 0,
                Ok(None) | Err(_) => return,
            };
            if (0..lines).any(|_| sender.blocking_send(()).is_err()) {
                return;
            }
        }
    });
    receiver
}

/// Waits for input and returns the number of line breaks in it, or `None` at its end.
fn read_lines() -> Result<Option<usize>, Errno> {
    let stdin = std::io::stdin();
    poll(&mut [PollFd::new(&stdin, PollFlags::IN)], None)?;
    // The kernel stops a background job that reads from its terminal (SIGTTIN).
    if tcgetpgrp(&stdin).is_ok_and(|foreground| foreground != getpgrp()) {
        std::thread::sleep(BACKGROUND_PAUSE);
        return Ok(Some(0));
    }
    let mut buffer = [0_u8; 256];
    let length = rustix::io::read(&stdin, &mut buffer)?;
    Ok((length > 0).then(|| buffer.iter().take(length).filter(|byte| **byte == b'\n').count()))
}
